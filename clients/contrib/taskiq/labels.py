"""Reads the labels `delay` and `priority`, which reach a broker as text."""

from __future__ import annotations

import contextlib
import math
import time
from collections.abc import Callable, Mapping
from datetime import timedelta

from pydantic import TypeAdapter

from ...arguments import to_seconds
from ...queues.message import Message
from .._shared.workers.jobs import DELAY_MAX_S

_TIMEDELTA = TypeAdapter(timedelta)
DAY_S = 86_400


def delay_of(labels: Mapping[str, object]) -> float:
    """Return the delay in seconds. Raises ValueError."""
    return _read(labels, "delay", "seconds, a timedelta or a string such as '5m'", _seconds)


def remaining_delay_s(labels: Mapping[str, object], message: Message) -> float:
    """Return the next part of a delay that is longer than a queue allows, or 0 if the task is due.

    A task that has not waited out the first part was rescheduled, or its label is a back-off.
    """
    if "delay" in labels and (waited_s := time.time() - message.enqueued_at) > DELAY_MAX_S - DAY_S:
        with contextlib.suppress(ValueError):
            return min(max(delay_of(labels) - waited_s, 0), DELAY_MAX_S)
    return 0


def priority_of(labels: Mapping[str, object]) -> float:
    """Raises ValueError."""
    return _read(labels, "priority", "a number", float)


def _seconds(text: str) -> float:
    if ":" in text:  # as `str` writes a timedelta
        return _TIMEDELTA.validate_python(text).total_seconds()
    with contextlib.suppress(ValueError):
        return float(text)
    return to_seconds(text)


def _read(
    labels: Mapping[str, object], name: str, expected: str, parse: Callable[[str], float]
) -> float:
    text = str(labels.get(name))
    if text in ("", "None"):
        return 0.0
    with contextlib.suppress(TypeError, ValueError):
        if not math.isnan(value := parse(text)):
            return value
    raise ValueError(f"the label {name} must be {expected}, not {text!r}")
