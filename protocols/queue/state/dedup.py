"""Remembers a queue's `dedup_id`s for a time window, or until `DEDUP_MAX` newer ones arrive."""

from __future__ import annotations

import re
from collections import deque
from collections.abc import Iterator, Sequence
from hashlib import blake2b

import msgspec
from msgspec.structs import replace

from ...common.scopes import scoped_digest, user_of
from ...plugin import Moment
from ...replica.idempotency import DIGEST_BYTES, KeyedResults
from ..messages import Put, Row, Stored, StoredRange
from .records import DEDUP_MAX, NO_DEQUE, STEP, DedupEntry
from .store import Shared
from .usage import Usage

ENTRY_BYTES = 220
"""Memory overhead of an entry, besides the characters of its id."""

_DERIVED_ID = re.compile("http-([0-9a-f]{32})-[0-9]+")
_decode_stored = msgspec.msgpack.Decoder(Stored | StoredRange).decode


def put_digest(queue: str, digest: bytes) -> bytes:
    """Scope the digest of a put to its queue."""
    return blake2b(queue.encode(), digest_size=8).digest() + digest


def find_recorded(keyed: KeyedResults, moment: Moment, put: Put) -> Stored | None:
    """The result of a put with derived ids, if its idempotency key has a record."""
    matches = (_DERIVED_ID.fullmatch(row.dedup_id) for row in put.rows if row.dedup_id)
    if "queue" not in keyed.tables or not (derived := next(filter(None, matches), None)):
        return None
    digest = put_digest(put.queue, bytes.fromhex(derived[1]))
    of_user = scoped_digest(user_of(moment.client), digest)  # in a cluster with keys
    keys = [keyed.locate("queue", (one, 0), put, moment) for one in (of_user, digest)]
    if not (recorded := keyed.find("queue", keys[0]) or keyed.find("queue", keys[1])):
        return None
    try:
        return Stored(_decode_stored(recorded).ids)
    except msgspec.ValidationError:  # A client gave this key to another operation.
        return None


def with_derived_ids(rows: Sequence[Row], digest: bytes) -> tuple[Row, ...]:
    """Give each row without a `dedup_id` one from the idempotency key, as old entries have it."""
    return tuple(
        replace(row, dedup_id=row.dedup_id or _derived_id(digest, index))
        for index, row in enumerate(rows)
    )


def _derived_id(digest: bytes, index: int) -> str:
    return f"http-{digest[-DIGEST_BYTES:].hex()}-{index}"


class DedupWindow:
    """The window length is passed to each call, because the queue can be reconfigured."""

    __slots__ = ("_latest", "_queue", "_shared", "_usage", "bytes", "entries", "timer")

    def __init__(self, queue: str, shared: Shared, usage: Usage) -> None:
        self._queue = queue
        self._shared = shared
        self._usage = usage
        self.entries: deque[DedupEntry] = NO_DEQUE
        """Replicated state, oldest first. An id that was reused after its window appears twice."""
        self.bytes = 0
        """Its part of `Usage.fixed`."""
        self._latest: dict[str, DedupEntry] = {}
        self.timer: tuple[int, int] | None = None
        """The (deadline, key) in `Shared.dedup` that expires entries even if puts stop."""

    def find(self, dedup_id: str, time_us: int, window_us: int) -> DedupEntry | None:
        entry = self._latest.get(dedup_id)
        return entry if entry is not None and time_us < entry.at_us + window_us else None

    def as_first_sent(self, rows: tuple[Row, ...], digest: bytes) -> tuple[Row, ...]:
        """Give a put its derived ids again, if it repeats one that was stored with them."""
        last = max((index for index, row in enumerate(rows) if not row.dedup_id), default=0)
        return with_derived_ids(rows, digest) if _derived_id(digest, last) in self._latest else rows

    def add(self, entry: DedupEntry, window_us: int) -> None:
        self.entries = self.entries or deque()
        self.entries.append(entry)
        self._latest[entry.dedup_id] = entry
        self._count(ENTRY_BYTES + len(entry.dedup_id))
        if self.timer is None:
            self._set_timer(entry.at_us + 2 * window_us)
        while len(self.entries) > DEDUP_MAX:
            if entry.at_us < self.entries[0].at_us + window_us:
                self._shared.keyed.shortfall.add(self.entries[0].at_us, entry.at_us)
            self._evict()

    def expire(self, time_us: int, window_us: int) -> None:
        """Evict up to `STEP` entries that have left the window."""
        for _ in range(STEP):
            if not self.entries or time_us < self.entries[0].at_us + window_us:
                return
            self._evict()

    def on_timer(self, time_us: int, window_us: int) -> None:
        self.expire(time_us, window_us)
        self._cancel_timer()
        if self.entries:
            expires_us = self.entries[0].at_us + window_us
            self._set_timer(expires_us if expires_us <= time_us else expires_us + window_us)

    def free(self) -> Iterator[None]:
        """Evict everything, in steps."""
        self._cancel_timer()
        while self.entries:
            for _ in range(min(STEP, len(self.entries))):
                self._evict()
            yield

    def memory(self) -> int:
        """Recompute this window's share of `Usage.fixed`, for checks."""
        return sum(ENTRY_BYTES + len(entry.dedup_id) for entry in self.entries)

    def check(self) -> None:
        assert len(self.entries) <= DEDUP_MAX
        assert self.bytes == self.memory()
        assert self._latest == {entry.dedup_id: entry for entry in self.entries}

    def _count(self, change: int) -> None:
        self.bytes += change
        self._usage.add_fixed(change)

    def _set_timer(self, due_us: int) -> None:
        self.timer = due_us, self.entries[0].id
        self._shared.dedup.add(*self.timer, self._queue)

    def _cancel_timer(self) -> None:
        if self.timer is not None:
            self._shared.dedup.drop(*self.timer)
            self.timer = None

    def _evict(self) -> None:
        entry = self.entries.popleft()
        if self._latest.get(entry.dedup_id) is entry:
            del self._latest[entry.dedup_id]
        self._count(-ENTRY_BYTES - len(entry.dedup_id))
        if not self.entries:
            self.entries, self._latest = NO_DEQUE, {}
