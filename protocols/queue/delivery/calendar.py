"""Computes the times of a schedule. The node supplies the `Calendar`, which reads files."""

from __future__ import annotations

from typing import NoReturn, Protocol

from ... import features
from ...plugin import Moment
from ..messages import ScheduleRow


class Calendar(Protocol):
    """See `clients/queues/calendar.py`. All but `version` raise ValueError for an unknown zone."""

    def next_match(self, cron: str, timezone: str, after_us: int) -> int: ...
    def local_time(self, cron: str, timezone: str, at_us: int) -> int: ...
    def time_of(self, timezone: str, local_s: int) -> int: ...
    def version(self) -> str: ...


class NoCalendar:
    """Allows only intervals."""

    def _refuse(self, *arguments: object, **named: object) -> NoReturn:
        raise ValueError("this node has no calendar")

    next_match = local_time = time_of = _refuse

    def version(self) -> str:
        return ""


def time_after(schedule: ScheduleRow, after_us: int, calendar: Calendar) -> int:
    """Return a schedule's first time that is later than `after_us`. Raises ValueError."""
    if not schedule.every_us:
        return calendar.next_match(schedule.cron, schedule.timezone, after_us)
    return after_us + schedule.every_us - (after_us - schedule.next_us) % schedule.every_us


def local_time(schedule: ScheduleRow, at_us: int, calendar: Calendar, moment: Moment) -> int:
    """Return the local time to store for a run, or 0 for none. Raises ValueError."""
    if schedule.every_us or not moment.supports(features.SCHEDULE_PLANS):
        return 0
    return calendar.local_time(schedule.cron, schedule.timezone, at_us)
