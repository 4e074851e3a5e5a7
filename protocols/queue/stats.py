"""Queue statistics for status and metrics. They visit every queue, so are computed on demand."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from itertools import chain, zip_longest
from operator import attrgetter, itemgetter
from typing import Any, NamedTuple

from ..metrics import Metric, counter, described, gauge
from ..plugin import GroupId
from .activity import Inspector
from .messages import QueueStats

LISTED_MAX = 200
"""Queues listed by name."""

STEP = 200
"""Queues visited at once, which takes about 5 ms."""

SUMS = {
    "ready": "Ready messages.",
    "delayed": "Messages whose delay has not ended.",
    "leased": "Messages that are leased to a consumer.",
    "dead": "Dead letters.",
    "put": "Messages put.",
    "delivered": "Deliveries.",
    "redelivered": "Deliveries of messages that were delivered before.",
    "acked": "Messages acked.",
    "dropped": "Messages dropped from a full queue, and dead letters dropped for age or room.",
    "expired": "Messages whose TTL has passed.",
    "duplicates": "Puts that repeated a dedup_id or key.",
    "consumers": "Consumers.",
    "held": "Ready messages that wait behind their group, are unreadable or are withheld.",
    "running": "Leased messages whose job has begun.",
    "retrying": "Ready and delayed messages that were delivered before.",
    "failed": "Nacks, rejections and expired deliveries.",
    "withheld": "Ready messages that the leader holds back for lack of memory.",
}
"""The fields that are summed over all queues, and the texts of their metrics."""

DETAILS = {
    "bytes": "Size of the queue's messages.",
    "memory_bytes": "Memory that the queue uses.",
    "disk_bytes": "Disk space that the queue's bodies use.",
    "oldest_s": "Age of the oldest ready message.",
    "paused": "1 while the queue is paused.",
    "longest_seconds": "Age of the longest-running job.",
    "failing": "1 while the queue's deliveries keep failing.",
    "full": "1 while a limit leaves no room for a put.",
    "recently_expired": "Messages that expired in the last five to ten minutes.",
    "recently_dropped": "Messages that were dropped in the last five to ten minutes.",
}
"""The further metrics of a listed queue."""

SPACE = {
    "memory_bytes": "Memory that all queues use on this node.",
    "memory_bytes_max": "The limit of queues' memory on this node.",
    "disk_bytes": "Disk space that all queues' bodies use on this node.",
    "disk_bytes_max": "The limit of queues' disk space on this node.",
}

COUNTERS = (
    "put", "delivered", "redelivered", "acked", "dropped", "expired", "duplicates", "failed",
)  # fmt: skip

RANKINGS: tuple[Callable[[QueueStats], int], ...] = (
    lambda stats: 0 if stats.paused else stats.oldest_us,
    lambda stats: stats.ready + stats.delayed + stats.leased,
    attrgetter("failing"),
    lambda stats: (stats.recently_expired or 0) + (stats.recently_dropped or 0),
    lambda stats: bool(stats.full),
    attrgetter("withheld"),
    attrgetter("dead"),
    attrgetter("bytes"),
    attrgetter("put"),
)
"""What makes a queue worth listing; higher comes first."""

_score = itemgetter(0)


class _Row(NamedTuple):
    stats: QueueStats
    memory_bytes: int
    disk_bytes: int


class Census:
    """Sums the queues that a node leads, and keeps the details of at most `LISTED_MAX`.

    Queues and leaderships may change between its steps. `led` inspects the partitions as they are.
    """

    def __init__(self, led: Callable[[], Mapping[GroupId, Inspector]]) -> None:
        self._led = led
        self._begin(led())

    def _begin(self, partitions: Mapping[GroupId, Inspector]) -> None:
        self.groups = sorted(partitions)
        self.count = self._oldest_us = 0
        self._unvisited = {group: list(one.table.queues) for group, one in partitions.items()}
        self._sums = dict.fromkeys(SUMS, 0)
        self._first: list[_Row] = []
        self._rankings: list[list[tuple[int, _Row]]] = [[] for _ in RANKINGS]

    @property
    def left(self) -> int:
        return sum(map(len, self._unvisited.values()))

    def step(self) -> bool:
        """Visit up to `STEP` queues. Return whether more remain."""
        partitions = self._led()
        if sorted(partitions) != self.groups:
            self._begin(partitions)
        rows: list[_Row] = []
        for group, names in self._unvisited.items():
            inspector, room = partitions[group], STEP - len(rows)
            for name in names[:room]:
                if (queue := inspector.table.queues.get(name)) is not None:
                    usage = queue.store.usage
                    memory = usage.resident + usage.fixed
                    rows.append(_Row(inspector.stats(queue), memory, usage.sealed))
            del names[:room]
        self._add(rows)
        return self.left > 0

    def _add(self, rows: list[_Row]) -> None:
        queues = [row.stats for row in rows]
        self.count += len(rows)
        for field in SUMS:
            self._sums[field] += sum(map(attrgetter(field), queues))
        self._oldest_us = max([self._oldest_us, *(stats.oldest_us for stats in queues)])
        self._first += rows[: LISTED_MAX - len(self._first)]
        for key, ranking in zip(RANKINGS, self._rankings, strict=True):
            ranking.extend(filter(_score, zip(map(key, queues), rows, strict=True)))
            ranking.sort(key=_score, reverse=True)
            del ranking[LISTED_MAX:]

    def finish(self) -> dict[str, Any]:
        while self.step():
            pass
        return self.summary()

    def summary(self) -> dict[str, Any]:
        """That of the queues visited so far."""
        return {
            "count": self.count,
            **self._sums,
            "oldest_s": self._oldest_us / 1e6,
            "queues": {row.stats.queue: _details(*row) for row in self._listed()},
        }

    def _listed(self) -> list[_Row]:
        """Take from each ranking in turn, so that one kind of trouble cannot hide another."""
        if self.count <= LISTED_MAX:
            return self._first
        ranked = [row for _, row in filter(None, chain(*zip_longest(*self._rankings)))]
        return list({row.stats.queue: row for row in ranked + self._first}.values())[:LISTED_MAX]


def _details(stats: QueueStats, memory_bytes: int, disk_bytes: int) -> dict[str, Any]:
    return {
        **{field: getattr(stats, field) for field in SUMS},
        "bytes": stats.bytes,
        "memory_bytes": memory_bytes,
        "disk_bytes": disk_bytes,
        "oldest_s": stats.oldest_us / 1e6,
        "paused": stats.paused,
        "longest_seconds": stats.longest_us / 1e6,
        "failing": stats.failing,
        "full": bool(stats.full),
        "recently_expired": stats.recently_expired,
        "recently_dropped": stats.recently_dropped,
    }


def metrics_of(report: Mapping[str, Any]) -> Iterator[Metric]:
    yield from described("queue", report, SPACE | SUMS, COUNTERS)
    yield gauge("queue_queues", "Queues that this node leads.", report["count"])
    yield gauge("queue_oldest_seconds", "Age of the oldest ready message.", report["oldest_s"])
    for key, text in (SUMS | DETAILS).items():
        make = counter if key in COUNTERS else gauge
        unit = {"bytes": "size_bytes", "oldest_s": "oldest_seconds"}.get(key, key)
        values = {name: queue.get(key) for name, queue in report["queues"].items()}
        yield make(f"queues_{unit}", text, values, "queue")
