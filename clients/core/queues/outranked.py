"""Tells a program which of the settings that it has passed have no effect."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from ....protocols.queue.messages import SomeSettings
from ....protocols.queue.settings import DEFAULTS, Values, values_of, with_values
from .records import DEFAULT_SETTINGS, FIELDS, QueueState, settings_dict


def outranked_warning(queue: QueueState, outranking: SomeSettings) -> str:
    """Empty if every passed value is in force."""
    if queue.passed is None:
        return ""
    passed = values_of(queue.passed.passed)
    in_force = passed | values_of(outranking)
    names = [name for name, key in FIELDS.items() if key in passed and passed[key] != in_force[key]]
    if not names:
        return ""
    return (
        f"the queue {queue.name!r} has {_as_arguments(in_force, names)} from an operator or an"
        f" earlier release, so it ignores {_as_arguments(passed, names)}; to let programs decide,"
        f" call configure(reset={names}) or run 'coterie queue configure' with --reset"
    )


def _as_arguments(some: Values, names: Iterable[str]) -> str:
    values = DEFAULTS | some
    keywords: dict[str, Any] = settings_dict(*with_values(DEFAULT_SETTINGS, values))
    keywords = values | keywords
    keywords |= {name: values[name] or None for name in ("group_rate", "max_rate")}
    return ", ".join(f"{name}={keywords[name]!r}" for name in names)
