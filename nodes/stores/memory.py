"""An in-memory model of the Redis store for the simulator. A test checks that the two agree."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator
from typing import TypeAlias

import msgspec

from ...protocols.errors import Code
from ...protocols.mesi.messages import Name
from ...protocols.mesi.state.machine import head_in
from ...protocols.mesi.store import (
    LOADED_BYTES,
    NEWER,
    SAME_END,
    STEP_KEYS,
    CountKeys,
    Fenced,
    KeyCount,
    Load,
    Loaded,
    Outcome,
    Prune,
    Pruned,
    RaiseFence,
    RowToSave,
    Save,
    Scan,
    Scanned,
    Stored,
    StoredValue,
    Task,
    Wipe,
    Wiped,
)
from ...protocols.plugin import Failure, GroupId
from .scripts import VERSION_DIGITS

TOMBSTONE_S = 3600.0
"""A deleted key's version is kept this long, to reject late writes."""

FENCED_OUT = Failure(Code.NOT_LEADER, "a newer leader has fenced the store; retry at that leader")
FULL = Failure(Code.FULL, "the Redis store has reached maxmemory; delete keys or raise the limit")

Rows: TypeAlias = "dict[Name, Row]"


class Row(msgspec.Struct, frozen=True):
    """A value, or a tombstone (None), that expires at `until_s`."""

    version: int
    value: bytes | None
    until_s: float


class MemoryStore:
    """`clock` is the server's, in seconds. `draw` returns a random identifier."""

    def __init__(self, clock: Callable[[], float], draw: Callable[[], str]) -> None:
        self._clock = clock
        self._draw = draw
        self.run = draw()
        self.refusal: Failure | None = None
        self.failover_epoch: int | None = None
        self._highest: dict[GroupId, int] = {}
        self._fences: dict[GroupId, tuple[int, str]] = {}
        self._rows: dict[GroupId, Rows] = {}

    def restart(self, failover: bool = False) -> None:
        """Model a server restart, or a Sentinel failover, that keeps the data."""
        self.run = self._draw()
        if failover:
            self.failover_epoch = (self.failover_epoch or 0) + 1

    def flush(self) -> None:
        """Model FLUSHALL, which also removes the fences."""
        self._fences.clear()
        self._highest.clear()
        self._rows.clear()

    def execute(self, group: GroupId, task: Task) -> Outcome | Failure:
        if type(task) is RaiseFence:
            return self._raise(group, task)
        fence = self._fences.get(group)
        if fence is None:
            return Fenced(self.run, True)
        token, nonce = fence
        if getattr(task, "token", token) < token:
            return FENCED_OUT
        run, rows = f"{self.run}/{nonce}", self._rows.setdefault(group, {})
        now = self._clock()
        if type(task) is Load:
            return Loaded(run, tuple(_loaded(rows, task.names, now)), self.refusal)
        if type(task) is Scan:
            return _scan(run, rows, task, now)
        if type(task) is CountKeys:
            live = [
                name for name, row in rows.items() if row.value is not None and now < row.until_s
            ]
            return KeyCount(run, sum(cache == task.cache for cache, _ in live), 0)
        if type(task) is Prune:
            for name in [name for name, row in rows.items() if row.until_s <= now][:STEP_KEYS]:
                del rows[name]
            return Pruned(run, _prune_in_us(rows.values(), now))
        if type(task) is Wipe:
            found = _scan(run, rows, Scan(task.cache, task.after, STEP_KEYS), now)
            keeps = tuple(RowToSave(task.cache, key, task.up_to, None) for key in found.keys)
            count = sum(rows[task.cache, key].version <= task.up_to for key in found.keys)
            return self._write(group, keeps, task, now, {}) or Wiped(run, count, found.after)
        assert type(task) is Save
        heads: dict[int, bytes] = {}
        failure = self._write(group, task.rows, task, now, heads)
        return failure or Stored(run, self.refusal, _prune_in_us(rows.values(), now), heads)

    def _write(
        self,
        group: GroupId,
        keeps: Iterable[RowToSave],
        task: Save | Wipe,
        now: float,
        heads: dict[int, bytes],
    ) -> Failure | None:
        rows, failure = self._rows[group], None
        for keep in keeps:
            name = (keep.cache, keep.key)
            found = _live(rows, name, now)
            old = 0 if found is None else found.version
            self._highest[group] = max(self._highest.get(group, 0), old, keep.version)
            if old < keep.version or (old == keep.version and type(task) is Wipe):
                _save(rows, keep, found, now)
                if found is not None and (head := head_in(found.value or b"")):
                    heads[keep.version] = head
            elif old > max(keep.version, task.assigned):
                failure = NEWER
        return failure

    def _raise(self, group: GroupId, task: RaiseFence) -> Outcome | Failure:
        fence = self._fences.get(group)
        if fence is not None and fence[0] > task.token:
            return NEWER if task.still_leader else FENCED_OUT
        if self._highest.get(group, 0) > task.assigned:
            return NEWER
        nonce = self._draw() if fence is None else fence[1]
        self._fences[group] = task.token, nonce
        wait_us = _prune_in_us(self._rows.get(group, {}).values(), self._clock())
        run = f"{self.run}/{nonce}"
        return Fenced(run, fence is None, self.refusal, wait_us, self.failover_epoch)


def _save(rows: Rows, keep: RowToSave, found: Row | None, now: float) -> None:
    name = (keep.cache, keep.key)
    if keep.value is not None and keep.ttl_us == SAME_END:
        if found is not None:
            rows[name] = Row(keep.version, keep.value, found.until_s)
        return
    life_s = TOMBSTONE_S if keep.value is None else keep.ttl_us / 1e6
    rows[name] = Row(keep.version, keep.value, now + life_s if life_s else float("inf"))


def _scan(run: str, rows: Rows, scan: Scan, now: float) -> Scanned:
    """Expired values count toward the step until they are removed, as in Redis's index."""
    indexed = sorted(
        key
        for (cache, key), row in rows.items()
        if cache == scan.cache and key > scan.after and row.value is not None
    )
    keys: list[str] = []
    for index, key in enumerate(indexed):
        if index == STEP_KEYS or len(keys) == scan.count:
            return Scanned(run, tuple(keys), indexed[index - 1])
        if _live(rows, (scan.cache, key), now):
            keys.append(key)
        else:
            del rows[scan.cache, key]
    return Scanned(run, tuple(keys), "")


def _prune_in_us(rows: Iterable[Row], now: float) -> int:
    expiry = min((row.until_s for row in rows if row.value is not None), default=math.inf)
    return -1 if expiry == math.inf else max(0, math.ceil((math.ceil(expiry) - now) * 1e6))


def _live(rows: Rows, name: Name, now: float) -> Row | None:
    row = rows.get(name)
    return row if row is not None and now < row.until_s else None


def _loaded(rows: Rows, names: Iterable[Name], now: float) -> Iterator[StoredValue | None]:
    size = 0
    for name in names:
        if size >= LOADED_BYTES:
            return
        row = _live(rows, name, now)
        size += 0 if row is None else VERSION_DIGITS + 1 + len(row.value or b"")
        yield _kept(row, now)


def _kept(row: Row | None, now: float) -> StoredValue | None:
    if row is None or row.value is None:
        return None
    ttl_us = -1 if row.until_s == float("inf") else round((row.until_s - now) * 1e6)
    return StoredValue(row.version, row.value, ttl_us)
