"""Holds writes back briefly while many are in flight, as Nagle's algorithm does.

A commit costs nearly the same for one write as for many. Without pacing, each response releases
one more write, and a busy client commits them one by one.

A batch needs one commit in each partition that it touches, so it must be large to gain much. Tasks
that are reading now may write next, and a batch also waits for them while it keeps growing.
"""

from __future__ import annotations

from ..policy import LONG_AGO
from ..records import Call

BUSY_CALLS = 4
"""A client with fewer calls in flight holds nothing back."""

GATHER_CALLS = 24
"""A client with fewer calls cannot fill a large batch, so none of them waits for a read."""

HOLD_S = 0.02
"""How long a batch waits for the writes in flight."""

GATHER_S = 2 * HOLD_S
"""How long it waits for readers."""

MISS_HOLD_S = HOLD_S / 2
"""How long a near cache's misses wait for the reads in flight."""

WRITES_PER_READ, MISSES_PER_READ = 6, 2
"""A batch stops waiting when it has this many calls for each read in flight."""


class Pacer:
    """Releases a batch once it is as large as what is in flight. Waits count from the last."""

    def __init__(self) -> None:
        self.held: list[Call] = []
        self.in_flight: set[Call] = set()
        """The owner discards each call when it completes."""
        self._sent_at = LONG_AGO
        self._reads = 0
        """Started since the last durable write. Each is a task that did not write next."""

    def add(self, call: Call, durable: bool = True) -> None:
        self.held.append(call)
        if durable:  # A volatile write has no commit to share.
            self._reads = 0

    def on_read(self) -> None:
        self._reads += 1

    def deadline(self) -> float | None:
        if not self.held:
            return None
        return self._sent_at + (HOLD_S if self.in_flight else GATHER_S)

    def take(self, now: float, force: bool = False, reading: int = 0) -> list[Call]:
        """Return the calls to send now. `reading` is the number of reads to wait for."""
        if not self.held:
            return []
        if now >= self._sent_at + HOLD_S:
            self.in_flight.clear()  # Stalled writes must not delay every later one.
        awaited = len(self.in_flight)
        if len(self.held) + awaited > BUSY_CALLS and now < self._sent_at + GATHER_S:
            awaited += WRITES_PER_READ * max(0, reading - self._reads)
        if not force and awaited >= max(BUSY_CALLS, len(self.held) + 1):
            return []
        calls, self.held, self._sent_at = self.held, [], now
        self.in_flight.update(calls)
        return calls
