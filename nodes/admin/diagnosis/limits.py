"""Warns of the shared limits that are nearly reached, from the nodes' status reports. Pure."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import Any

import msgspec

from ....protocols.limits.catalog import QUEUE_DISK, QUEUE_MEMORY, WARNING_SHARE, Use
from ....protocols.queue.quotas import RESIDENT_DIVISOR
from ...monitoring.reasons import Reason, near_limit


def warnings(
    reports: Mapping[str, Mapping[str, Any]], shown: Callable[[Use], Use] = lambda use: use
) -> list[Reason]:
    """One for each limit, with the figures of its fullest node. `shown` may hide names."""
    high: dict[str, dict[str, Use]] = {}
    for node, report in reports.items():
        for use in _uses(report):
            # A full disk has a reason of its own, and no higher limit would help.
            is_explained = use.limit == QUEUE_DISK.name and report["process"]["disk_full"]
            if use.ratio >= WARNING_SHARE and not is_explained:
                high.setdefault(use.limit, {})[node] = use
    return [
        near_limit(list(uses), shown(max(uses.values(), key=lambda use: use.ratio)))
        for uses in high.values()
    ]


def _uses(report: Mapping[str, Any]) -> Iterator[Use]:
    if "limits" in report["process"]:
        yield from msgspec.convert(report["process"]["limits"], list[Use])
        return
    queue = report.get("queue", {})  # Older releases report only these totals.
    if memory := queue.get("memory_bytes_max"):
        yield QUEUE_MEMORY.use(queue["memory_bytes"], memory)
    if disk := queue.get("disk_bytes_max"):
        resident = min(queue["memory_bytes"], memory // RESIDENT_DIVISOR)
        yield QUEUE_DISK.use(queue["disk_bytes"] + resident, disk)
