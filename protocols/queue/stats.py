"""Queue statistics for status and metrics. They visit every queue, so are computed on demand."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from heapq import nlargest
from itertools import chain, zip_longest
from operator import attrgetter
from typing import Any

from ..metrics import Metric, counter, gauge, numbers
from .activity import Inspector
from .messages import QueueStats

LISTED_MAX = 200
"""Queues listed by name."""

SUMS = (
    "ready", "delayed", "leased", "dead", "put", "delivered", "redelivered", "acked", "dropped",
    "expired", "duplicates", "consumers", "held", "running", "retrying", "failed",
)  # fmt: skip
"""Fields summed over all queues."""

COUNTERS = (
    "put", "delivered", "redelivered", "acked", "dropped", "expired", "duplicates", "failed",
)  # fmt: skip

RANKINGS: tuple[Callable[[QueueStats], int], ...] = (
    lambda stats: 0 if stats.paused else stats.oldest_us,
    lambda stats: stats.ready + stats.delayed + stats.leased,
    attrgetter("failing"),
    lambda stats: (stats.recently_expired or 0) + (stats.recently_dropped or 0),
    lambda stats: bool(stats.full),
    attrgetter("dead"),
    attrgetter("bytes"),
    attrgetter("put"),
)
"""What makes a queue worth listing; higher comes first."""


def summarize(partitions: Sequence[Inspector]) -> dict[str, Any]:
    """Return totals for all queues and details for at most `LISTED_MAX`."""
    queues = [one.stats(queue) for one in partitions for queue in one.table.queues.values()]
    tables = [one.table for one in partitions]
    usages = {name: queue.store.usage for table in tables for name, queue in table.queues.items()}
    return {
        "count": len(queues),
        **{field: sum(map(attrgetter(field), queues)) for field in SUMS},
        "oldest_s": max((stats.oldest_us for stats in queues), default=0) / 1e6,
        "queues": {
            stats.queue: {
                **{field: getattr(stats, field) for field in SUMS},
                "bytes": stats.bytes,
                "memory_bytes": usages[stats.queue].resident + usages[stats.queue].fixed,
                "disk_bytes": usages[stats.queue].sealed,
                "oldest_s": stats.oldest_us / 1e6,
                "paused": stats.paused,
                "longest_seconds": stats.longest_us / 1e6,
                "failing": stats.failing,
                "full": bool(stats.full),
                "recently_expired": stats.recently_expired or 0,
                "recently_dropped": stats.recently_dropped or 0,
            }
            for stats in _listed(queues)
        },
    }


def _listed(queues: list[QueueStats]) -> list[QueueStats]:
    """Take from each ranking in turn, so that one kind of trouble cannot hide another."""
    if len(queues) <= LISTED_MAX:
        return queues
    rankings = [nlargest(LISTED_MAX, filter(key, queues), key) for key in RANKINGS]
    ranked = chain(*zip_longest(*rankings), queues[:LISTED_MAX])
    return list({stats.queue: stats for stats in ranked if stats is not None}.values())[:LISTED_MAX]


def metrics_of(report: Mapping[str, Any]) -> Iterator[Metric]:
    yield from numbers("queue", report, COUNTERS)
    yield gauge("queue_queues", "Queues that this node leads.", report["count"])
    yield gauge("queue_oldest_seconds", "Age of their oldest ready message.", report["oldest_s"])
    queues = report["queues"]
    for key in next(iter(queues.values()), ()):
        make = counter if key in COUNTERS else gauge
        unit = {"bytes": "size_bytes", "oldest_s": "oldest_seconds"}.get(key, key)
        text = f"The {key!r} statistic of a queue, reported by its leader."
        yield make(f"queues_{unit}", text, {n: queue[key] for n, queue in queues.items()}, "queue")
