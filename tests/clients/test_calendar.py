"""The times of cron expressions, above all when the clocks change."""

from datetime import datetime
from zoneinfo import ZoneInfo

import pytest

from coterie.clients.queues.calendar import next_match

BERLIN = "Europe/Berlin"


def runs(cron, start, count):
    at_us, found = int(datetime.fromisoformat(start).timestamp()) * 1_000_000, []
    for _ in range(count):
        at_us = next_match(cron, BERLIN, at_us)
        found.append(f"{datetime.fromtimestamp(at_us / 1e6, ZoneInfo(BERLIN)):%d %H:%M%z}")
    return found


@pytest.mark.parametrize("cron", ["30 2 * * *", "0 30 2 * * *"])
def test_a_nightly_job_runs_once_on_the_days_on_which_the_clocks_change(cron):
    spring, autumn = "2027-03-27T12:00+01:00", "2027-10-30T12:00+02:00"
    assert runs(cron, spring, 2) == ["28 03:00+0200", "29 02:30+0200"]
    assert runs(cron, autumn, 2) == ["31 02:30+0200", "01 02:30+0100"]


def test_a_schedule_that_starts_in_the_repeated_hour_does_not_run_in_the_past():
    assert runs("30 2 * * *", "2027-10-31T02:10+01:00", 1) == ["01 02:30+0100"]


def test_an_hourly_job_follows_the_elapsed_time():
    autumn = ["31 02:00+0200", "31 02:00+0100", "31 03:00+0100"]
    assert runs("0 * * * *", "2027-10-31T01:30+02:00", 3) == autumn
    assert runs("0 * * * *", "2027-03-28T00:30+01:00", 2) == ["28 01:00+0100", "28 03:00+0200"]


@pytest.mark.parametrize(
    ("cron", "timezone", "cause"),
    [
        ("nightly", "UTC", "no cron expression"),
        ("61 * * * *", "UTC", "Bad minute"),
        ("0 0 30 2 *", "UTC", "Bad day-of-month"),
        ("0 0 * * *", "Berlin", "no time zone"),
        ("0 0 * * *", "Europe", "no time zone"),
        ("0 0 * * *", "../etc/passwd", "no time zone"),
        ("0 0 * * *", "é" * 255, "no time zone"),
        ("0 0 * * *", "__init__/x", "no time zone"),
        ("0 0 * * *", "", "no time zone"),
    ],
)
def test_an_error_names_its_cause(cron, timezone, cause):
    with pytest.raises(ValueError, match=cause):
        next_match(cron, timezone, 0)
