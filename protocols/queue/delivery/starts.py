"""Prefetched messages whose handlers have started, by a `Started` that is not in the log.

A worker's own BEGIN follows within milliseconds and shares an entry with many others. The leader
proposes one in its place only if it does not, because the worker has died or is frozen.
"""

from __future__ import annotations

from itertools import islice

from ...plugin import FOREVER, ClientId
from ..messages import BEGIN, Settle, Settlement, Started
from ..state.records import STEP
from ..state.table import QueueTable

BEGIN_AFTER_S = 0.05
"""The longest wait for a worker's own BEGIN."""


class UnloggedStarts:
    """Serves one partition for one term. It has at most one entry for each lease."""

    def __init__(self) -> None:
        self._starts: dict[int, Started] = {}
        """By token."""
        self.due_at = FOREVER

    def add(self, table: QueueTable, client: ClientId, starts: list[Started], now: float) -> None:
        for start in starts:
            if _holder_if_prefetched(table, start) == client:
                self._starts[start.token] = start
        if self._starts:
            self.due_at = min(self.due_at, now + BEGIN_AFTER_S)

    def to_propose(self, table: QueueTable, now: float) -> list[Settle]:
        """Return the BEGINs that the table lacks. They are kept, in case the proposal fails."""
        self._starts = {
            token: start
            for token, start in self._starts.items()
            if _holder_if_prefetched(table, start) is not None
        }
        self.due_at = now + BEGIN_AFTER_S if self._starts else FOREVER
        rows: dict[str, list[Settlement]] = {}
        for start in islice(self._starts.values(), STEP):
            rows.setdefault(start.queue, []).append(Settlement(start.id, start.token, BEGIN))
        return [Settle(queue, tuple(begins)) for queue, begins in rows.items()]


def _holder_if_prefetched(table: QueueTable, start: Started) -> ClientId | None:
    queue = table.queues.get(start.queue)
    record = queue.store.leased.get(start.id) if queue is not None else None
    if record is None or record.token != start.token or record.begun:
        return None
    return record.client
