"""Tells workers which of their leases are marked.

A notification can be lost, so it is repeated for as long as a marked lease lasts.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from ...plugin import FOREVER
from ..state.queue import Queue
from ..state.records import STEP
from ..state.table import QueueTable
from .deliveries import DeliverySender

REPEAT_S = 0.4


class MarkNotices:
    """Serves one partition for one term."""

    def __init__(self, sender: DeliverySender) -> None:
        self._sender = sender
        self._queues: dict[str, None] = {}
        self.due_at = FOREVER

    def on_marked(self, table: QueueTable, new: Mapping[str, Iterable[int]], now: float) -> None:
        """`new` has the ids of the messages, by queue."""
        for name, ids in new.items():
            if (queue := table.queues.get(name)) is not None and queue.store.marked:
                self._send(queue, ids)
                self._queues[name] = None
                self.due_at = min(self.due_at, now + REPEAT_S)

    def repeat(self, table: QueueTable, names: Iterable[str] | None, now: float) -> None:
        """Send all marks of these queues, or else of those that had any."""
        queues = filter(None, map(table.queues.get, names or self._queues))
        marked = {queue.name: queue.store.marked for queue in queues}
        self._queues, self.due_at = {}, FOREVER
        self.on_marked(table, marked, now)

    def _send(self, queue: Queue, ids: Iterable[int]) -> None:
        store = queue.store
        by_holder: dict[tuple[int, int], list[tuple[int, bool]]] = {}
        for message in filter(store.marked.__contains__, ids):
            record = store.leased[message]
            marks = by_holder.setdefault((record.client, record.consumer), [])
            marks.append((record.token, store.marked[message]))
        for (client, consumer), marks in by_holder.items():
            for start in range(0, len(marks), STEP):
                self._sender.send_marks(queue, client, consumer, marks[start : start + STEP])
