"""Finds the times of a cron expression. Clients check a schedule with it, and leaders run it.

cronsim follows Debian's cron when the clocks change: a job at a fixed time runs once on each day,
and a job with `*` as its minute or hour follows the elapsed time.
"""

from __future__ import annotations

from datetime import datetime
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

from cronsim import CronSim, CronSimError


def next_match(cron: str, timezone: str, after_us: int) -> int:
    """Return the first matching Unix time after `after_us`, in microseconds. Raises ValueError."""
    try:
        zone = ZoneInfo(timezone)
    except (ZoneInfoNotFoundError, ValueError, OSError, TypeError):  # Names become paths.
        raise ValueError(
            f"{timezone!r:.100} is no time zone; use a name such as 'Europe/Berlin' or 'UTC'"
        ) from None
    if cron.count(" ") == 5:  # Debian's rules for a change of the clocks need five fields.
        cron = cron.removeprefix("0 ")
    after_s = after_us // 1_000_000
    try:
        for match in CronSim(cron, datetime.fromtimestamp(after_s, zone)):
            if match.timestamp() > after_s:  # In a repeated hour, it may be in the first pass.
                return int(match.timestamp()) * 1_000_000
    except CronSimError as error:
        raise ValueError(
            f"{cron!r:.100} is no cron expression ({error}); give the minute, hour, day, month and "
            "weekday, as in '30 2 * * *'"
        ) from None
    raise ValueError(f"no date matches the cron expression {cron!r:.100}; correct its day or month")
