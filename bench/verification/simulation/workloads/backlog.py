"""A backlog that nobody consumes and that is purged in the end, beside a queue that must survive.

Both queues are in one partition, so they can share body files.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from itertools import count
from typing import Any

from .....protocols.errors import Code
from .....protocols.placement.ring import partition_of
from .....protocols.plugin import Failure, Message
from .....protocols.queue.messages import Declare, Peek, Purge, Put, QueueSettings, Row
from ..cluster import Cluster
from ..mix import BACKLOG_PUT_BYTES
from ..raw_client import RawClient
from ..users import APP
from ..violation import Violation

PRODUCERS = 3
PACE_S = 0.15
REFUSED_PACE_S = 1.0
KEPT_MAX = 6

REQUEST_US = 200_000_000
"""The lifetime of a request in log time, which outlasts any fault."""


class Backlog:
    """`refused` is set once a put has met the disk limit.

    `listed_as_lost(queue)` counts the messages that an operator has given up.
    """

    def __init__(self, cluster: Cluster, group: int, listed_as_lost: Callable[[str], int]) -> None:
        self._cluster = cluster
        self._listed_as_lost = listed_as_lost
        self._random = cluster.scenario.stream(f"backlog/{group}")
        self.group = group
        self.refused = False
        self.purging = False
        self.unfinished = f"the backlog of group {group} is not purged"
        # Nodes derive the user from a client's name, and trust these.
        names = [f"raw{100 * group + number}" for number in range(PRODUCERS)]
        self.producers = [RawClient(cluster, name, self._random) for name in names]
        key = APP.key if cluster.scenario.deployment.users else "operator"
        self.operator = RawClient(cluster, f"{key}{100 * group}", self._random)
        self._long = self._name("backlog")
        self._short = self._name("kept")
        self._stored = 0
        self._kept: dict[bytes, bool] = {}
        """The bodies sent to the short queue, and whether each was acknowledged."""

    def _name(self, prefix: str) -> str:
        partitions = self._cluster.scenario.drawn.groups - 1
        names = (f"{prefix}{number}" for number in count())
        return next(name for name in names if partition_of(name, partitions) == self.group)

    def _request(self, client: RawClient, operation: Message, done: Callable[[Any], None]) -> None:
        leaders = [name for name, node in self._cluster.nodes.items() if node.leads(self.group)]
        client.leader_hint = leaders[0] if leaders else ""
        not_after_us = client.log_time_us(self.group) + REQUEST_US
        client.request("queue", self.group, operation, done, not_after_us)

    def _require(self, operation: Message, done: Callable[[Any], None]) -> None:
        def check(result: Any) -> None:
            if failure := _failure(result):
                raise Violation(f"{type(operation).__name__} in group {self.group}: {failure.text}")
            done(result)

        self._request(self.operator, operation, check)

    # Filling

    def start(self) -> None:
        def produce(_: object) -> None:
            for producer in self.producers:
                self._put(producer)

        def declare_short(_: object) -> None:
            self._require(Declare(self._short, QueueSettings()), produce)

        self._require(Declare(self._long, QueueSettings()), declare_short)

    def _put(self, producer: RawClient) -> None:
        if self.purging:
            return
        if len(self._kept) < KEPT_MAX and self._random.random() < 0.2:
            body = self._random.randbytes(self._random.choice((20, 1_200)))
            self._kept[body] = False
            put = Put(self._short, (Row(body),))
        else:
            put = self._large_put()
        self._request(producer, put, partial(self._on_put, producer, put))

    def _large_put(self) -> Put:
        return Put(self._long, (Row(self._random.randbytes(BACKLOG_PUT_BYTES)),))

    def _on_put(self, producer: RawClient, put: Put, result: Any) -> None:
        if failure := _failure(result):
            if failure.code is not Code.FULL:
                raise Violation(f"a put to {put.queue} fails: {failure.text}")
            self.refused = True
        elif put.queue == self._short:
            self._kept[put.rows[0].body] = True
        else:
            self._stored += 1
        scheduler = self._cluster.scheduler
        pace_s = REFUSED_PACE_S if self.refused else PACE_S
        scheduler.at(
            scheduler.awake_s + pace_s * self._random.uniform(0.5, 1.5), self._put, producer
        )

    # Purging

    def purge(self) -> None:
        """Call it once, while the operator is not busy."""
        self.purging = True
        self._require(Purge(self._long), partial(self._on_purged, self._stored))

    def _on_purged(self, stored: int, result: Any) -> None:
        if result.count < stored - self._listed_as_lost(self._long):
            raise Violation(f"{self._long} had {result.count} of its {stored} messages")
        self.unfinished = f"{self._long} takes no put after its purge"
        self._purge_late_puts()

    def _purge_late_puts(self) -> None:
        """The puts that were waiting for room can use up a small limit again."""
        if any(producer.busy for producer in self.producers):
            scheduler = self._cluster.scheduler
            scheduler.at(scheduler.awake_s + PACE_S, self._purge_late_puts)
        else:
            self._require(Purge(self._long), lambda _: self._put_again())

    def _put_again(self) -> None:
        self._request(self.operator, self._large_put(), self._on_put_again)

    def _on_put_again(self, result: Any) -> None:
        if _failure(result):
            scheduler = self._cluster.scheduler
            scheduler.at(scheduler.awake_s + REFUSED_PACE_S, self._put_again)
            return
        acknowledged = [body for body, stored in self._kept.items() if stored]
        self.unfinished = f"{self._short} does not hold its {len(acknowledged)} messages"
        self._peek(acknowledged)

    def _peek(self, acknowledged: list[bytes]) -> None:
        self._require(Peek(self._short, 2 * KEPT_MAX), partial(self._on_peeked, acknowledged))

    def _on_peeked(self, acknowledged: list[bytes], result: Any) -> None:
        bodies = [message.body for message in result.messages]
        certain = [body for body in bodies if body in acknowledged or body not in self._kept]
        remaining = [body for body in acknowledged if body in certain]
        if sorted(certain) != sorted(remaining):
            raise Violation(f"{self._short} has a message that was not put, or has one twice")
        if len(acknowledged) - len(remaining) <= self._listed_as_lost(self._short):
            self.unfinished = ""
            return
        # A peek leaves out the messages of a mislaid file, until that is back.
        scheduler = self._cluster.scheduler
        scheduler.at(scheduler.awake_s + REFUSED_PACE_S, self._peek, acknowledged)


def _failure(result: Any) -> Failure | None:
    return result if isinstance(result, Failure) else getattr(result, "failure", None)
