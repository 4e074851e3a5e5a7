"""Leases messages to a partition's consumers and sends the deliveries.

All leases of a turn form one command, proposed after the turn's puts, so a put and its lease share
a log entry. A delivery is sent only after its lease is applied. Lost notifications are resent from
the table.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import msgspec

from ..checking import Checking
from ..errors import Code
from ..plugin import Command, Failure, GroupId, Internal, Result
from ..replica import MEMORYLESS
from .consumers import ATTENDANCE_S, Consumer, Hall, Share
from .messages import Attending, Delivered, Delivery, Lease, Leased
from .queue import Queue
from .records import LEASE_BYTES, STEP, Held, size
from .table import QueueTable

HANDED_OUT_MAX = 4_096
"""Approximate limit on messages leased per entry. The rest wait for the next turn."""

SETTLING_S = 3.0
"""Time for consumers to reach a new leader before their prefetched messages are recalled."""

_MANY_CONSUMERS = Failure(Code.BUSY, "too many consumers at this partition; retry later")


class HandedOut(msgspec.Struct):
    """The leases proposed in one turn, and their net effect on each queue's supply."""

    hall: Hall
    shares: list[Share]
    expected: dict[str, int]


class Serving(Checking):
    """Serves one partition for one term of this node's leadership."""

    def __init__(self) -> None:
        super().__init__()
        self._halls: dict[GroupId, Hall] = {}
        """By group that this node leads."""

    def _attend(self, group: GroupId, hall: Hall, client: int, said: Attending) -> int | Failure:
        """Update a consumer. Return the highest token sent to it, or -1 if there is no queue."""
        queue = self._table(group).queues.get(said.queue)
        consumer = hall.find((said.queue, client, said.consumer))
        if queue is None:
            if consumer is not None:
                hall.dismiss(consumer)
            return -1
        if said.credit == 0:
            hall.recalls.pop((said.queue, client, said.consumer), None)
            if consumer is not None:
                hall.dismiss(consumer)
            return self._take_leave(group, queue, consumer, client, said)
        new = consumer is None
        if consumer is None:
            consumer = hall.admit(client, said)
            if consumer is None:
                return _MANY_CONSUMERS
        consumer.hear(said, self.port.now() + ATTENDANCE_S)
        if new or said.again:
            self._tell_again(group, queue, consumer)
        hall.stirred[said.queue] = None
        return consumer.told

    def _take_leave(
        self, group: GroupId, queue: Queue, consumer: Consumer | None, client: int, said: Attending
    ) -> int:
        """Report all leases to a departing consumer, even unreceived ones, so it can return
        them."""
        if said.again:
            self._tell_again(
                group, queue, Consumer(said.queue, client, said.consumer, known=said.known)
            )
        told = consumer.told if consumer is not None else 0
        leases = queue.holders.get((client, said.consumer), {})
        return max(told, said.known, max(leases, default=0))

    def _tell_again(self, group: GroupId, queue: Queue, consumer: Consumer) -> None:
        """Resend every lease that the consumer has not confirmed."""
        leases = queue.holders.get((consumer.client, consumer.number), {})
        tokens = sorted(token for token in leases if token > consumer.known)
        consumer.beyond.clear()
        consumer.told = consumer.known
        self._tell(group, consumer, [queue.leased[leases[token]] for token in tokens])

    def _tell(self, group: GroupId, consumer: Consumer, leased: Iterable[Held]) -> None:
        """Send deliveries, split to fit in frames."""
        now_us = self.port.log_time_us(group)
        deliveries: list[Delivery] = []
        total = 0
        for held in leased:
            row = held.row
            count = held.deliveries + (not held.begun)
            left_us = max(0, held.due_us - now_us)
            deliveries.append(
                Delivery(
                    held.id,
                    held.token,
                    count,
                    row.body,
                    row.headers,
                    row.wall_us,
                    left_us,
                    held.begun,
                )
            )
            total += len(row.body) if not row.headers else size(row)
            if total >= LEASE_BYTES or len(deliveries) >= STEP:
                self._tell_piece(consumer, deliveries)
                deliveries, total = [], 0
        if deliveries:
            self._tell_piece(consumer, deliveries)

    def _tell_piece(self, consumer: Consumer, deliveries: list[Delivery]) -> None:
        hint = Delivered(consumer.queue, consumer.number, consumer.told, tuple(deliveries))
        consumer.tell([delivery.token for delivery in deliveries])
        self.port.tell(consumer.client, hint)

    def _note_absent(self, group: GroupId, hall: Hall) -> None:
        """Start dispatching. Schedule recalls for lease holders, in case they never reconnect."""
        due_s = self.port.now() + SETTLING_S
        for name, queue in self._table(group).queues.items():
            for client, number in queue.holders:
                hall.recalls[name, client, number] = due_s

    def _hand_out(
        self, group: GroupId, hall: Hall, table: QueueTable, names: Iterable[str], now: float
    ) -> None:
        """Propose leases in one command. During `backoff`, only mark the queues for later."""
        shares: list[Share] = []
        leases: list[Internal] = []
        expected: dict[str, int] = {}
        handed_out = 0
        for name in names:
            queue = table.queues.get(name)
            if queue is None or queue.paused or name not in hall.queues:
                continue
            if handed_out >= HANDED_OUT_MAX or now < self._retry_at(group):
                hall.stirred[name] = None
                continue
            coming = hall.coming.get(name, 0)
            supply = queue.open + coming + hall.expected.get(name, 0)
            supply = min(supply, queue.leases_left, HANDED_OUT_MAX)
            found = hall.share(name, supply, now, STEP)
            for share in found:
                consumer, count = share.consumer, share.count
                leases.append(Lease(name, consumer.client, consumer.number, count, share.begun))
                consumer.promised += count
                handed_out += count
            if found:
                shares += found
                change = coming - sum(share.count for share in found)
                expected[name] = change
                if after := hall.expected.pop(name, 0) + change:
                    hall.expected[name] = after
        if leases:
            numbers = [MEMORYLESS] * len(leases)
            command = Command(self.name, 0, 0, 0, 0, numbers, leases)
            self.port.propose(group, command, HandedOut(hall, shares, expected))

    def _take_back(self, handed_out: HandedOut) -> None:
        """Release the reservations of a proposal that was applied or failed."""
        hall = handed_out.hall
        for share in handed_out.shares:
            share.consumer.promised -= share.count
            hall.stirred[share.consumer.queue] = None
        for name, change in handed_out.expected.items():
            left = hall.expected.pop(name, 0) - change
            if left:
                hall.expected[name] = left

    def _on_leased(self, group: GroupId, handed_out: HandedOut, results: Sequence[Result]) -> None:
        self._take_back(handed_out)
        table = self._table(group)
        for share, leased in zip(handed_out.shares, results, strict=True):
            # The consumer may have expired and registered again meanwhile.
            consumer = handed_out.hall.find(share.consumer.key) or share.consumer
            queue = table.queues.get(consumer.queue)
            if type(leased) is not Leased or queue is None or not leased.count:
                continue
            leases = queue.holders.get((consumer.client, consumer.number), {})
            tokens = range(leased.first, leased.first + leased.count)
            found = [queue.leased[leases[token]] for token in tokens if token in leases]
            self._tell(group, consumer, found)

    def _table(self, group: GroupId) -> QueueTable:
        table = self.port.machine(group)
        assert isinstance(table, QueueTable)
        return table
