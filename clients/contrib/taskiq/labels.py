"""Reads the labels that become a put's options. They reach a broker as text."""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable, Mapping
from datetime import timedelta

from pydantic import TypeAdapter

from ...arguments import to_seconds
from .._shared.workers.job_options import PLAIN, JobOptions

IS_NEEDED = "coterie_is_needed"
"""The label of a result that a pipeline has yet to read (pipelines.py). It waits in the cache
`taskiq.results`, which evicts nothing, and where earlier releases keep all results."""

_TIMEDELTA = TypeAdapter(timedelta)


def delay_of(labels: Mapping[str, object]) -> float:
    """Return the delay in seconds. Raises ValueError."""
    return _read(labels, "delay", "seconds, a timedelta or a string such as '5m'", _seconds)


def priority_of(labels: Mapping[str, object]) -> float:
    """Raises ValueError."""
    return _read(labels, "priority", "a number", float)


def job_options_of(labels: Mapping[str, object]) -> JobOptions:
    """Return the key and the group. taskiq writes None as text. Raises ValueError or TypeError."""
    if not labels:
        return PLAIN
    if "None" in labels.values():
        labels = {name: None if text == "None" else text for name, text in labels.items()}
    return JobOptions.read(labels, (IS_NEEDED,))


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
