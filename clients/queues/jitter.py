"""Spreads out the retries of jobs that have failed together."""

from __future__ import annotations

from random import Random

from ..arguments import SECONDS_MAX

JITTER = 0.25


def with_jitter(delay_s: float, token: int) -> float:
    """Lengthen a delay by up to a quarter. The delivery's token decides, so each call agrees."""
    return min(delay_s * (1 + JITTER * Random(token).random()), SECONDS_MAX)
