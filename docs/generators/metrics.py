"""The tables of docs/metrics.md: what the code that serves /metrics yields for a blank status."""

from collections import defaultdict
from collections.abc import Iterator
from typing import Any

from coterie.nodes.monitoring.metrics import Histogram, of_http, of_node
from coterie.protocols.metrics import Metric
from coterie.protocols.registry import builtin

from .tables import table, with_code

SECTIONS = {
    "The cluster": "healthy member members dead unreplaced cluster upgrade placement limit",
    "Locks and sessions": "lock session coordination",
    "All queues of a node": "queue",
    "Each queue": "queues",
    "Caches": "cache store",
    "Topics": "topic topics",
    "Raft and its log": "raft log",
    "Requests": "operations proposals reads results failures hints answer overload http"
    " idempotency",
    "The process": "",
}
"""The first words of the names in each section. The last section takes the rest."""


def zeros(**parts: Any) -> dict[str, Any]:
    return defaultdict(int, parts)


def declared() -> Iterator[Metric]:
    """Every built-in metric. A test checks that this runs every statement that yields one."""
    process = zeros(overload=zeros(), store=zeros(outcomes={}), bus={}, answers={})
    yield from of_node(zeros(raft=zeros(groups={}), process=process))
    yield from of_http(zeros())
    report = zeros(queues={}, topics={}, cacher=zeros(), homes=zeros(), memory=zeros())
    for plugin in builtin():
        if metrics_of := getattr(plugin, "metrics_of", None):
            yield from metrics_of(report)


def section_of(metric: Metric) -> str:
    word = metric.name.partition("_")[0]
    titles = (title for title, words in SECTIONS.items() if word in words.split())
    return next(titles, "The process")


def row(metric: Metric) -> tuple[str, ...]:
    name, kind = metric.name, "histogram" if isinstance(metric, Histogram) else "gauge"
    if metric.is_counter:
        name, kind = f"{name}_total", "counter"
    labels = ", ".join(f"`{label}`" for label in metric.labels)
    return f"`{name}`", kind, labels, with_code(metric.text)


def reference() -> str:
    parts = []
    for title in SECTIONS:
        rows = sorted(row(metric) for metric in declared() if section_of(metric) == title)
        parts += f"## {title}", table(("Metric", "Type", "Labels", "Meaning"), rows)
    return "\n\n".join(parts)
