"""A minimal simulated client that speaks the wire protocol without the client core.

It has one request in flight and retries it, under the same sequence number, until a node gives a
final response.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import Any

from ....bus.frame import Kind
from ....protocols.errors import Code
from ....protocols.limits.catalog import MEMORY
from ....protocols.plugin import Failure, Message, Result
from .cluster import Cluster
from .node import engines_of

RETRY_S = 0.3


RETRYABLE = (Code.NOT_LEADER, Code.LEADER_LOST, Code.BUSY, Code.UNKNOWN_GROUP, Code.DISK_FULL)


class RawClient:
    def __init__(self, cluster: Cluster, name: str, source: random.Random) -> None:
        self.cluster = cluster
        self.scheduler = cluster.scheduler
        self.name = name
        self.random = source
        self.client = source.getrandbits(62) + 1
        self._sequence = 0
        self._pending: tuple[str, int, Message, Callable[[Result], None]] | None = None
        self.leader_hint = ""
        self._not_after_us = 0

    @property
    def busy(self) -> bool:
        return self._pending is not None

    def log_time_us(self, group: int) -> int:
        """The latest log time of the group on any running node."""
        return max((e.log.log_time_us(group) for e in engines_of(self.cluster.nodes)), default=0)

    def request(
        self,
        plugin: str,
        group: int,
        operation: Message,
        done: Callable[[Result], None],
        not_after_us: int = 0,
    ) -> None:
        """Send a request and call `done` once, with the final response."""
        assert self._pending is None
        self._sequence += 1
        self._not_after_us = not_after_us
        self._pending = (plugin, group, operation, done)
        self._send(self._sequence)

    def _send(self, sequence: int) -> None:
        if self._pending is None or sequence != self._sequence:
            return
        if self.scheduler.asleep:
            self.scheduler.at(self.scheduler.awake_s, self._send, sequence)
            return
        plugin, group, operation, _ = self._pending
        names = list(self.cluster.nodes)
        to, self.leader_hint = (
            self.leader_hint if self.leader_hint in names else self.random.choice(names),
            "",
        )
        for frame in self.cluster.scenario.codec.encode_request(
            plugin, 0, self.client, 0, group, sequence, self._not_after_us, [sequence],
            [operation],
        ):  # fmt: skip
            self.cluster.network.send(self.scheduler.now, self.name, to, frame)
        self.scheduler.at(self.scheduler.now + RETRY_S, self._send, sequence)

    def receive(self, frame: bytes) -> None:
        _, _, reply = self.cluster.scenario.codec.decode(
            frame, 0, (Kind.RESPONSE,), first_contact=True
        )
        response: Any = reply
        if self._pending is None or response.sequences != [self._sequence]:
            return
        result = response.results[0]
        if isinstance(result, Failure) and MEMORY.step in result.text:
            return  # A shortage passes, and the retry timer resends it.
        if isinstance(result, Failure) and result.code in RETRYABLE:
            self.leader_hint = result.detail[0] if result.detail else ""
            return  # the retry timer resends it
        done, self._pending = self._pending[3], None
        done(result)
