"""Decides whether a job that has waited in a framework's worker may still start.

Meanwhile its queue may have been paused, or its lease may have ended while the process stalled.
A job that has only just arrived needs no check, so a worker of short jobs asks nothing.
"""

from __future__ import annotations

from ....protocols.queue.messages import DONE, EXTEND, Settle, Settled, Settlement
from ...core.policy import LONG_AGO
from ...core.queues.records import DEFAULT_SETTINGS, Lease
from ...queues.message import BaseMessage
from ...queues.queue import AsyncQueue
from ...runtime.channel import Channel
from ...runtime.sync_api import blocking

FRESH_S = 0.1
"""For how long a delivery or a read shows that a queue is not paused."""
MARGIN_S = 0.25
"""What must be left of a lease, for the job's early ack or the next extension."""
QUEUES_MAX = 1_024


class Starts:
    """Checks the messages that a client has received with `auto_extend`. Any thread may ask."""

    def __init__(self, channel: Channel) -> None:
        self._impl = self  # for `blocking`
        self._channel = channel
        self._read_at: dict[str, float] = {}
        """By queue, when the last read began that found it running."""

    def is_certain(self, message: BaseMessage) -> bool:
        """Whether the job may start without a request."""
        lease = message._lease
        running_at = max(lease.arrived_at, self._read_at.get(lease.queue.name, LONG_AGO))
        return self._channel.now() < running_at + FRESH_S and self._is_held(lease)

    async def may_start_async(self, message: BaseMessage) -> bool:
        """Return False if the job must go back to its queue. Raises in an outage."""
        if self.is_certain(message):
            return True
        lease, asked_at = message._lease, self._channel.now()
        queue = AsyncQueue(self._channel, lease.queue.name, DEFAULT_SETTINGS)
        if (stats := await queue._get_stats()) is None or stats.paused:
            return False
        if len(self._read_at) >= QUEUES_MAX:
            self._read_at.clear()
        self._read_at[queue.name] = asked_at
        if self._is_held(lease):
            return True
        return await self._extend(queue, lease, stats.settings.visibility_us)

    may_start = blocking(may_start_async)

    def _is_held(self, lease: Lease) -> bool:
        until = max(min(lease.expires_at, lease.certain_until), lease.receipt.extended_until)
        return self._channel.now() + MARGIN_S < until

    async def _extend(self, queue: AsyncQueue, lease: Lease, length_us: int) -> bool:
        """The time counts from the request, because a stall can delay the response."""
        receipt, until = lease.receipt, self._channel.now() + length_us / 1e6
        row = Settlement(receipt.id, receipt.token, EXTEND, length_us)
        settled = await queue._request(Settle(queue.name, (row,)), Settled)
        return settled.outcomes[0] == DONE and self._channel.now() < until
