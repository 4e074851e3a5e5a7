"""Waits until a watched key has another version.

A key is read at its home, which then notifies this client of the key's next invalidation
(`protocols/mesi/home/watchers.py`). The key is read again when it may have changed. Only such
linearizable reads answer a caller, so a watch never goes back.

Each read and each notification has a `WatchPosition`. A key's read is outdated if it is older than:

- a notification that names the key;
- a position that this client reaches by a jump, because it may have missed a notification. A new
  term or session is a jump too. So that a lost last notification shows, each home is asked for its
  position every few seconds.

Expiry sends no invalidation, so a key is also read when its TTL ends.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from functools import partial

from ....protocols.mesi.messages import (
    CheckWatches,
    KeyChanged,
    Name,
    WatchedKey,
    WatchesChecked,
    WatchKey,
    WatchPosition,
)
from ....protocols.plugin import GroupId
from ...errors import CLOSED, CoterieError
from ..core import Core
from ..partitions.calls import CANCELLED
from ..policy import NEVER, QUIET_S, next_keepalive
from ..records import Call
from .near_writes import PLUGIN, partition_key

START: WatchPosition = (0, 0, 0)

EXPIRY_SCAN_S = 0.02
"""The least time between two searches for expired keys, which visit all keys."""


class WatchRequest(Call, eq=False, kw_only=True):
    """Completes with a `WatchedKey` once the key does not have the version in its `operation`.
    It fails if a read of the key does."""

    plugin: str = PLUGIN
    operation: WatchKey


class _Key:
    """A key that callers wait for. `read_at` is the position of its last read, and a read from
    before `floor` is outdated."""

    def __init__(self, name: Name) -> None:
        self.name = name
        self.group = 0
        self.waiting: dict[WatchRequest, None] = {}
        self.read: Call | None = None
        self.read_at = self.floor = START
        self.expires_at = NEVER


class Watches:
    """It keeps a key only while a caller waits for it, so a slow or abandoned watch is free."""

    def __init__(self, core: Core, clock: Callable[[], float]) -> None:
        self._core = core
        self._clock = clock
        self._keys: dict[Name, _Key] = {}
        self._due: dict[_Key, None] = {}
        """The keys to read, each as soon as it has no read in flight."""
        self._heard: dict[GroupId, WatchPosition] = {}
        self._checking: dict[GroupId, None] = {}
        self._check_at = self._expiry_at = NEVER

    # Callers

    def submit(self, call: WatchRequest, now: float) -> None:
        name = (call.operation.cache, call.operation.key)
        key = self._keys.get(name)
        if key is None:
            key = self._keys[name] = _Key(name)
        key.waiting[call] = None
        self._due[key] = None  # An earlier read may be older than what this caller has seen.
        self._check_at = min(self._check_at, next_keepalive(now, QUIET_S))

    def cancel(self, call: WatchRequest, now: float) -> None:
        key = self._keys.get((call.operation.cache, call.operation.key))
        if key is not None and call in key.waiting:
            self._complete(key, call, CANCELLED)
            if not key.waiting and key.read is not None:
                self._core.cancel(key.read, now)

    def close(self) -> None:
        for key in list(self._keys.values()):
            for call in list(key.waiting):
                self._complete(key, call, CoterieError(CLOSED))

    def _complete(self, key: _Key, call: WatchRequest, result: object) -> None:
        del key.waiting[call]
        self._core.complete(call, result)
        if not key.waiting:
            del self._keys[key.name]
            self._due.pop(key, None)

    # Reads

    def flush(self, now: float) -> None:
        if self._due:
            for key in [key for key in self._due if key.read is None]:
                del self._due[key]
                self._read(key, now)

    def _read(self, key: _Key, now: float) -> None:
        callers = list(key.waiting)
        query = callers[0].operation
        if any(call.operation.version != query.version for call in callers):
            query = WatchKey(*key.name)
        done = partial(self._on_read, key, callers)
        key.read = Call(PLUGIN, query, key=partition_key(key.name), done=done)
        self._submit(key.read, now)

    def _submit(self, call: Call, now: float) -> None:
        try:
            self._core.submit(call, now)
        except CoterieError as error:
            self._core.complete(call, error)

    def _on_read(self, key: _Key, callers: list[WatchRequest], read: Call) -> None:
        key.read, result = None, read.result
        is_value = type(result) is WatchedKey
        for call in callers:
            if call in key.waiting and not (is_value and result.version == call.operation.version):
                self._complete(key, call, result)
        if not (is_value and key.waiting):
            return
        now = self._clock()
        key.group, key.read_at = read.group, result.position
        key.expires_at = now + result.ttl_us / 1e6 if result.ttl_us >= 0 else NEVER
        self._expiry_at = min(self._expiry_at, max(key.expires_at, now + EXPIRY_SCAN_S))
        if key.read_at < key.floor:
            self._due[key] = None
        term, session, _ = result.position
        self._jump(read.group, (term, session, 0))
        self._core.watch_leaders(now)

    # Changes

    def on_changed(self, changed: KeyChanged) -> None:
        term, session, number = position = changed.position
        if self._heard.get(changed.group) == (term, session, number - 1):
            self._heard[changed.group] = position
        else:
            self._jump(changed.group, position)
        if not changed.key:
            for key in self._keys_of(changed.group):
                if key.name[0] == changed.cache:
                    self._outdate(key, position)
        elif (named := self._keys.get((changed.cache, changed.key))) is not None:
            self._outdate(named, position)

    def on_leader(self, group: GroupId, term: int) -> None:
        self._jump(group, (term, 0, 0))

    def _jump(self, group: GroupId, position: WatchPosition) -> None:
        """Any key may have changed before this position, unless it was reached already."""
        if position > self._heard.get(group, START):
            self._heard[group] = position
            for key in self._keys_of(group):
                self._outdate(key, position)

    def _outdate(self, key: _Key, position: WatchPosition) -> None:
        key.floor = max(key.floor, position)
        if key.read is None and key.read_at < position:
            self._due[key] = None

    def _keys_of(self, group: GroupId) -> list[_Key]:
        for key in self._keys.values():
            key.group = key.group or self._core.group_of(partition_key(key.name))
        return [key for key in self._keys.values() if key.group == group]

    # Checks and timers

    def check(self, now: float) -> None:
        """Ask each home for its position."""
        counts = Counter(key.group for key in self._keys.values() if key.group)
        self._check_at = next_keepalive(now, QUIET_S) if self._keys else NEVER
        for group, count in counts.items():
            if group not in self._checking:
                self._checking[group] = None
                done = partial(self._on_checked, group)
                self._submit(Call(PLUGIN, CheckWatches(count), group=group, done=done), now)
        if counts:
            self._core.watch_leaders(now)

    def _on_checked(self, group: GroupId, check: Call) -> None:
        del self._checking[group]
        if type(check.result) is WatchesChecked:
            self._jump(group, check.result.position)
        else:  # If the reads fail too, their callers learn why.
            self._due.update(dict.fromkeys(self._keys_of(group)))

    def deadline(self) -> float | None:
        at = min(self._check_at, self._expiry_at)
        return at if at < NEVER else None

    def on_deadline(self, now: float) -> None:
        if now >= self._check_at:
            self.check(now)
        if now >= self._expiry_at:
            for key in self._keys.values():
                if key.expires_at <= now:
                    key.expires_at, self._due[key] = NEVER, None
            first_at = min((key.expires_at for key in self._keys.values()), default=NEVER)
            self._expiry_at = max(first_at, now + EXPIRY_SCAN_S)
