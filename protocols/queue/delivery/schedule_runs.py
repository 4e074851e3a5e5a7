"""Proposes the runs of a partition's schedules, by the wall clock of most of its voters.

A run names the time that it serves, and the table applies it only once. So a failover neither skips
a run nor doubles one.

A run waits until the one before it has been leased. If the cluster or the workers were away for
less than `CATCH_UP_US`, every missed run then follows. After a longer absence, one run stands for
them all, unless its ttl would end before the next.

All clocks may have been wrong together, as on a single node. Once they are set back by more than
`SET_BACK_US`, the schedules follow. After a smaller step they wait, so that no run is repeated.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import TypeAlias

from ...plugin import FOREVER, GroupId, Internal, Port
from ..messages import Expire, RunSchedule, ScheduleRow
from ..state.queue import Queue
from ..state.table import QueueTable
from .timers import Timers

CATCH_UP_US = 60_000_000
SET_BACK_US = 3_600_000_000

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
        self._latest_us = 0
        """The latest wall time that was seen since `start`."""

    def start(self, table: QueueTable) -> None:
        """Have each schedule checked once, because it may follow clocks that were ahead."""
        self._latest_us = 0
        for queue in table.queues.values():
            for name in queue.schedule_names:
                self._timers.set((queue.name, name), 0)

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
        wall_us, latest_us = self._port.wall_times_us(self._group)
        self._latest_us = max(self._latest_us, latest_us)
        wanted = now + max(0, first_us - wall_us) / 1e6
        return now if self._is_set_back(latest_us) else min(wanted, now + SLEEP_MAX_S)

    def _is_set_back(self, latest_us: int) -> bool:
        return latest_us < self._latest_us - SET_BACK_US

    def to_propose(self, table: QueueTable) -> list[Internal]:
        """Return the runs that are due. Their timers stay, in case the proposal fails."""
        if self._timers.first_us is None:
            return []
        wall_us, latest_us = self._port.wall_times_us(self._group)
        if self._is_set_back(latest_us):
            self.start(table)
        if not self._port.real_time_known(self._group):
            # Any proposal makes the voters compare their clocks.
            return [Expire(())] if self._timers.first_us <= wall_us else []
        runs: list[RunSchedule | None] = []
        for key in self._timers.take_due(wall_us, RUNS_MAX):
            if (schedule := table.schedule(*key)) is None:
                continue
            # The leader that accepted it may have had other time zone data.
            with suppress(ValueError):
                self._timers.set(key, wall_us + RETRY_MAX_US)
                queue = table.queues[key[0]]
                if schedule.next_us <= wall_us:
                    runs.append(self._run(queue, schedule, wall_us))
                elif self._is_too_far_ahead(schedule, latest_us):
                    runs.append(self._move(queue, schedule, latest_us, puts=False))
                else:
                    self._timers.set(key, schedule.next_us)
        return [run for run in runs if run is not None]

    def _is_too_far_ahead(self, schedule: ScheduleRow, wall_us: int) -> bool:
        after_us, next_us = wall_us + SET_BACK_US, schedule.next_us
        return after_us < next_us and time_after(schedule, after_us, self._calendar) < next_us

    def _run(self, queue: Queue, schedule: ScheduleRow, wall_us: int) -> RunSchedule | None:
        """Serve a schedule that is due. Return None if it has to wait."""
        last = queue.store.waiting.get(schedule.last_id)
        if last is None or last.deliveries:
            if not self._has_room(queue, schedule):
                return None
            catches_up = wall_us - schedule.next_us <= CATCH_UP_US
            after_us = schedule.next_us if catches_up else wall_us
            return self._move(queue, schedule, after_us, puts=True)
        waited_us = self._port.real_time_us(self._group) - last.at_us
        if waited_us >= CATCH_UP_US:
            skip = self._move(queue, schedule, wall_us, puts=False)
            if not 0 < last.row.ttl_us <= waited_us + skip.next_us - wall_us:
                return skip
        retry_us = min(RETRY_MAX_US, max(RETRY_MIN_US, waited_us // 4))
        self._timers.set((queue.name, schedule.name), wall_us + retry_us)
        return None

    def _move(self, queue: Queue, schedule: ScheduleRow, after_us: int, puts: bool) -> RunSchedule:
        next_us = time_after(schedule, after_us, self._calendar)
        name, revision = schedule.name, schedule.revision
        return RunSchedule(queue.name, name, revision, schedule.next_us, next_us, puts)
