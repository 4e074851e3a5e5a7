"""How a starting node and the offline tools report long steps."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeAlias

Advance: TypeAlias = Callable[[int], None]
"""Adds this many bytes to the work done."""

Progress: TypeAlias = Callable[[str, int], Advance]
"""Starts a step, given its label and its estimated bytes (0 if unknown)."""


def silent(label: str, total: int) -> Advance:
    return lambda size: None
