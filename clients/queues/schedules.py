"""Validates a queue's schedules, and describes them."""

from __future__ import annotations

from datetime import UTC, tzinfo
from typing import Any, NamedTuple
from zoneinfo import ZoneInfo

from msgspec.structs import replace

from ...protocols.queue.bounds import EVERY_MIN_US, SCHEDULE_BODY_BYTES_MAX
from ...protocols.queue.messages import Row, RunRow, ScheduleList, ScheduleRow
from ..arguments import Duration, check_name, check_seconds
from ..codecs import Loads
from ..errors import TooLarge
from .views import decoded


class LastRun(NamedTuple):
    """See `Schedule`."""

    id: str
    at: float
    outcome: str
    failure: str | None


class _ScheduleFields(NamedTuple):
    name: str
    body: Any
    cron: str | None
    every: float | None
    timezone: str | None
    next_at: float
    ttl: float | None
    priority: int
    group: str | None
    headers: dict[str, str]


class Schedule(_ScheduleFields):
    """A message that the cluster puts again and again. `next_at` is the next run's Unix time.

    In the result of `schedules`, `last_run` has the `id` of the last run's message, the Unix time
    `at` for which it was scheduled, its `outcome` and the text of its `failure`. It is None before
    the first run. The outcome is "waiting", "running", "retrying", "succeeded" or "failed". It is
    "removed" if the run was cancelled or dropped, and "acknowledged" if its worker reports none.

    ```python
    for schedule in queue.schedules():
        print(schedule.name, schedule.cron or schedule.every, schedule.next_at)
    ```
    """

    # It is not part of the tuple, which programs may unpack.
    last_run: LastRun | None = None


def schedule_row(
    name: str, row: Row, cron: str | None, every: Duration | None, timezone: str | tzinfo | None
) -> ScheduleRow:
    """Build a schedule from the arguments of `Queue.schedule`."""
    check_name(name, "schedule")
    if len(row.body) > SCHEDULE_BODY_BYTES_MAX:
        raise TooLarge(
            f"the body has {len(row.body)} bytes; a schedule's limit is {SCHEDULE_BODY_BYTES_MAX}. "
            "Store it elsewhere and schedule a reference"
        )
    if (cron is None) == (every is None):
        raise TypeError("a schedule takes either cron= or every=")
    row = replace(row, wall_us=0)
    if every is not None:
        if timezone is not None:
            raise ValueError("an interval has no time zone; remove it, or use cron=")
        if (every_us := round(check_seconds("every", every) * 1e6)) < EVERY_MIN_US:
            raise ValueError(f"every must be at least {EVERY_MIN_US / 1e6} seconds")
        return ScheduleRow(name, row, every_us=every_us)
    if not isinstance(cron, str):
        raise TypeError(f"cron must be a string such as '30 2 * * *', not {cron!r:.100}")
    from . import cron_text  # It would slow the start of every client.

    return ScheduleRow(name, row, *cron_text.read(cron, zone_name(timezone)))


def zone_name(timezone: str | tzinfo | None) -> str | None:
    if timezone is UTC:
        return "UTC"
    name = timezone.key if isinstance(timezone, ZoneInfo) else timezone
    if not (isinstance(name, str) or timezone is None):
        raise TypeError(f"timezone must be a name or a ZoneInfo, not {timezone!r:.100}")
    return name if isinstance(name, str) else None


def describe_schedules(page: ScheduleList, loads: Loads | None) -> list[Schedule]:
    schedules = [describe_schedule(one, loads) for one in page.schedules]
    for schedule, run in zip(schedules, page.last_runs, strict=False):  # A 0.9 leader sends none.
        schedule.last_run = None if run is None else _last_run(run)
    return schedules


def _last_run(run: RunRow) -> LastRun:
    return LastRun(str(run.id), run.due_us / 1e6, run.outcome, run.failure or None)


def describe_schedule(stored: ScheduleRow, loads: Loads | None) -> Schedule:
    row = stored.row
    return Schedule(
        name=stored.name,
        body=decoded(row.body, loads),
        cron=stored.cron or None,
        every=stored.every_us / 1e6 or None,
        timezone=stored.timezone or None,
        next_at=stored.next_us / 1e6,
        ttl=row.ttl_us / 1e6 or None,
        priority=row.priority,
        group=row.group or None,
        headers=dict(row.headers),
    )
