"""Proposes the runs of a partition's schedules, by the leader's wall clock.

A run names the time that it serves, and the table applies it only once. So a failover neither skips
a run nor doubles one.

A run waits until the one before it has been leased. If the cluster or the workers were away for
less than `CATCH_UP_US`, every missed run then follows. After a longer absence, one run stands for
them all.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import TypeAlias

from ...plugin import FOREVER, GroupId, Port
from ..messages import RunSchedule, ScheduleRow
from ..state.queue import Queue
from ..state.table import QueueTable
from .timers import Timers

CATCH_UP_US = 60_000_000

RETRY_MIN_US, RETRY_MAX_US = 10_000, 1_000_000
"""Bounds on the wait until a run that could not be put is tried again."""

SLEEP_MAX_S = 60.0
"""The wall clock may be set, so it is read at least this often."""

RUNS_MAX = 64
"""In one entry."""

Calendar: TypeAlias = Callable[[str, str, int], int]
"""Gets a cron expression, a time zone and a wall time, and returns the next later match.
Raises ValueError."""


def no_calendar(cron: str, timezone: str, after_us: int) -> int:
    raise ValueError("this node has no calendar")


def time_after(schedule: ScheduleRow, after_us: int, calendar: Calendar) -> int:
    """A schedule's first time that is later than `after_us`. Raises ValueError."""
    if not schedule.every_us:
        return calendar(schedule.cron, schedule.timezone, after_us)
    return after_us + schedule.every_us - (after_us - schedule.next_us) % schedule.every_us


class ScheduleRuns:
    """Serves one partition for one term. `has_room` tells whether the nodes would admit a run."""

    def __init__(
        self,
        port: Port,
        group: GroupId,
        calendar: Calendar,
        has_room: Callable[[Queue, ScheduleRow], bool],
    ) -> None:
        self._port = port
        self._group = group
        self._calendar = calendar
        self._has_room = has_room
        self._timers: Timers[tuple[str, str]] = Timers()

    def start(self, table: QueueTable) -> None:
        queues = [queue for queue in table.queues.values() if queue.schedules is not None]
        self.on_changed(table, [(one.name, name) for one in queues for name in one.schedule_names])

    def on_changed(self, table: QueueTable, keys: Iterable[tuple[str, str]]) -> None:
        """Follow these schedules, each named by its queue and its own name."""
        for key in keys:
            if (schedule := table.schedule(*key)) is None:
                self._timers.cancel(key)
            else:
                self._timers.set(key, schedule.next_us)

    def deadline(self, now: float) -> float:
        if (first_us := self._timers.first_us) is None:
            return FOREVER
        return now + min(SLEEP_MAX_S, max(0, first_us - self._port.wall_us()) / 1e6)

    def to_propose(self, table: QueueTable) -> list[RunSchedule]:
        """Return the runs that are due. Their timers stay, in case the proposal fails."""
        if self._timers.first_us is None:
            return []
        runs, wall_us = [], self._port.wall_us()
        for key in self._timers.take_due(wall_us, RUNS_MAX):
            if (schedule := table.schedule(*key)) is None:
                continue
            queue = table.queues[key[0]]
            waited_us = self._wait_of_last_run(queue, schedule)
            retry_us = RETRY_MAX_US if waited_us is None else waited_us // 4
            self._timers.set(key, wall_us + min(RETRY_MAX_US, max(RETRY_MIN_US, retry_us)))
            if schedule.next_us <= wall_us and (run := self._run(queue, schedule, waited_us)):
                runs.append(run)
        return runs

    def _wait_of_last_run(self, queue: Queue, schedule: ScheduleRow) -> int | None:
        """How long it has waited for its first delivery, or None if it no longer does."""
        last = queue.store.waiting.get(schedule.last_id)
        if last is None or last.deliveries:
            return None
        return self._port.real_time_us(self._group) - last.at_us

    def _run(
        self, queue: Queue, schedule: ScheduleRow, waited_us: int | None
    ) -> RunSchedule | None:
        puts, wall_us = waited_us is None, self._port.wall_us()
        if (waited_us or 0) < CATCH_UP_US and not (puts and self._has_room(queue, schedule)):
            return None
        catches_up = puts and wall_us - schedule.next_us <= CATCH_UP_US
        after_us = schedule.next_us if catches_up else wall_us
        try:
            next_us = time_after(schedule, after_us, self._calendar)
        except ValueError:  # The leader that accepted it had other time zone data.
            return None
        name, revision = schedule.name, schedule.revision
        return RunSchedule(queue.name, name, revision, schedule.next_us, next_us, puts)
