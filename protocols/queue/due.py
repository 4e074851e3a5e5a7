"""Finds what a partition's leader must propose because its time has come.

The table checks again when the entry is applied.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import islice
from typing import Any

from ..plugin import FOREVER, ClientId, Internal, Port
from .delivery.dispatcher import Dispatcher
from .delivery.schedule_runs import ScheduleRuns
from .messages import Expire
from .state.queue import Queue
from .state.table import QueueTable

RECALLS_MAX = 16
"""Recalls proposed in one entry."""


class DueWork:
    """Serves one partition for one term. `delay_ration` is as for `QueueTable.passed`."""

    def __init__(
        self,
        port: Port,
        dispatcher: Dispatcher,
        schedule_runs: ScheduleRuns,
        delay_ration: Callable[[Queue], int | None],
        worker_name: Callable[[ClientId], str],
    ) -> None:
        self._port = port
        self._dispatcher = dispatcher
        self._group = dispatcher.group
        self.schedule_runs = schedule_runs
        self._delay_ration = delay_ration
        self._worker_name = worker_name

    def deadline(self, table: QueueTable, now: float) -> float:
        dispatcher = self._dispatcher
        recall_at = next(iter(dispatcher.registry.recalls.values()), FOREVER)
        wanted = min(recall_at, dispatcher.starts.due_at, self.schedule_runs.deadline(now))
        if table.queues and (left_us := self._left_us(table)) is not None:
            # Log time can lag the clock; an early wake-up just reschedules.
            return min(wanted, now + max(0, left_us) / 1e6)
        return wanted

    def has_expiries(self, table: QueueTable) -> bool:
        return (left_us := self._left_us(table)) is not None and left_us <= 0

    def _left_us(self, table: QueueTable) -> int | None:
        next_us = table.next_deadline_us(self._port.moment(self._group).outage_us)
        return None if next_us is None else next_us - self._port.log_time_us(self._group)

    def to_propose(self, table: QueueTable, now: float, expiries_max: int) -> list[Any]:
        """Return the starts, runs of schedules, expiries and recalls."""
        port, dispatcher = self._port, self._dispatcher
        due: list[Internal] = self.schedule_runs.to_propose(table)
        if expiries_max:
            time_us, outage_us = port.log_time_us(self._group), port.moment(self._group).outage_us
            if rows := table.passed(time_us, expiries_max, outage_us, self._delay_ration):
                dispatcher.sender.release_unsent(rows)
                due.append(self._named_expiry(table, rows))
        for key, at in list(islice(dispatcher.registry.recalls.items(), RECALLS_MAX)):
            if at > now:
                break
            if (recall := dispatcher.recall(key)) is not None:
                due.append(recall)  # its key stays due, in case the proposal fails
        if due or now >= dispatcher.starts.due_at:  # first, or a running message would be requeued
            return [*dispatcher.starts.to_propose(table, now), *due]
        return due

    def _named_expiry(self, table: QueueTable, rows: tuple[tuple[str, int, int], ...]) -> Expire:
        workers = []
        for name, message, _ in rows:
            record = table.queues[name].store.leased.get(message)
            if record is not None and (worker := self._worker_name(record.client)):
                workers.append((message, worker))
        return Expire(rows, tuple(workers))
