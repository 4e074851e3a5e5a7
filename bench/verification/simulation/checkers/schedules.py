"""Checks that a schedule's runs come once each, never early, and without gaps.

A gap is allowed only after a run that came `CATCH_UP_US` late. Times are simulated seconds.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import pairwise
from typing import NamedTuple

from .....protocols.queue.delivery.schedule_runs import CATCH_UP_US
from ..scheduler import Scheduler
from ..violation import Violation

CATCH_UP_S = CATCH_UP_US / 1e6

CLOCK_ERROR_S = 1.1
"""A leader follows its own wall clock while that is within a second of the others."""


class _Run(NamedTuple):
    message: str
    received_s: float


class ScheduleChecker:
    """The runs of one schedule, by the time that each serves."""

    def __init__(
        self, scheduler: Scheduler, name: str, period_s: float, reach: Callable[[str], None]
    ) -> None:
        self.is_declared = False
        self.is_closed = False
        """Once the schedule may be deleted, a late declaration could start it anew."""
        self._scheduler = scheduler
        self._name = name
        self._period_s = period_s
        self._reach = reach
        self._runs: dict[float, _Run] = {}

    def on_run(self, message: str, due_s: float) -> None:
        now, due_s = self._scheduler.now, round(due_s, 4)
        if self.is_closed:
            return
        if due_s > now + CLOCK_ERROR_S:
            raise Violation(f"{self._name}: the run of {due_s} came at {now:.3f}")
        if self._runs.setdefault(due_s, _Run(message, now)).message != message:
            raise Violation(f"{self._name}: the run of {due_s} was put twice")
        self._reach("scheduled_run")
        for start_s, end_s in self._scheduler.sleeps:
            first_s, last_s = start_s + CLOCK_ERROR_S, end_s - CATCH_UP_S - CLOCK_ERROR_S
            if len(missed := [one for one in self._runs if first_s < one < last_s]) > 1:
                raise Violation(f"{self._name}: the runs of {missed} followed one long outage")

    def missing(self, until_s: float | None) -> str:
        """Describe a run that has yet to come, or return "". One must be due after `until_s`."""
        if until_s is not None and self.is_declared and max(self._runs, default=0) < until_s:
            return f"{self._name} has had no run since {until_s:.1f}"
        for (due_s, run), (next_s, _) in pairwise(sorted(self._runs.items())):
            periods = (next_s - due_s) / self._period_s
            if abs(periods - round(periods)) > 0.01:
                raise Violation(f"{self._name}: the run of {next_s} follows that of {due_s}")
            if round(periods) > 1:
                if run.received_s < due_s + CATCH_UP_S - CLOCK_ERROR_S:
                    return f"{self._name} lacks the runs between {due_s} and {next_s}"
                self._reach("runs_merged")
        return ""
