"""Sends leased messages to their consumers, in token order.

A sealed message waits until its row has been read, and the consumer's later messages wait behind
it. Meanwhile its queue is *stalled*: nothing more is leased from it, or a slow or damaged disk
would use up the deliveries of a whole backlog.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from functools import partial

import msgspec

from ..plugin import GroupId, Port
from ..replica import leader_command
from .consumers import Consumer, Key
from .messages import REJECTED, Delivered, Delivery, Row, Settle, Settlement
from .queue import Queue
from .reader import BodyReader, Rows
from .records import LEASE_BYTES, STEP, Record, size
from .table import QueueTable

RETRY_S = 0.1
"""The interval between reads of a block that awaits repair."""

LOST = "its body was damaged on every replica"


class _Waiting(msgspec.Struct, gc=False):
    """The next frame of a consumer."""

    consumer: Consumer
    records: Sequence[Record]


class DeliverySender:
    """Serves one partition for one term. `on_resumed` gets the name of a queue that was stalled."""

    def __init__(
        self,
        port: Port,
        group: GroupId,
        reader: BodyReader | None,
        on_resumed: Callable[[str], None],
    ) -> None:
        self._port = port
        self._group = group
        self._reader = reader
        self._on_resumed: Callable[[str], None] | None = on_resumed
        self.waiting: dict[Key, _Waiting] = {}
        self.stalled: dict[str, int] = {}
        """By queue: the number of waiting consumers."""
        self.retries: deque[tuple[float, _Waiting]] = deque()

    def close(self) -> None:
        """The term has ended: ignore the reads in flight."""
        self._on_resumed = None

    def resend(self, queue: Queue, consumer: Consumer) -> None:
        """Resend every lease that the consumer has not confirmed."""
        consumer.unconfirmed.clear()
        consumer.sent = consumer.known
        self.send(queue, consumer, _unsent(queue, consumer))

    def send(self, queue: Queue, consumer: Consumer, records: Sequence[Record]) -> None:
        if self.waiting and consumer.key in self.waiting:
            self.waiting[consumer.key].consumer = consumer
            return
        files = queue.store.shared.files
        for frame in _frames(records):
            if self._reader is None or not queue.store.usage.sealed:
                self._send_frame(consumer, frame, [record.row for record in frame])
                continue
            waiting = _Waiting(consumer, frame)
            rows = self._reader.rows(self._group, files, frame, partial(self._on_rows, waiting))
            if rows is None:
                self.waiting[consumer.key] = waiting
                self.stalled[queue.name] = self.stalled.get(queue.name, 0) + 1
                return
            self._send_frame(consumer, frame, rows)

    def retry(self, now: float) -> None:
        """Read again what could not be read, even if its lease has ended since."""
        while self.retries and self.retries[0][0] <= now:
            assert self._reader is not None
            waiting, files = self.retries.popleft()[1], self._table().shared.files
            done = partial(self._on_rows, waiting)
            if (rows := self._reader.rows(self._group, files, waiting.records, done)) is not None:
                done(rows)

    def _on_rows(self, waiting: _Waiting, rows: Rows | None) -> None:
        if self._on_resumed is None:
            return
        if rows is None:
            self.retries.append((self._port.now() + RETRY_S, waiting))
            return
        consumer = self.waiting.pop(waiting.consumer.key).consumer
        if left := self.stalled.pop(consumer.queue) - 1:
            self.stalled[consumer.queue] = left
        self._on_resumed(consumer.queue)
        queue = self._table().queues.get(consumer.queue)
        if queue is None:
            return
        # Leases may have ended, begun or been requested again meanwhile.
        unsent = _unsent(queue, consumer)
        found = {record.id: row for record, row in zip(waiting.records, rows, strict=True)}
        count = next((n for n, record in enumerate(unsent) if record.id not in found), len(unsent))
        self._send_frame(consumer, unsent[:count], [found[record.id] for record in unsent[:count]])
        self.send(queue, consumer, unsent[count:])

    def _send_frame(
        self, consumer: Consumer, records: Sequence[Record], rows: Sequence[Row | None]
    ) -> None:
        now_us = self._port.log_time_us(self._group)
        real_us = now_us + self._port.moment(self._group).outage_us
        deliveries = [
            Delivery(
                record.id,
                record.token,
                record.deliveries if record.begun else record.deliveries + 1,
                row.body,
                row.headers,
                row.wall_us,
                max(0, record.due_us - now_us),
                record.begun,
                max(0, record.expires_us - real_us) if row.ttl_us else None,
            )
            for record, row in zip(records, rows, strict=True)
            if row is not None
        ]
        if len(deliveries) < len(records):
            self._reject(
                consumer.queue, [r for r, row in zip(records, rows, strict=True) if row is None]
            )
        if deliveries:
            frame = Delivered(consumer.queue, consumer.number, consumer.sent, tuple(deliveries))
            consumer.mark_sent([delivery.token for delivery in deliveries])
            self._port.notify(consumer.client, frame)

    def _reject(self, queue: str, lost: Sequence[Record]) -> None:
        """If this proposal fails, the leases expire and the next delivery repeats it."""
        rows = tuple(Settlement(record.id, record.token, REJECTED, reason=LOST) for record in lost)
        self._port.propose(self._group, leader_command("queue", [Settle(queue, rows)]), None)

    def _table(self) -> QueueTable:
        table = self._port.machine(self._group)
        assert isinstance(table, QueueTable)
        return table


def _unsent(queue: Queue, consumer: Consumer) -> list[Record]:
    leases = queue.store.holders.get((consumer.client, consumer.number), {})
    tokens = sorted(token for token in leases if token > consumer.sent)
    return [queue.store.leased[leases[token]] for token in tokens]


def _frames(records: Sequence[Record]) -> Iterator[Sequence[Record]]:
    start = total = 0
    for stop, record in enumerate(records, 1):
        total += size(record.row)
        if total >= LEASE_BYTES or stop - start >= STEP:
            yield records[start:stop]
            start, total = stop, 0
    if start < len(records):
        yield records[start:]
