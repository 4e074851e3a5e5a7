"""Lines that this cacher owns and may write locally (E to M), and their write-back.

Ownership ends when a line leaves the near cache for any reason. A dirty line then stays in
`DirtyLines.pending` until the home has answered its write-back (transient state MI_A). Meanwhile
its invalidations are not acknowledged, so the home keeps other readers waiting.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection
from dataclasses import dataclass
from typing import Any

from ...plugin import FOREVER
from ..messages import EXCLUSIVE, MODIFIED, Name
from ..timing import LEASE_S
from .eviction import COHERENCE, UNCACHED, Line
from .lines import LineTable

FLUSH_S = 0.08
"""Dirty lines are sent after this long, which leaves 20 ms of the promised 100 for a late timer."""

MARGIN_S = LEASE_S / 2
"""A local write needs this much of the lease left, so that its write-back arrives in time."""

DIRTY_MAX, DIRTY_BYTES_MAX = 2_000, 8 << 20
"""More could not be written back within the margin, so further writes go to the home."""


class OwnedLine(Line):
    """A line that any thread may write until the cacher's thread releases it.

    A lock would not be safe in signal handlers. Instead `cell` is [None, (value, expiry)]: a writer
    assigns `cell[1]`, which fails once `release` has deleted `cell[0]`. Both steps are atomic.
    """

    __slots__ = ("cell", "clean", "dirty_lines", "name", "reserved", "writable_until")
    owned = True

    def __init__(self, name: Name, line: Line, dirty_lines: DirtyLines) -> None:
        self.name = name
        self.version = self.as_of = line.version
        self.state = EXCLUSIVE
        self.lease, self.size = line.lease, line.size
        self.fresh_until = -FOREVER
        self.used = False
        self.generation = UNCACHED
        self.clean = (line.value, line.until)
        self.cell: list[Any] = [None, self.clean]
        self.dirty_lines = dirty_lines
        self.reserved = -1
        """The value size that counts towards `DIRTY_BYTES_MAX`; -1 before the first write."""
        self.writable_until = line.until - LEASE_S
        """The home must still list the key while it is dirty."""

    @property
    def value(self) -> Any:  # type: ignore[override]
        try:
            return self.cell[1][0]
        except IndexError:  # Released. Without the GIL, `cell[-1]` could fail in that moment.
            return self.cell[0][0]

    @property
    def until(self) -> Any:  # type: ignore[override]
        try:
            return self.cell[1][1]
        except IndexError:
            return self.cell[0][1]

    def write(self, value: bytes, ttl_us: int, now: float) -> bool:
        if (
            now + MARGIN_S >= self.lease.until
            or now >= self.writable_until
            or now >= self.dirty_lines.flush_at  # The writer may be starving the event loop.
        ):
            return False
        if len(value) > self.reserved and not self.dirty_lines.reserve(self, len(value), now):
            return False
        # After `reserve`, so that `close` and `has_lines_of` find each line that passes.
        if self.generation.ended or now >= self.lease.until:
            return False
        try:
            self.cell[1] = (value, now + ttl_us / 1e6 if ttl_us else FOREVER)
        except IndexError:
            return False
        return True

    def release(self) -> None:
        super().release()
        del self.cell[0]
        if self.cell[0] is not self.clean:
            dirty = self.dirty_lines
            dirty.pending[self.name] = dirty.unsent[self.name] = PendingWriteBack(self)


@dataclass(slots=True)
class PendingWriteBack:
    """`keep` asks to own the line again. `floor` is the highest unacknowledged invalidation."""

    line: OwnedLine
    keep: bool = False
    floor: int = 0


class DirtyLines:
    """Only `reserve` may be called from other threads."""

    def __init__(self, lines: LineTable) -> None:
        self.pending: dict[Name, PendingWriteBack] = {}
        self.unsent: dict[Name, PendingWriteBack] = {}
        self.modified: deque[OwnedLine] = deque()
        """Lines written since the last `release_all`. Some may be released already."""
        self.flush_at = FOREVER
        self.wake: Callable[[], None] | None = None
        """Tells the driver, from any thread, that `flush_at` was set."""
        self.bytes_max = DIRTY_BYTES_MAX
        """Small nodes lower it, because a write-back cannot wait for room."""
        self._bytes = 0
        self._lines = lines

    def reserve(self, line: OwnedLine, size: int, now: float) -> bool:
        """Schedule the write-back of a line that is about to be written. False at the limits."""
        more = size - line.reserved
        if len(self.modified) + len(self.pending) >= DIRTY_MAX:
            return False
        if self._bytes + more > min(self.bytes_max, DIRTY_BYTES_MAX):
            return False
        self._bytes += more
        if line.reserved < 0:
            self.modified.append(line)
        if self.flush_at == FOREVER:
            self.flush_at = now + FLUSH_S
            if self.wake is not None:
                self.wake()
        line.state, line.reserved = MODIFIED, size
        return True

    def release(self, name: Name) -> None:
        """Give up the line if it is owned."""
        lru = self._lines.find(name[0])
        if lru is not None and (line := lru.lines.get(name)) is not None and line.owned:
            lru.drop(name, COHERENCE)

    def release_all(self, keep: bool) -> None:
        """Move all dirty lines to `unsent`."""
        self.flush_at, self._bytes = FOREVER, 0  # First, so that a racing writer sets it again.
        while self.modified:
            name = self.modified.popleft().name
            if name not in self.pending:
                self.release(name)
                if name in self.pending:
                    self.pending[name].keep = keep

    def close(self, caches: Collection[str]) -> None:
        """Close the LRU caches, and move their dirty lines to `unsent`."""
        for cache in caches:
            self._lines.by_cache[cache].close()
        for line in self.modified.copy():
            if line.name[0] in caches:
                self.release(line.name)

    def has_lines_of(self, group: int) -> bool:
        lines = [*self.modified.copy(), *(one.line for one in self.pending.values())]
        return any(line.lease.group == group for line in lines)

    def withhold(self, name: Name, floor: int) -> bool:
        """Whether an acknowledgement must wait for the line's write-back."""
        pending = self.pending.get(name)
        if pending is not None:
            pending.floor = max(pending.floor, floor)
        return pending is not None
