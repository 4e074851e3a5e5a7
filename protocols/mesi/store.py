"""Tasks for an external store, and their outcomes.

A store refuses a task whose fencing `token` is below its fence. Tokens rise with each term and each
recovery. Every outcome carries the store's identity (`run`); if it changes, acknowledged writes may
be lost. A `refusal` says why no new write should be committed. A full store still accepts a `Save`,
because its rows are committed already.

A store that is ahead of the log would ignore writes. So a task that writes carries `assigned`, a
version that the log has reached. A `RaiseFence` fails with `NEWER` if the store has any higher one,
and a `Save` or `Wipe` if a higher one is in its way.

An outcome's `prune_in_us` says when to send a `Prune`; -1 asks for none.
"""

from __future__ import annotations

from typing import TypeAlias

import msgspec

from ..errors import Code
from ..plugin import Failure
from .messages import Name

SAME_END = -1
"""A `RowToSave.ttl_us` that retains the stored value's expiry. If that has passed, nothing is
saved."""

STEP_KEYS = 1_000
"""Keys that one `Scan`, `Wipe` or `Prune` examines, including expired ones."""

ANY_VERSION = (1 << 64) - 1

NEWER = Failure(
    Code.NO_STORE,
    "the Redis store is newer than the nodes' data, as after starting them from an older copy; "
    "stop the nodes, then start them from their latest directories, or run 'coterie recover' on "
    "these to continue with empty caches",
)

LOADED_BYTES = 1024 * 1024
"""Approximate size limit of a `Loaded`, since a large read blocks the store."""


class RaiseFence(msgspec.Struct, frozen=True):
    """Refuse lower tokens from now on. Every home's first task; returns `Fenced`.

    `failover_epoch` is the last one recorded: a primary that it has replaced must not be used.
    `still_leader` means that this home was fenced out and has confirmed its leadership since. Then
    no successor can have raised the fence, and the store is `NEWER`.
    """

    token: int
    assigned: int = ANY_VERSION
    failover_epoch: int = 0
    still_leader: bool = False


class Fenced(msgspec.Struct, frozen=True):
    """`empty` means that the store had no fence. `failover_epoch` is None without Sentinel."""

    run: str
    empty: bool
    refusal: Failure | None = None
    prune_in_us: int = -1
    failover_epoch: int | None = None


class Load(msgspec.Struct, frozen=True):
    """Returns `Loaded`."""

    token: int
    names: tuple[Name, ...]


class StoredValue(msgspec.Struct, frozen=True):
    """A stored value. `ttl_us` is the remaining TTL, or -1 for none."""

    version: int
    value: bytes
    ttl_us: int = -1


class Loaded(msgspec.Struct, frozen=True):
    """Rows for a non-empty prefix of the names; None for an absent key."""

    run: str
    rows: tuple[StoredValue | None, ...]
    refusal: Failure | None = None


class RowToSave(msgspec.Struct, frozen=True):
    """A row to save. A `value` of None writes a tombstone.

    An empty key stands for a clear and never appears in a `Save`. `ttl_us` may be 0 (no expiry) or
    `SAME_END`. `deadline_us` is the expiry in real time, or 0; stores ignore it.
    """

    cache: str
    key: str
    version: int
    value: bytes | None
    ttl_us: int = 0
    deadline_us: int = 0


class Save(msgspec.Struct, frozen=True):
    """Write each row whose stored version is lower. Idempotent; returns `Stored`."""

    token: int
    rows: tuple[RowToSave, ...]
    assigned: int = ANY_VERSION


class Stored(msgspec.Struct, frozen=True):
    """`heads` has the head that a row replaced (see `Written.head`), by that row's version."""

    run: str
    refusal: Failure | None = None
    prune_in_us: int = -1
    heads: dict[int, bytes] = msgspec.field(default_factory=dict)


class CountKeys(msgspec.Struct, frozen=True):
    """Count a cache's keys and bytes in this partition. Returns `KeyCount`."""

    cache: str


class KeyCount(msgspec.Struct, frozen=True):
    run: str
    count: int
    bytes: int


class Scan(msgspec.Struct, frozen=True):
    """List a cache's keys in this partition, in order, after `after`. Returns `Scanned`."""

    cache: str
    after: str
    count: int


class Scanned(msgspec.Struct, frozen=True):
    """`after` is the cursor for the next step, or "" when done. A step may find no live key."""

    run: str
    keys: tuple[str, ...]
    after: str


class Wipe(msgspec.Struct, frozen=True):
    """Delete the next batch of keys after `after` with versions up to `up_to`. Returns `Wiped`."""

    token: int
    cache: str
    up_to: int
    after: str = ""
    assigned: int = ANY_VERSION


class Wiped(msgspec.Struct, frozen=True):
    """`after` is the cursor for the next step, or "" when done."""

    run: str
    count: int
    after: str = ""


class Prune(msgspec.Struct, frozen=True):
    """Remove a batch of expired keys from the store's indexes. Returns `Pruned`."""

    token: int


class Pruned(msgspec.Struct, frozen=True):
    run: str
    prune_in_us: int


Task: TypeAlias = RaiseFence | Load | Save | CountKeys | Scan | Wipe | Prune
Outcome: TypeAlias = Fenced | Loaded | Stored | KeyCount | Scanned | Wiped | Pruned
