"""Decides whether a job that has waited in its worker may still start.

Meanwhile its queue may have been paused, or its lease may have ended while the process stalled.
A job that has only just arrived needs no request, so a worker of short jobs asks little.
Jobs that have waited together must also not start faster than the queue's rates allow.
"""

from __future__ import annotations

import threading

from ...protocols.queue.messages import (
    DONE,
    EXTEND,
    GetStats,
    QueueStatsList,
    Settle,
    Settled,
    Settlement,
)
from ..core.policy import LONG_AGO
from ..core.queues.pace import StartPace
from ..core.queues.records import PLUGIN, Lease
from ..core.records import Call
from ..errors import expect
from ..runtime.channel import Channel
from ..runtime.driver import Driver
from ..runtime.state import ClientState

FRESH_S = 0.1
"""For how long a delivery or a read shows that a queue is not paused."""
MARGIN_S = 0.25
"""What must be left of a lease, for the job's early ack or the next extension."""
QUEUES_MAX = 1_024


class StartCheck(ClientState):
    """What a client knows of its queues' pauses. Any thread may ask."""

    def __init__(self, driver: Driver) -> None:
        self._now = driver.now
        self.after_fork()

    def after_fork(self) -> None:
        self._read_at: dict[str, float] = {}
        """By queue, when the last read began that found it running."""
        self._paces: dict[str, tuple[StartPace, StartPace]] = {}
        """By queue: the pace of its deliveries, and that of the starts, which ends with it."""
        self._mutex = threading.Lock()

    def keeps_pace(self, lease: Lease) -> bool:
        """Count the job's start, or return False if that would exceed one of the queue's rates."""
        if (known := lease.queue.pace) is None:
            return True
        name, receipt, now = lease.queue.name, lease.receipt, self._now()
        if now < receipt.admitted_at + known.tolerance_s:  # An adapter may ask twice.
            return True
        with self._mutex:
            if len(self._paces) >= QUEUES_MAX and name not in self._paces:
                self._paces.clear()
            if name not in self._paces or self._paces[name][0] is not known:
                self._paces[name] = known, StartPace(known.interval_s, known.group_interval_s)
            if not self._paces[name][1].admit(now, lease.delivery.group):
                return False
        receipt.admitted_at = now
        return True

    def is_certain(self, lease: Lease) -> bool:
        """Whether the job may start without a request."""
        running_at = max(lease.arrived_at, self._read_at.get(lease.queue.name, LONG_AGO))
        return self._now() < running_at + FRESH_S and self._is_held(lease)

    async def ask(self, channel: Channel, lease: Lease) -> bool:
        """Ask the cluster whether the job may start. Raises in an outage."""
        name, asked_at = lease.queue.name, self._now()
        read = Call(PLUGIN, GetStats(name, exact=True), key=name)
        found = expect(await channel.request(read), QueueStatsList).queues
        if not found or found[0].paused:
            return False
        if len(self._read_at) >= QUEUES_MAX:
            self._read_at.clear()
        self._read_at[name] = asked_at
        if self._is_held(lease):
            return True
        return await self._extend(channel, lease, found[0].settings.visibility_us)

    def _is_held(self, lease: Lease) -> bool:
        return self._now() + MARGIN_S < lease.held_until

    async def _extend(self, channel: Channel, lease: Lease, length_us: int) -> bool:
        """The time counts from the request, because a stall can delay the response."""
        name, until = lease.queue.name, self._now() + length_us / 1e6
        row = Settlement(lease.receipt.id, lease.receipt.token, EXTEND, length_us)
        extension = Call(PLUGIN, Settle(name, (row,)), key=name)
        if expect(await channel.request(extension), Settled).outcomes[0] != DONE:
            return False
        lease.receipt.extended_until = until
        return self._now() < until
