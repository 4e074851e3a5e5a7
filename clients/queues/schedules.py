"""Validates a queue's schedules, and describes them."""

from __future__ import annotations

from datetime import UTC, tzinfo
from typing import Any, NamedTuple
from zoneinfo import ZoneInfo

from msgspec.structs import replace

from ...protocols.queue.bounds import EVERY_MIN_US, SCHEDULE_BODY_BYTES_MAX
from ...protocols.queue.messages import Row, ScheduleRow
from ..arguments import Duration, check_name, check_seconds
from ..codecs import Loads
from ..errors import TooLarge
from .views import decoded


class Schedule(NamedTuple):
    """A message that the cluster puts again and again. `next_at` is the next run's Unix time.

    ```python
    for schedule in queue.schedules():
        print(schedule.name, schedule.cron or schedule.every, schedule.next_at)
    ```
    """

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
