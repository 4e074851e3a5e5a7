"""Checks an alias's `OPTIONS`."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any

from .._shared.urls import parse_worker_url
from .._shared.workers.jobs import DELAY_MAX_S

NUMBERS = {"RESULT_TTL": 86_400, "RETRIES": 0, "RETRY_DELAY": 1, "TIME_LIMIT": 0}
"""With their defaults. Times are in seconds."""
LIMITS = ("GROUP_CONCURRENCY", "MAX_RATE")
"""Settings of the queues. Each is one value for all of them, or a dict by queue."""
NAMES = ("URL", *NUMBERS, *LIMITS, "SCHEDULES")


def check_number(name: str, value: object) -> None:
    if not isinstance(value, int | float) or not 0 <= value <= DELAY_MAX_S:
        raise ValueError(f"{name} must be from 0 to {DELAY_MAX_S}, not {value!r}")


def checked(given: Mapping[str, Any], queues: Collection[str]) -> dict[str, Any]:
    """Return the options with their defaults. Raises ValueError or TypeError."""
    if unknown := given.keys() - NAMES:
        raise ValueError(f"unknown option {min(unknown)!r}; use {', '.join(NAMES)}")
    options: dict[str, Any] = {"URL": "coterie://", "SCHEDULES": {}, **NUMBERS, **given}
    parse_worker_url(options["URL"])
    for name in NUMBERS:
        check_number(name, options[name])
    for name in LIMITS:
        value = options.get(name)
        if queues and isinstance(value, Mapping) and (unknown := value.keys() - queues):
            raise ValueError(f"{name} names the queue {min(unknown)!r}, which QUEUES lacks")
    if not isinstance(options["SCHEDULES"], Mapping):
        raise TypeError("SCHEDULES must be a dict, with a name for each periodic task")
    return options


def limits_of(options: Mapping[str, Any], queue_name: str) -> dict[str, Any]:
    """The settings that the options give to one queue."""
    limits = {}
    for name in options.keys() & LIMITS:
        if not isinstance(value := options[name], Mapping):
            limits[name.lower()] = value
        elif queue_name in value:
            limits[name.lower()] = value[queue_name]
    return limits
