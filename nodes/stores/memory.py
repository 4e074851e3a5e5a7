"""An in-memory model of the Redis store for the simulator. A test checks that the two agree."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator
from typing import TypeAlias

import msgspec

from ...protocols.errors import Code
from ...protocols.mesi.messages import Name
from ...protocols.mesi.store import (
    LOADED_BYTES,
    SAME_END,
    WIPED_MAX,
    Fenced,
    Keep,
    Kept,
    Load,
    Loaded,
    Outcome,
    RaiseFence,
    Save,
    Scan,
    Scanned,
    Stored,
    Tallied,
    Tally,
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
        self._fences: dict[GroupId, tuple[int, str]] = {}
        self._rows: dict[GroupId, Rows] = {}

    def restart(self) -> None:
        """Model a server restart that keeps the data."""
        self.run = self._draw()

    def flush(self) -> None:
        """Model FLUSHALL, which also removes the fences."""
        self._fences.clear()
        self._rows.clear()

    def carry_out(self, group: GroupId, task: Task) -> Outcome | Failure:
        if type(task) is RaiseFence:
            return self._raise(group, task.token)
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
        if type(task) is Save:
            for row in task.rows:
                self._save(rows, row, now)
            return Stored(run, self.refusal)
        if type(task) is Wipe:
            return self._wipe(run, rows, task, now)
        assert isinstance(task, Tally | Scan)
        keys = sorted(
            key
            for cache, key in rows
            if cache == task.cache and _kept(_live(rows, (cache, key), now), now) is not None
        )
        if type(task) is Tally:
            return Tallied(run, len(keys), 0)
        assert type(task) is Scan
        start = bisect_right(keys, task.after) if task.after else 0
        return Scanned(run, tuple(keys[start : start + task.count]), len(keys) > start + task.count)

    def _raise(self, group: GroupId, token: int) -> Outcome | Failure:
        fence = self._fences.get(group)
        if fence is not None and fence[0] > token:
            return FENCED_OUT
        nonce = self._draw() if fence is None else fence[1]
        self._fences[group] = token, nonce
        return Fenced(f"{self.run}/{nonce}", fence is None, self.refusal)

    def _save(self, rows: Rows, keep: Keep, now: float) -> None:
        name = (keep.cache, keep.key)
        found = _live(rows, name, now)
        if found is not None and found.version >= keep.version:
            return
        if keep.value is not None and keep.ttl_us == SAME_END:
            if found is not None:
                rows[name] = Row(keep.version, keep.value, found.until_s)
            return
        life_s = TOMBSTONE_S if keep.value is None else keep.ttl_us / 1e6
        rows[name] = Row(keep.version, keep.value, now + life_s if life_s else float("inf"))

    def _wipe(self, run: str, rows: Rows, wipe: Wipe, now: float) -> Wiped:
        cache, after = wipe.cache, wipe.after
        keys = sorted(
            name[1]
            for name in rows
            if name[0] == cache and name[1] > after and _kept(_live(rows, name, now), now)
        )
        count = 0
        for key in keys[: WIPED_MAX + 1]:
            if rows[cache, key].version <= wipe.up_to:
                rows[cache, key] = Row(wipe.up_to, None, now + TOMBSTONE_S)
                count += 1
        return Wiped(run, count, keys[WIPED_MAX] if len(keys) > WIPED_MAX else "")


def _live(rows: Rows, name: Name, now: float) -> Row | None:
    row = rows.get(name)
    return row if row is not None and now < row.until_s else None


def _loaded(rows: Rows, names: Iterable[Name], now: float) -> Iterator[Kept | None]:
    size = 0
    for name in names:
        if size >= LOADED_BYTES:
            return
        row = _live(rows, name, now)
        size += 0 if row is None else VERSION_DIGITS + 1 + len(row.value or b"")
        yield _kept(row, now)


def _kept(row: Row | None, now: float) -> Kept | None:
    if row is None or row.value is None:
        return None
    ttl_us = -1 if row.until_s == float("inf") else round((row.until_s - now) * 1e6)
    return Kept(row.version, row.value, ttl_us)
