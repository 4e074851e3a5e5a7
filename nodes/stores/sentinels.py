"""Decides which Redis primary to use, given what the sentinels say.

A sentinel that is cut off can miss a failover, so the highest epoch ever seen wins. Epochs fall
only if the sentinels lose their state. That is assumed once all of them answer with a lower one.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple


class Primary(NamedTuple):
    """`url` is empty if only the epoch is known."""

    epoch: int = 0
    url: str = ""


def choose_primary(known: Primary, named: Sequence[Primary], complete: bool) -> Primary:
    """`named` has the responses. `complete`: every sentinel sent one after `known` was learned."""
    best = max(named, key=lambda primary: (primary.epoch, primary == known, primary.url))
    return best if best.epoch >= known.epoch or complete else known
