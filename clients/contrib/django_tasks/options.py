"""Checks an alias's `OPTIONS`."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any

from django import db  # type: ignore[import-untyped]

from ...cache.requests import TTL_MAX_S
from .._shared.urls import parse_worker_url

NUMBERS = {"RESULT_TTL": 86_400, "RETRIES": 0, "RETRY_DELAY": 1, "TIME_LIMIT": 0}
"""With their defaults. Times are in seconds."""
LIMITS = {"GROUP_CONCURRENCY": 1, "MAX_RATE": None}
"""Settings of the queues, with their defaults. Each is one value for all, or a dict by queue."""
NAMES = ("URL", *NUMBERS, *LIMITS, "IGNORED_DATABASES", "SCHEDULES")


def check_number(name: str, value: object) -> None:
    if not isinstance(value, int | float) or not 0 <= value <= TTL_MAX_S:
        raise ValueError(f"{name} must be from 0 to {TTL_MAX_S}, not {value!r}")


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
    if not isinstance(ignored := options.setdefault("IGNORED_DATABASES", ()), list | tuple):
        raise TypeError("IGNORED_DATABASES must be a list of the aliases of databases")
    if absent := [one for one in ignored if one not in db.connections]:
        raise ValueError(f"IGNORED_DATABASES names {absent[0]!r}, which DATABASES lacks")
    if not isinstance(options["SCHEDULES"], Mapping):
        raise TypeError("SCHEDULES must be a dict, with a name for each periodic task")
    return options


def limits_of(options: Mapping[str, Any], queue_name: str) -> dict[str, Any]:
    """One queue's settings. They include the defaults, so that removing an option has effect."""
    limits = {}
    for name, default in LIMITS.items():
        value = options.get(name, default)
        limits[name.lower()] = (
            value.get(queue_name, default) if isinstance(value, Mapping) else value
        )
    return limits
