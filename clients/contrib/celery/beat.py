# mypy: disable-error-code="import-untyped"
"""A beat scheduler that runs on several hosts, of which the elected one sends tasks.

Each entry's last run is stored as [time by the sender's clock, count]. The cluster also measures
the record's age (clock.py). If the two disagree with this host's clock, the age is believed.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Mapping
from datetime import UTC, datetime, timedelta
from typing import Any

from celery import schedules
from celery.utils.time import maybe_make_aware

from .clock import LIFETIME_S, TOLERANCE_S, age
from .cluster import stored_name
from .election import RETRY_S, Candidate, Elected

__all__ = ["Elected", "Scheduler"]

logger = logging.getLogger("coterie.celery")


class Scheduler(Candidate):
    """Runs `beat_schedule`, and keeps each entry's last run in the cluster for the next leader.

    ```python
    app.conf.beat_scheduler = "coterie.clients.contrib.celery.beat:Scheduler"
    app.conf.beat_schedule = {"report": {"task": "tasks.report", "schedule": 3600}}
    ```
    """

    def __init__(self, app: Any, *args: Any, **options: Any) -> None:
        self._clock_offset = float(app.now().timestamp()) - time.monotonic()
        """The wall clock minus the monotonic clock, when the last runs were set."""
        super().__init__(app, *args, **options)
        self._runs = self._site.cache("beat", codec="json")
        self._unprefixed_runs = self._site.unprefixed.cache("beat", codec="json")

    def is_due(self, entry: Any) -> Any:
        due = super().is_due(entry)
        return (False, RETRY_S) if self._clock_has_stepped() else due

    def apply_entry(self, entry: Any, producer: Any = None) -> None:
        """Send a run, and then record it. The record before it names the run."""
        if (key := _key(entry.name)) not in self._runs:  # It was added after the election.
            self._last_run(entry.name, entry)
        previous, version, _ = self._runs.get_with_meta(key)
        self._send(entry, producer, f"{key} {previous} {version}")
        entry = self.schedule[entry.name]
        record = entry.last_run_at.isoformat(), entry.total_run_count
        # A leader that was paused must not overwrite the record of its successor.
        if self._runs.cas(key, record, version, LIFETIME_S) is None:
            self._loaded = False

    def _is_outdated(self) -> bool:
        return not self._loaded or self._clock_has_stepped()

    def _read_clock_offset(self) -> float:
        return float(self.app.now().timestamp()) - time.monotonic()

    def _clock_has_stepped(self) -> bool:
        return abs(self._read_clock_offset() - self._clock_offset) > TOLERANCE_S

    def _load(self) -> None:
        offset = self._read_clock_offset()
        if abs(step_s := offset - self._clock_offset) > TOLERANCE_S:
            for entry in self.schedule.values():
                entry.last_run_at += timedelta(seconds=step_s)
        self._clock_offset = offset
        for name, entry in self.schedule.items():
            at, entry.total_run_count = self._last_run(name, entry)
            entry.last_run_at = at.astimezone(self.app.timezone)
        self._heap = None

    def _last_run(self, name: Any, entry: Any) -> tuple[datetime, int]:
        """Return an entry's last run by this host's clock, and its count of runs."""
        key, given = _key(name), self.app.conf.beat_schedule.get(name)
        configured = given.get("last_run_at") if isinstance(given, Mapping) else None
        if not configured and not entry.total_run_count and _utc(entry.last_run_at) > _now(entry):
            configured = entry.last_run_at  # given to `add`
        if (record := self._runs.get(key)) is None:
            first = configured or entry.last_run_at
            # The record may be stored without `global_keyprefix`.
            earlier = self._unprefixed_runs.get(key)
            self._runs.add(key, earlier or (first.isoformat(), entry.total_run_count))
            record = self._runs[key]
        recorded, count = _utc(datetime.fromisoformat(record[0])), record[1]
        if configured and recorded == _utc(configured):  # a start date, not a clock's reading
            return recorded, count
        elapsed, now = age(self._runs, key), _now(entry)
        if elapsed is None:  # The record has no TTL yet.
            elapsed = min(max(0.0, (now - recorded).total_seconds()), LIFETIME_S / 2)
            self._runs.touch(key, LIFETIME_S - elapsed)
        measured = now - timedelta(seconds=max(0.0, elapsed))
        if abs((recorded - measured).total_seconds()) <= TOLERANCE_S:
            return recorded, count
        logger.warning(
            "beat: %r last ran at %s by this clock, but at %s by the clock that recorded it. "
            "Synchronize the clocks of all beat hosts.",
            name,
            measured,
            recorded,
        )
        if count and _ran_early(entry, measured, recorded):
            return recorded, count
        return measured, count


def _key(name: Any) -> str:
    return stored_name(name if isinstance(name, str) else f"<{name!r}>")


def _utc(at: datetime) -> datetime:
    aware: datetime = maybe_make_aware(at)
    return aware.astimezone(UTC)


def _now(entry: Any) -> datetime:
    return _utc(entry.default_now())


def _ran_early(entry: Any, measured: datetime, recorded: datetime) -> bool:
    """Whether the recorded run was the one that a calendar has next, and must not be repeated.

    If the calendar has more runs before `recorded`, waiting for that time would drop them.
    """
    schedule, zone = entry.schedule, entry.app.timezone
    if recorded < measured or (isinstance(schedule, schedules.schedule) and not schedule.relative):
        return False

    def run_after(at: datetime) -> datetime:
        remaining: timedelta = schedule.remaining_estimate(at.astimezone(zone))
        return _now(entry) + remaining

    try:
        return recorded < run_after(run_after(measured))
    except NotImplementedError:  # a custom schedule needs only `is_due`
        return False
