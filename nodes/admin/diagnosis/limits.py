"""Warns of the shared limits that are nearly reached, from the nodes' status reports. Pure."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping

from msgspec.structs import replace

from ....clients.config.parsing import describe_bytes
from ....protocols.limits.catalog import MEMORY, QUEUE_DISK, WARNING_SHARE, Use
from ...monitoring.reasons import Reason, near_limit, results_evicted, withheld_messages
from ..report import EvictedResults, Report

NOTABLE_SHARE = 0.1
"""Of another limit. Less would not explain a node's memory."""


def warnings(
    reports: Mapping[str, Report], shown: Callable[[Use], Use] = lambda use: use
) -> list[Reason]:
    """One for each limit, with the figures of its fullest node. `shown` may hide names."""
    high: dict[str, dict[str, Use]] = {}
    for node, report in reports.items():
        for use in report.process.limits:
            # A full disk has a reason of its own, and no higher limit would help.
            is_explained = use.limit == QUEUE_DISK.name and report.process.disk_full
            if use.ratio >= WARNING_SHARE and not is_explained:
                is_memory = use.limit == MEMORY.name
                use = _with_contents(use, report.process.limits) if is_memory else use
                high.setdefault(use.limit, {})[node] = use
    return [
        near_limit(list(uses), shown(max(uses.values(), key=lambda use: use.ratio)))
        for uses in high.values()
    ]


def held_back_queues(reports: Mapping[str, Report]) -> list[Reason]:
    """A warning if any queue holds back its messages for lack of memory."""
    led = [report.queue for report in reports.values()]
    if not (count := sum(one.withheld for one in led)):
        return []
    listed = {name: q.withheld for one in led for name, q in one.queues.items() if q.withheld}
    return [withheld_messages(count, max(listed, key=listed.__getitem__, default=None))]


def evicted_results(reports: Mapping[str, Report]) -> list[Reason]:
    """A warning for each cache that has lately evicted results before their time."""
    by_cache: dict[str, list[EvictedResults]] = {}
    for report in reports.values():
        for cache, figure in report.mesi.evicted_results.items():
            by_cache.setdefault(cache, []).append(figure)
    reasons = []
    for cache, figures in sorted(by_cache.items()):
        exact = [one.lifetime_s for one in figures if one.is_exact]
        lifetime_s = min(exact, default=max(one.lifetime_s for one in figures))
        reasons.append(results_evicted(cache, lifetime_s, is_exact=bool(exact)))
    return reasons


def _with_contents(memory: Use, uses: Iterable[Use]) -> Use:
    """Add what the node holds much of, so that the operator knows what to delete."""
    counted = [use for use in uses if use.limit != MEMORY.name and use.resource in ("", "memory")]
    notable = [use for use in counted if use.ratio >= NOTABLE_SHARE]
    amounts = [
        f"{describe_bytes(use.used)} in {use.subject}"
        if use.resource
        else f"{use.used} {use.subject}"
        for use in notable
    ]
    return replace(memory, detail=", ".join(amounts))
