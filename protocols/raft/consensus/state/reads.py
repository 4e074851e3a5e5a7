"""Linearizable reads without a log entry: ReadIndex (thesis §6.4).

Heartbeats and appends carry an increasing round number, which responses echo. A read is released
when a majority has echoed a round started after it arrived, in the leader's term, and everything
committed by then is applied. No clock is involved.
"""

from __future__ import annotations

from collections import deque
from typing import Any

Read = tuple[str, Any]
"""(plugin, token) of a read."""


class Reads:
    """The reads of one group that wait for a round. `round` is the last round started."""

    def __init__(self) -> None:
        self.round = 0
        self.arrived: list[Read] = []
        self.waiting: deque[tuple[int, int, list[Read]]] = deque()
        self.count = 0

    def add(self, read: Read) -> None:
        self.arrived.append(read)
        self.count += 1

    def start_round(self, index: int) -> int:
        """Start a round for the newly arrived reads, which need `index` to be applied."""
        self.round += 1
        if self.arrived:
            self.waiting.append((self.round, index, self.arrived))
            self.arrived = []
        return self.round

    def release(self, confirmed_round: int, applied: int) -> list[Read]:
        """Remove and return the reads that may be served now."""
        released: list[Read] = []
        waiting = self.waiting
        while waiting and waiting[0][0] <= confirmed_round and waiting[0][1] <= applied:
            released += waiting.popleft()[2]
        self.count -= len(released)
        return released

    def abandon(self) -> list[Read]:
        """Remove and return all reads, after leadership was lost."""
        abandoned = [read for _, _, reads in self.waiting for read in reads] + self.arrived
        self.waiting.clear()
        self.arrived = []
        self.count = 0
        return abandoned
