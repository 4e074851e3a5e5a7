"""Queue statistics for status and metrics. They visit every queue, so are computed on demand."""

from __future__ import annotations

from collections.abc import Mapping, Sequence, Sized
from typing import Any

from .table import QueueTable

LISTED_MAX = 200
"""Queues listed by name."""

SUMS = (
    "ready", "delayed", "leased", "dead", "put", "delivered", "redelivered", "acked", "dropped",
    "expired", "duplicates", "consumers",
)  # fmt: skip
"""Fields summed over all queues."""


def summarize(
    tables: Sequence[QueueTable],
    times_us: Sequence[int],
    consumers: Sequence[Mapping[str, Sized]],
) -> dict[str, Any]:
    """Return totals for all queues and details for the first `LISTED_MAX`."""
    sums = dict.fromkeys(SUMS, 0)
    oldest_us = count = 0
    queues: dict[str, dict[str, Any]] = {}
    for table, time_us, present in zip(tables, times_us, consumers, strict=True):
        count += len(table.queues)
        for name, queue in table.queues.items():
            stats = queue.stats(time_us, len(present.get(name, ())))
            for field in SUMS:
                sums[field] += getattr(stats, field)
            oldest_us = max(oldest_us, stats.oldest_us)
            if len(queues) < LISTED_MAX:
                queues[name] = {
                    **{field: getattr(stats, field) for field in SUMS},
                    "bytes": stats.bytes,
                    "oldest_s": stats.oldest_us / 1e6,
                    "paused": stats.paused,
                }
    return {"count": count, **sums, "oldest_s": oldest_us / 1e6, "queues": queues}
