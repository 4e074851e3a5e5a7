"""The times of cron expressions, above all when the clocks change."""

import zoneinfo
from datetime import datetime
from importlib.resources import files
from zoneinfo import ZoneInfo

import pytest

from coterie.clients.queues import cron_text, time_zones
from coterie.clients.queues.calendar import next_match

BERLIN = "Europe/Berlin"


def runs(cron, start, count):
    at_us, found = int(datetime.fromisoformat(start).timestamp()) * 1_000_000, []
    for _ in range(count):
        at_us = next_match(cron, BERLIN, at_us)
        found.append(f"{datetime.fromtimestamp(at_us / 1e6, ZoneInfo(BERLIN)):%d %H:%M%z}")
    return found


@pytest.mark.parametrize("cron", ["30 2 * * *", "0 30 2 * * *", "00 30 2 * * *", "15 30 2 * * *"])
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
        cron_text.read(cron, timezone)


def test_each_second_of_a_matching_minute_runs():
    times_us = [0]
    for _ in range(4):
        times_us.append(next_match("10,50 1-2 * * * *", "UTC", times_us[-1]))
    assert [one // 1_000_000 for one in times_us[1:]] == [70, 110, 130, 170]


@pytest.mark.parametrize(
    ("typed", "cron", "zone"),
    [
        ("30\t2\xa0* * mon-fri", "30 2 * * mon-fri", "UTC"),
        ("@Daily", "0 0 * * *", "UTC"),
        ("TZ=asia/tokyo @hourly", "0 * * * *", "Asia/Tokyo"),
        ("CRON_TZ=Asia/Tokyo 0 9 * * *", "0 9 * * *", "Asia/Tokyo"),
        ("0 5 * * * America/Chicago", "0 5 * * *", "America/Chicago"),
        ("0 0 12 * * ?", "0 0 12 * * *", "UTC"),
        ("0 0 12 ? * FRI#2 *", "0 0 12 * * FRI#2", "UTC"),
        ("0 8 * * MON-SUN", "0 8 * * MON-7", "UTC"),
        ("0 8 * * 6-0", "0 8 * * 6-7", "UTC"),
        ("0 8 * January monday", "0 8 * Jan mon", "UTC"),
        ("0 22-6 * NOV-FEB FRI-MON", "0 22-23,0-6 * 11-12,1-2 5-6,0-1", "UTC"),
        ("*/60 */24 L * 5L", "*/60 */24 L * 5L", "UTC"),
    ],
)
def test_the_usual_spellings_are_read(typed, cron, zone):
    assert cron_text.read(typed, None) == (cron, zone)


@pytest.mark.parametrize(
    ("typed", "cause"),
    [
        ("*/90 * * * *", "the step 90 exceeds"),
        ("0 22-6/2 * * *", "wraps around"),
        ("0 0 12 ? * 2", "name the weekday"),
        ("0 0 12 ? * 6#3", "name the weekday"),
        ("0 12 * * ? *", "Bad month"),
        ("0 0 12 * * ? 2030", "7 fields"),
        ("0 3 * * * backup.sh", "'backup.sh' is neither"),
        ("0 3 * * * Europe/Berln", "'Europe/Berln' is neither"),
        ("@reboot", "the macros are"),
        ("CRON_TZ=Asia/Tokyo 0 9 * * *", "but the timezone is Europe/Berlin"),
        (",".join(["1"] * 125) + " * * * *", "the limit is 255"),
        ("", "0 fields"),
    ],
)
def test_an_error_quotes_what_was_typed(typed, cause):
    with pytest.raises(ValueError, match=cause) as refusal:
        cron_text.read(typed, BERLIN)
    assert repr(typed) in str(refusal.value)


def test_a_zone_is_read_in_any_letter_case():
    assert cron_text.read("@daily", " europe/berlin ")[1] == BERLIN
    with pytest.raises(ValueError, match="no time zone"):
        cron_text.read("@daily", "localtime")


@pytest.mark.parametrize(("version", "hours"), [("2020a", 1), ("", 1), ("2999a", 9)])
def test_the_newer_zone_data_counts(tmp_path, monkeypatch, version, hours):
    (tmp_path / "Europe").mkdir()
    (tmp_path / BERLIN).write_bytes((files("tzdata.zoneinfo") / "Asia/Tokyo").read_bytes())
    (tmp_path / "tzdata.zi").write_text(f"# version {version}\n")
    monkeypatch.setattr(zoneinfo, "TZPATH", (str(tmp_path),))
    monkeypatch.setattr(time_zones, "_period", lambda: version)
    assert datetime(2027, 1, 1, tzinfo=time_zones.zone(BERLIN)).utcoffset().seconds == hours * 3_600
    assert (time_zones.version() == version) == (hours == 9)
