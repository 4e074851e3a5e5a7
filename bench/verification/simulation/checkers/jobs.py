"""Checks that a running job keeps its lease while its worker is alive and connected.

A job is a delivered message that its worker has not settled. Only jobs whose lease should not
expire are watched: it is very long, or extended automatically. An outage of the nodes is no excuse
for losing it. A pause of the worker or a fault of its own connections is.
"""

from __future__ import annotations

from collections.abc import Callable

from .....protocols.queue.messages import Delivery
from ..violation import Violation
from .base import Client
from .queues import QueueChecker

CONNECTED_S = 3.5
"""A leader waits 3 s for a silent worker, so one that was connected for this long lost no lease
by its own silence."""

POLL_S = 0.1


class RunningJob:
    """Watches the replicated lease of one job.

    Calls `finish` when the lease is lost, or when the work is done and the leader knows that it
    began. So a run does not converge if that report is lost.
    """

    def __init__(
        self,
        client: Client,
        queues: QueueChecker,
        name: str,
        delivery: Delivery,
        work_s: float,
        finish: Callable[[], None],
    ) -> None:
        self._client = client
        self._queues = queues
        self._name = name
        self._delivery = delivery
        self._finish = finish
        self._connected_since_s = self._held_s = queues.scheduler.now
        self._done_s = queues.scheduler.now + work_s

    def watch(self) -> None:
        client, delivery, scheduler = self._client, self._delivery, self._queues.scheduler
        if client.crashed:
            return
        now = scheduler.now
        self._connected_since_s = max(self._connected_since_s, min(now, client.disturbed_s))
        for queue in self._queues.current(self._name)[:1]:
            record = queue.store.leased.get(delivery.id)
            if record is None or record.token != delivery.token:
                self._on_lost()
                return
            self._held_s = now
            if record.begun and (client.finishing or now >= self._done_s):
                self._finish()
                return
        scheduler.at(scheduler.awake_s + POLL_S, self.watch)

    def _on_lost(self) -> None:
        connected_s = self._held_s - self._connected_since_s
        if connected_s > CONNECTED_S:
            raise Violation(
                f"{self._name}: {self._client.name} lost the lease of its running job"
                f" {self._delivery.body.decode()} after {connected_s:.1f} s connected"
            )
        self._finish()
