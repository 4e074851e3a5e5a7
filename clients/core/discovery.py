"""Leader discovery: decides when to broadcast `Locate`.

Each node's response lists every group that it leads, so one broadcast serves the control group and
all partitions. Broadcasts are rate limited and jittered.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Container

from .policy import KEEPALIVE_S, LEADER_SEARCH, LEADER_SEARCH_SOON, LONG_AGO, NEVER
from .records import remember

PARTITION_COUNT = 0
"""Used in place of a partition number while the number of partitions is unknown."""

RECENT = 8
"""Responses count for so many broadcasts, which take at least 400 ms: longer than a round trip."""


class Discovery:
    """`broadcast` sends `Locate` to all nodes and returns its sequence number."""

    def __init__(
        self,
        broadcast: Callable[[], int],
        source: random.Random,
        is_link_full: Callable[[float], bool],
    ) -> None:
        self.next_at = NEVER
        self.missing: dict[int, None] = {}
        """Partitions whose leader is unknown or unresponsive."""
        self._broadcast = broadcast
        self._random = source
        self._is_link_full = is_link_full
        self._recent: dict[int, float] = {}
        """The sequence numbers of the last broadcasts, and when they were sent if that is known."""
        self._sent_at = self._missing_since = LONG_AGO

    def locate(self, now: float) -> None:
        """Broadcast now, and repeat until `stop`."""
        self._sent_at = now
        self.next_at = now + LEADER_SEARCH.delay(self._random)
        if self._is_link_full(now):  # The leader is probably there, and responses are in the link.
            self.next_at += KEEPALIVE_S
        self.probe(now)

    def probe(self, now: float = LONG_AGO) -> None:
        """Broadcast once."""
        remember(self._recent, self._broadcast(), now, RECENT)

    def start(self, now: float) -> None:
        """Broadcast now, or shortly if the last broadcast was very recent."""
        if now - self._sent_at >= 0.05:
            self.locate(now)
        elif self.next_at == NEVER:
            self.next_at = now + LEADER_SEARCH_SOON.delay(self._random)

    def stop(self) -> None:
        self.next_at = NEVER

    def sent_at(self, sequence: int) -> float | None:
        """Return when a broadcast was sent, or None if it is not one of the last `RECENT`."""
        return self._recent.get(sequence)

    def search(self, partition: int, now: float) -> None:
        """Keep broadcasting until this partition is `found`."""
        if partition not in self.missing:
            if not self.missing:
                self._missing_since = now
            self.missing[partition] = None
            self.start(now)

    def found(self, partition: int) -> None:
        self.missing.pop(partition, None)

    def retain(self, partitions: Container[int]) -> None:
        """Stop searching for all other partitions."""
        self.missing = {number: None for number in self.missing if number in partitions}

    def resume(self, now: float) -> None:
        """Continue after `stop` if partitions are missing, more slowly as the search goes on."""
        if self.missing and self.next_at == NEVER:
            backoff = min(10.0, 1.0 + now - self._missing_since)
            self.next_at = now + backoff * LEADER_SEARCH.delay(self._random)

    def on_deadline(self, now: float) -> None:
        self.resume(now)
        if now >= self.next_at:
            self.locate(now)
