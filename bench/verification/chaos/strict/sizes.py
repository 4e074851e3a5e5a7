"""How much data a strict run has. Its rates of calls are the same at every size."""

from __future__ import annotations

import msgspec

WORKERS = 2
BACKLOG_BODY_BYTES = 16 * 1024


class Sizes(msgspec.Struct, frozen=True, kw_only=True):
    near_lines: int
    """Durable keys, all of which each worker keeps in its near cache."""
    volatile_lines: int
    queues: int
    backlog_messages: int
    """For each worker. At default settings, bodies beyond about 5 MiB go to disk."""
    quiet_s: float
    """The time between two events, in which the near caches fill again."""


SMALL = Sizes(near_lines=1_000, volatile_lines=500, queues=24, backlog_messages=640, quiet_s=1.0)
REAL = Sizes(
    near_lines=100_000, volatile_lines=10_000, queues=2_000, backlog_messages=4_096, quiet_s=10.0
)
