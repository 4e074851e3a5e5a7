"""Proposes the runs of a partition's schedules, by the wall clock of most of its voters.

A run names the time that it serves, and the table applies it only once. So a failover neither skips
a run nor doubles one.

A run waits until the one before it has been leased. If the cluster or the workers were away for
less than `CATCH_UP_US`, every missed run then follows. After a longer absence, one run stands for
them all, unless its ttl would end before the next.

All clocks may have been wrong together, as on a single node. Once they are set back by more than
`SET_BACK_US`, the schedules follow. After a smaller step they wait, so that no run is repeated.

A job with a fixed time is planned by the local time. So a leader with other time zone data first
moves its next run to what that data makes of it, and the run is neither skipped nor doubled.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Protocol, cast

import msgspec

from ... import features
from ...plugin import FOREVER, GroupId, Internal, Port
from ..messages import Expire, RunSchedule, ScheduleRow
from ..state.queue import Queue
from ..state.table import QueueTable
from .calendar import Calendar, local_time, time_after
from .timers import Timers

CATCH_UP_US = 60_000_000
SET_BACK_US = 3_600_000_000

LAG_MAX_US = CATCH_UP_US
"""Runs go on while the log lacks up to this much of the leader's stalls. They are only late then.
An overloaded leader may always have one stall that is not yet applied."""

RETRY_MIN_US, RETRY_MAX_US = 10_000, 1_000_000
"""Bounds on the wait until a run that could not be put is tried again."""

SLEEP_MAX_S = 60.0
"""The wall clock may be set, so it is read at least this often."""

RUNS_MAX = 64
"""In one entry."""

_WAITING = ""
"""In a timer's key, it stands for all schedules of a queue that wait for their last run."""


class SchedulesPort(Port, Protocol):
    """What schedules need of their node."""

    def warn(self, event: str, reason: str) -> None: ...

    def marked_wall_times_us(self, group: GroupId, lag_max_us: int) -> tuple[int, int] | None:
        """As `wall_times_us`, but late by the outages that are not yet applied. None if those may
        exceed `lag_max_us`, as on a new leader."""
        ...


class _Waiting(msgspec.Struct):
    """The schedules of a queue that wait for their last run, and its `_progress` at that time."""

    progress: tuple[int, int]
    since_us: int
    names: dict[str, None] = {}


def _progress(queue: Queue) -> tuple[int, int]:
    """It changes when a message starts, or leaves the queue in another way."""
    return queue.delivered, queue.put_count - queue.store.length


class ScheduleRuns:
    """Serves one partition for one term. `has_room` tells whether the nodes would admit a run."""

    def __init__(
        self,
        port: Port,
        group: GroupId,
        calendar: Calendar,
        has_room: Callable[[Queue, ScheduleRow], bool],
    ) -> None:
        self._port = cast(SchedulesPort, port)
        self._group = group
        self._calendar = calendar
        self._has_room = has_room
        self._timers: Timers[tuple[str, str]] = Timers()
        self._latest_us = 0
        """The latest wall time that was seen since `start`."""
        self._zone_data = ""
        self._waiting: dict[str, _Waiting] = {}

    def start(self, table: QueueTable) -> None:
        """Have each schedule checked once, because it may follow other clocks or zone data."""
        self._latest_us, self._zone_data = 0, self._calendar.version()
        while self._waiting:
            self._timers.cancel((self._waiting.popitem()[0], _WAITING))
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
        return now if self._is_outdated(latest_us) else min(wanted, now + SLEEP_MAX_S)

    def _is_outdated(self, latest_us: int) -> bool:
        is_set_back = latest_us < self._latest_us - SET_BACK_US
        return is_set_back or self._zone_data != self._calendar.version()

    def to_propose(self, table: QueueTable) -> list[Internal]:
        """Return the runs that are due. Their timers stay, in case the proposal fails."""
        if self._timers.first_us is None:
            return []
        own_us, latest_us = self._port.wall_times_us(self._group)
        if self._is_outdated(latest_us):
            self.start(table)
        marked = self._port.marked_wall_times_us(self._group, LAG_MAX_US)
        runs = self._due_runs(table, *marked) if marked else []
        if runs or self._port.real_time_known(self._group):
            return runs
        # Any proposal makes the voters compare their clocks.
        first_us = self._timers.first_us
        return [Expire(())] if first_us is not None and first_us <= own_us else []

    def _due_runs(self, table: QueueTable, wall_us: int, latest_us: int) -> list[Internal]:
        runs: list[RunSchedule | None] = []
        for key in self._timers.take_due(wall_us, RUNS_MAX):
            if key[1] == _WAITING:
                self._review_waiting(table, key[0], wall_us)
            elif (schedule := table.schedule(*key)) is not None:
                self._timers.set(key, wall_us + RETRY_MAX_US)
                runs.append(self._serve(table.queues[key[0]], schedule, wall_us, latest_us))
        return [run for run in runs if run is not None]

    def _serve(
        self, queue: Queue, schedule: ScheduleRow, wall_us: int, latest_us: int
    ) -> RunSchedule | None:
        if schedule.name in queue.own_schedules().failures:
            return self._move(queue, schedule, _served_until(schedule, wall_us), puts=False)
        with suppress(ValueError):  # `_move` reports an unknown zone, and a due run is still put.
            if correction := self._correction(queue, schedule):
                return correction
            if self._is_too_far_ahead(schedule, latest_us):
                return self._move(queue, schedule, latest_us, puts=False)
        if schedule.next_us <= wall_us:
            return self._run(queue, schedule, wall_us)
        self._timers.set((queue.name, schedule.name), schedule.next_us)
        return None

    def _correction(self, queue: Queue, schedule: ScheduleRow) -> RunSchedule | None:
        """Move a run that was planned with other time zone data. Raises ValueError."""
        if not (local_s := queue.own_schedules().local_times.get(schedule.name)):
            return None
        next_us = self._calendar.time_of(schedule.timezone, local_s)
        if next_us == schedule.next_us:
            return None
        name, revision = schedule.name, schedule.revision
        return RunSchedule(queue.name, name, revision, schedule.next_us, next_us, False, local_s)

    def _is_too_far_ahead(self, schedule: ScheduleRow, wall_us: int) -> bool:
        after_us, next_us = wall_us + SET_BACK_US, schedule.next_us
        return after_us < next_us and time_after(schedule, after_us, self._calendar) < next_us

    def _run(self, queue: Queue, schedule: ScheduleRow, wall_us: int) -> RunSchedule | None:
        """Serve a schedule that is due. Return None if it has to wait."""
        last = queue.store.waiting.get(schedule.last_id)
        if last is None or last.deliveries:
            if not self._has_room(queue, schedule):
                return None
            return self._move(queue, schedule, _served_until(schedule, wall_us), puts=True)
        waited_us = self._port.real_time_us(self._group) - last.at_us
        if waited_us >= CATCH_UP_US:
            skip = self._move(queue, schedule, wall_us, puts=False)
            if skip is None or not 0 < last.row.ttl_us <= waited_us + skip.next_us - wall_us:
                return skip
        self._wait_for_last(queue, schedule.name, wall_us, waited_us)
        return None

    def _wait_for_last(self, queue: Queue, name: str, wall_us: int, waited_us: int) -> None:
        """One timer looks after all such schedules of a queue, whose workers may be away."""
        left_us = CATCH_UP_US - waited_us
        self._timers.set((queue.name, name), wall_us + (left_us if left_us > 0 else CATCH_UP_US))
        if queue.name not in self._waiting:
            self._waiting[queue.name] = _Waiting(_progress(queue), wall_us - waited_us)
            self._look_again(queue.name, wall_us)
        self._waiting[queue.name].names[name] = None

    def _look_again(self, queue: str, wall_us: int) -> None:
        waited_us = wall_us - self._waiting[queue].since_us
        retry_us = min(RETRY_MAX_US, max(RETRY_MIN_US, waited_us // 4))
        self._timers.set((queue, _WAITING), wall_us + retry_us)

    def _review_waiting(self, table: QueueTable, name: str, wall_us: int) -> None:
        queue, waiting = table.queues.get(name), self._waiting[name]
        is_unchanged = queue is not None and _progress(queue) == waiting.progress
        if is_unchanged and wall_us < waiting.since_us + CATCH_UP_US + RETRY_MAX_US:
            self._look_again(name, wall_us)
            return
        del self._waiting[name]
        self.on_changed(table, [(name, schedule) for schedule in waiting.names])

    def _move(
        self, queue: Queue, schedule: ScheduleRow, after_us: int, puts: bool
    ) -> RunSchedule | None:
        name, revision, due_us = schedule.name, schedule.revision, schedule.next_us
        moment = self._port.moment(self._group)
        try:
            next_us = time_after(schedule, after_us, self._calendar)
            local_s = local_time(schedule, next_us, self._calendar, moment)
        except ValueError as error:  # The leader that accepted it had other time zone data.
            failure = f"The schedule {name!r} finds no next run: {error}"
        else:
            return RunSchedule(queue.name, name, revision, due_us, next_us, puts, local_s)
        if name not in queue.own_schedules().failures:
            self._port.warn("schedule stopped", f"queue {queue.name!r}: {failure}")
            if moment.supports(features.SCHEDULE_PLANS):
                return RunSchedule(queue.name, name, revision, due_us, due_us + 1, puts, 0, failure)
        wall_us = self._port.wall_times_us(self._group)[0]
        self._timers.set((queue.name, name), wall_us + CATCH_UP_US)
        return None


def _served_until(schedule: ScheduleRow, wall_us: int) -> int:
    """After a short absence, the missed runs follow. After a long one, they do not."""
    return schedule.next_us if wall_us - schedule.next_us <= CATCH_UP_US else wall_us
