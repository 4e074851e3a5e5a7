"""Leader discovery: decides when to broadcast `Locate`.

Each node's response lists every group that it leads, so one broadcast serves the control group and
all partitions. Broadcasts are rate limited and jittered.

A node that owes a response gets its copies ever more rarely, like any probe. The others are asked
at the full rate, so a new leader is found at once.
"""

from __future__ import annotations

import random
from collections.abc import Container
from dataclasses import dataclass, field

from ..policy import KEEPALIVE_S, LEADER_SEARCH, LEADER_SEARCH_SOON, LONG_AGO, NEVER
from ..records import remember
from ..sending.links import probe_pause_s
from ..sending.outbox import Outbox

PARTITION_COUNT = 0
"""Used in place of a partition number while the number of partitions is unknown."""

RECENT = 8
"""A node's responses count for its last so many requests, which take longer than a round trip."""


@dataclass(slots=True)
class _Asked:
    """`recent` has the sequence numbers of one node's last requests, and their times if known."""

    recent: dict[int, float] = field(default_factory=dict)
    sent_at: float = LONG_AGO
    waiting_since: float = NEVER

    def is_due(self, now: float) -> bool:
        return now - self.sent_at >= probe_pause_s(now - self.waiting_since)


class Discovery:
    def __init__(self, outbox: Outbox, source: random.Random) -> None:
        self.next_at = NEVER
        self.missing: dict[int, None] = {}
        """Partitions whose leader is unknown or unresponsive."""
        self._outbox = outbox
        self._random = source
        self._nodes: dict[str, _Asked] = {}
        self._sent_at = self._missing_since = LONG_AGO
        self._has_lost_node = False

    def locate(self, now: float) -> None:
        """Ask every node now, and repeat until `stop`."""
        for node in self._nodes.values():
            node.sent_at = LONG_AGO
        self._repeat(now)

    def _repeat(self, now: float) -> None:
        self._sent_at = now
        self.next_at = now + LEADER_SEARCH.delay(self._random)
        if self._outbox.links.is_any_full(now):  # The leader's response is probably in the link.
            self.next_at += KEEPALIVE_S
        self.probe(now)

    def probe(self, now: float = LONG_AGO) -> None:
        """Broadcast once. Without the time, no node is left out."""
        self._nodes = {
            one: self._nodes.get(one) or _Asked() for one in self._outbox.nodes.endpoints
        }
        is_timed = now != LONG_AGO
        due = {one: node for one, node in self._nodes.items() if not is_timed or node.is_due(now)}
        sequence = self._outbox.locate(list(due))
        for node in due.values():
            remember(node.recent, sequence, now, RECENT)
            if is_timed:
                node.sent_at, node.waiting_since = now, min(node.waiting_since, now)

    def probe_after_loss(self, endpoint: str) -> None:
        """Ask for the members. A client that has closed the connection itself has lost no node."""
        self._has_lost_node |= endpoint in self._outbox.nodes.endpoints
        self.probe()

    def probe_new_members(self) -> None:
        """An idle client notices a member's death only if it has a connection to it. Once per loss,
        because nodes that disagree on the members would keep the client asking."""
        endpoints = self._outbox.nodes.endpoints
        if self._has_lost_node and any(one not in self._nodes for one in endpoints):
            self._has_lost_node = False
            self.probe()

    def start(self, now: float) -> None:
        """Broadcast now, or shortly if the last broadcast was very recent."""
        if now - self._sent_at >= 0.05:
            self._repeat(now)
        elif self.next_at == NEVER:
            self.next_at = now + LEADER_SEARCH_SOON.delay(self._random)

    def stop(self) -> None:
        self.next_at = NEVER

    def on_response(self, endpoint: str, sequence: int) -> float | None:
        """Return when the request was sent, or None if it is not one of the last `RECENT`."""
        node = self._nodes.get(endpoint)
        if node is None or (sent_at := node.recent.get(sequence)) is None:
            return None
        later = [at for number, at in node.recent.items() if number > sequence and at != LONG_AGO]
        node.waiting_since = min(later, default=NEVER)
        return sent_at

    def stop_waiting(self, endpoint: str) -> None:
        """The responses that this node owes will not come, or cannot be read."""
        if node := self._nodes.get(endpoint):
            node.waiting_since = NEVER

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
            self._repeat(now)
