"""Finds the times of a clean cron expression. Clients check a schedule with it, and leaders run it.

cronsim follows Debian's cron when the clocks change: a job at a *fixed time* runs once on each day,
and a job with `*` as its minute or hour follows the elapsed time. This module is a `Calendar`.
"""

from __future__ import annotations

from collections.abc import Iterator
from datetime import UTC, datetime

from cronsim import CronSim, CronSimError

from .time_zones import version, zone

__all__ = ["local_time", "next_match", "time_of", "version"]

FIELDS = 5
"""Without the seconds."""


def next_match(cron: str, timezone: str, after_us: int) -> int:
    """Return the first matching Unix time after `after_us`, in microseconds. Raises ValueError."""
    after_s = after_us // 1_000_000
    try:
        for match_s in _matches(cron.split(), timezone, after_s):
            if match_s > after_s:  # In a repeated hour, it may be in the first pass.
                return match_s * 1_000_000
    except CronSimError as error:
        raise ValueError(str(error)) from None
    raise ValueError("no date matches it")


def _matches(fields: list[str], timezone: str, after_s: int) -> Iterator[int]:
    """Yield the times from the minute of `after_s` on.

    cronsim has Debian's rules only for five fields. So it finds the minutes, and the seconds are
    added to each.
    """
    seconds = sorted(CronSim(" ".join(fields), datetime.fromtimestamp(0, UTC)).seconds)
    start = datetime.fromtimestamp(after_s - 60, zone(timezone))
    for minute in CronSim(" ".join(fields[-FIELDS:]), start):
        yield from (int(minute.timestamp()) + second for second in seconds)


def local_time(cron: str, timezone: str, at_us: int) -> int:
    """Return what the zone's clocks show at a run, in seconds since they showed 1970.

    It is 0 unless the job has a fixed time. Raises ValueError.
    """
    minute, hour, *_ = cron.split()[-FIELDS:]
    if minute.startswith("*") or hour.startswith("*"):
        return 0
    shown = datetime.fromtimestamp(at_us // 1_000_000, zone(timezone))
    return int(shown.replace(tzinfo=UTC).timestamp())


def time_of(timezone: str, local_s: int) -> int:
    """Return the Unix time of a `local_time`, in microseconds. Raises ValueError."""
    shown = datetime.fromtimestamp(local_s, UTC).replace(tzinfo=zone(timezone))
    return int(shown.timestamp()) * 1_000_000
