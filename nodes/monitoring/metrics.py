"""Converts `NodeProcess.status()` to JSON and Prometheus metrics.

Names follow Prometheus conventions: they carry their unit, and counters end in `_total`.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from prometheus_client import CollectorRegistry, generate_latest
from prometheus_client.core import (
    CounterMetricFamily,
    GaugeMetricFamily,
    HistogramMetricFamily,
    Metric,
)
from prometheus_client.registry import Collector

from .counters import BOUNDS_S

PLUGINLESS = ("node", "cluster", "raft", "process", "proposals", "reads")
"""Keys of a status report that do not belong to a plugin."""

ROLES = ("leader", "follower", "candidate", "pre-candidate")

CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"


def document(status: Mapping[str, Any]) -> dict[str, Any]:
    """The metrics as one JSON object. Times are in milliseconds, sizes in bytes, `cluster` is
    hexadecimal as in the logs; `lag` is in entries."""
    process, groups = status["process"], status["raft"]["groups"]
    control = groups.get("0") or groups.get(0) or {}
    return {
        "node_id": status["node"],
        "cluster": f"{status['cluster']:016x}",
        "healthy": not process["health"],
        "role": control.get("role"),
        "term": control.get("term"),
        "leader": control.get("leader"),
        "groups": {str(number): _group(group) for number, group in groups.items()},
        "turns": {
            "count": process["turns"],
            "operations": process["operations"],
            "operations_a_turn_mean": process["operations_a_turn_mean"],
            "operations_a_turn_max": process["operations_a_turn_max"],
            **_times(process["turn"]),
        },
        "fsync": {
            "ms_p50": process["log_write_ms_p50"],
            "ms_p99": process["log_write_ms_p99"],
            "backlog": process["log_backlog"],
            "durability": process["durability"],
        },
        "bus": process["bus"],
        "connections": {
            **process["connections"],
            "descriptor_limit": process["descriptor_limit"],
            "refusing": process["refusing_connections"],
        },
        "store": process.get("store"),
        "dropped": process["dropped"],
        "proposals": status["proposals"],
        "reads": status["reads"],
        "protocols": _protocols(status),
        "process": {
            key: process[key] for key in ("pid", "up_s", "memory_bytes", "cpu_s", "insecure")
        },
    }


def _group(group: Mapping[str, Any]) -> dict[str, Any]:
    last = group["last_index"]
    return {
        "role": group["role"],
        "term": group["term"],
        "leader": group["leader"],
        "log": {
            "first_index": group["first_index"],
            "last_index": last,
            "bytes": group["log_bytes"],
        },
        "commit": group["commit"],
        "applied": group["applied"],
        "lag": group["commit"] - group["applied"],
        "peers": {
            node: {"match": match, "lag": last - match} for node, match in group["match"].items()
        },
    }


def _times(histogram: Mapping[str, Any]) -> dict[str, float]:
    return {key: histogram[key] for key in ("ms_p50", "ms_p99", "ms_max")}


def _protocols(status: Mapping[str, Any]) -> dict[str, Any]:
    answers, hints = status["process"]["answers"], status["process"]["hints"]
    protocols: dict[str, Any] = {}
    for plugin in (key for key in status if key not in PLUGINLESS):
        report = dict(status[plugin])
        answered = answers.get(plugin)
        if answered is not None:
            report["operations"] = answered["operations"]
            report["results"] = answered["results"]
            report["failures"] = answered["failures"]
            report["answers"] = {"count": answered["answer"]["count"], **_times(answered["answer"])}
        if plugin in hints:
            report["hints"] = hints[plugin]
        protocols[plugin] = report
    return protocols


def prometheus(status: Mapping[str, Any]) -> bytes:
    """The metrics in Prometheus's text format (`CONTENT_TYPE`); every sample carries the node."""
    registry = CollectorRegistry(auto_describe=False)
    registry.register(_Status(status))
    return generate_latest(registry)


class _Status(Collector):
    def __init__(self, status: Mapping[str, Any]) -> None:
        self._status = status

    def collect(self) -> Iterable[Metric]:
        status = self._status
        yield from _of_groups(status["node"], status["raft"]["groups"])
        yield from _of_process(status["node"], status["process"])
        yield from _of_plugins(status)


def _of_groups(node: str, groups: Mapping[Any, Any]) -> Iterator[Metric]:
    labels = ("node", "group")
    for name, text, key in (
        ("term", "Raft term.", "term"),
        ("log_first_index", "Index of the first entry kept in the log.", "first_index"),
        ("log_last_index", "Index of the last entry of the log.", "last_index"),
        ("log_size_bytes", "Size of the log's entries in memory.", "log_bytes"),
        ("commit_index", "Index of the last entry known to be committed.", "commit"),
        ("applied_index", "Index of the last entry applied.", "applied"),
    ):
        yield _gauge(f"coterie_raft_{name}", text, labels, {
            (node, str(number)): group[key] for number, group in groups.items()
        })  # fmt: skip
    yield _gauge("coterie_raft_lag_entries", "Committed entries not applied yet.", labels, {
        (node, str(number)): group["commit"] - group["applied"] for number, group in groups.items()
    })  # fmt: skip
    yield _gauge("coterie_raft_role", "1 for the role this node has.", (*labels, "role"), {
        (node, str(number), role): int(group["role"] == role)
        for number, group in groups.items()
        for role in ROLES
    })  # fmt: skip
    yield _gauge(
        "coterie_raft_peer_lag_entries",
        "Entries of the leader's log that a peer is not known to have; leaders only.",
        (*labels, "peer"),
        {
            (node, str(number), peer): group["last_index"] - match
            for number, group in groups.items()
            for peer, match in group["match"].items()
        },
    )


def _of_process(node: str, process: Mapping[str, Any]) -> Iterator[Metric]:
    healthy: Samples = {(node,): int(not process["health"])}
    yield _gauge("coterie_healthy", "1 while /health returns 200.", ("node",), healthy)
    info = ("node", "durability", "insecure")
    yield _gauge("coterie_node_info", "Always 1; the labels show settings.", info, {
        (node, process["durability"], str(process["insecure"]).lower()): 1
    })  # fmt: skip
    for name, text, key in (
        ("up_seconds", "Seconds since the node's process began.", "up_s"),
        ("memory_bytes", "Resident memory.", "memory_bytes"),
        ("log_backlog_records", "Records that wait for the disk.", "log_backlog"),
        ("operations_a_turn_max", "Most operations received in one turn.", "operations_a_turn_max"),
    ):
        yield _gauge(f"coterie_{name}", text, ("node",), {(node,): process[key]})
    yield _gauge(
        "coterie_log_write_seconds",
        "Quantiles of the last 1,024 writes to the log with their sync.",
        ("node", "quantile"),
        {
            (node, "0.5"): process["log_write_ms_p50"] / 1000,
            (node, "0.99"): process["log_write_ms_p99"] / 1000,
        },
    )
    yield _counter("coterie_cpu_seconds", "CPU time used.", ("node",), {
        (node,): process["cpu_s"]
    })  # fmt: skip
    yield _counter("coterie_operations", "Operations received from clients.", ("node",), {
        (node,): process["operations"]
    })  # fmt: skip
    yield _histogram("coterie_turn_seconds", "Turns of the node's loop.", ("node",), {
        (node,): process["turn"]
    })  # fmt: skip
    yield from _of_bus(node, process)
    if process.get("store"):
        yield from _of_store(node, process["store"])


def _of_store(node: str, store: Mapping[str, Any]) -> Iterator[Metric]:
    for name, text, key in (
        ("up", "1 while the cache's store answers without errors.", "up"),
        ("full", "1 while the store is at its memory limit.", "full"),
        ("running_tasks", "Requests in flight to the store.", "running"),
        ("waiting_tasks", "Requests queued for the store.", "waiting"),
    ):
        yield _gauge(f"coterie_store_{name}", text, ("node",), {(node,): int(store[key])})
    outcomes = {"done": 0, "no_store": 0, "store_unsure": 0, "not_leader": 0, **store["outcomes"]}
    yield _counter("coterie_store_tasks", "Store requests, by outcome.", ("node", "outcome"), {
        (node, outcome): count for outcome, count in outcomes.items()
    })  # fmt: skip
    yield _histogram("coterie_store_task_seconds", "Duration of store requests.", ("node",), {
        (node,): store["duration"]
    })  # fmt: skip


def _of_bus(node: str, process: Mapping[str, Any]) -> Iterator[Metric]:
    yield _counter(
        "coterie_dropped", "Frames and messages dropped, by cause.", ("node", "cause"),
        {(node, cause): count for cause, count in process["dropped"].items()},
    )  # fmt: skip
    yield _gauge("coterie_bus_connections", "Incoming connections.", ("node", "role"), {
        (node, role): count for role, count in process["connections"].items()
    })  # fmt: skip
    for name, text in (
        ("descriptor_limit", "The limit of open files."),
        ("refusing_connections", "1 while too few descriptors are free for another client."),
    ):
        yield _gauge(f"coterie_{name}", text, ("node",), {(node,): int(process[name])})
    for unit in ("frames", "bytes"):
        yield _counter(
            f"coterie_bus_{unit}",
            f"{unit.capitalize()} through the node's sockets.",
            ("node", "role", "direction"),
            {
                (node, role, direction): traffic[f"{unit}_{direction}"]
                for role, traffic in process["bus"].items()
                for direction in ("in", "out")
            },
        )


def _of_plugins(status: Mapping[str, Any]) -> Iterator[Metric]:
    node, process = status["node"], status["process"]
    answers = process["answers"]
    yield _counter("coterie_proposals", "Commands proposed on this node.", ("node",), {
        (node,): status["proposals"]
    })  # fmt: skip
    yield _counter("coterie_reads", "Linearizable reads asked for on this node.", ("node",), {
        (node,): status["reads"]
    })  # fmt: skip
    by_kind = ("node", "protocol", "result")
    yield _counter("coterie_results", "Results answered to clients, by kind.", by_kind, {
        (node, plugin, kind): count
        for plugin, answered in answers.items()
        for kind, count in answered["results"].items()
    })  # fmt: skip
    by_code = ("node", "protocol", "code")
    yield _counter("coterie_failures", "Failures answered to clients, by code.", by_code, {
        (node, plugin, code): count
        for plugin, answered in answers.items()
        for code, count in answered["failures"].items()
    })  # fmt: skip
    labels = ("node", "protocol")
    yield _counter("coterie_hints", "Notifications sent to clients.", labels, {
        (node, plugin): count for plugin, count in process["hints"].items()
    })  # fmt: skip
    yield _histogram("coterie_answer_seconds", "Time from request to response.", labels, {
        (node, plugin): answered["answer"] for plugin, answered in answers.items()
    })  # fmt: skip
    for plugin in (key for key in status if key not in PLUGINLESS):
        yield from _of_plugin(node, plugin, status[plugin])


QUEUE_COUNTERS = (
    "put", "delivered", "redelivered", "acked", "dropped", "expired", "duplicates",
)  # fmt: skip
COUNTERS = {
    ("session", "ended"),
    ("session", "expired"),
    *(("queue", key) for key in QUEUE_COUNTERS),
}
"""Plugin values exported as counters; all others are gauges."""


def _of_plugin(node: str, plugin: str, report: Mapping[str, Any]) -> Iterator[Metric]:
    for key, value in report.items():
        if isinstance(value, int | float) and not isinstance(value, bool):
            make = _counter if (plugin, key) in COUNTERS else _gauge
            text = f"The {plugin} protocol's {key!r} statistic on this node."
            yield make(f"coterie_{plugin}_{key}", text, ("node",), {(node,): value})
    if plugin == "queue":
        yield from _of_queues(node, report["queues"])
    elif plugin == "mesi":
        yield from _of_cache(node, report)


def _of_cache(node: str, report: Mapping[str, Any]) -> Iterator[Metric]:
    cacher, homes, memory = report["cacher"], report["homes"], report["memory"]
    for make, name, text, value in (
        (_counter, "hits", "Reads served from this node's memory, with no fetch.", cacher["hits"]),
        (_counter, "stale_reads", "Sampled hits that differed from the home.", cacher["stale"]),
        (_counter, "writes", "Writes at this node's homes.", homes["writes"]),
        (_counter, "invalidations", "Invalidations sent to holders.", homes["invalidated"]),
        (_counter, "lease_waits", "Holders whose lease a write waited out.", homes["lease_waits"]),
        (_counter, "evictions", "Values evicted at this node's homes.", memory["evictions"]),
        (_gauge, "keys", "Keys in memory at this node's homes.", homes["keys"]),
        (_gauge, "dirty_lines", "Lines owned for write-back.", homes["dirty"]),
        (_gauge, "memory_limit_bytes", "--cache-memory-bytes, or 0.", memory["limit_bytes"]),
    ):
        yield make(f"coterie_cache_{name}", text, ("node",), {(node,): value})
    yield _counter("coterie_cache_misses", "Reads that needed a fetch.", ("node", "cause"), {
        (node, cause): count for cause, count in cacher["misses"].items()
    })  # fmt: skip
    yield _gauge("coterie_cache_memory_bytes", "Values, with overhead.", ("node", "mode"), {
        (node, mode): memory[f"{mode}_bytes"] for mode in ("durable", "volatile")
    })  # fmt: skip


def _of_queues(node: str, queues: Mapping[str, Mapping[str, Any]]) -> Iterator[Metric]:
    """Each queue by name, from the leader of its partition."""
    for key in next(iter(queues.values()), ()):
        make = _counter if key in QUEUE_COUNTERS else _gauge
        unit = {"bytes": "size_bytes", "oldest_s": "oldest_seconds"}.get(key, key)
        text = f"The {key!r} statistic of a queue, reported by its leader."
        yield make(f"coterie_queues_{unit}", text, ("node", "queue"), {
            (node, name): queue[key] for name, queue in queues.items()
        })  # fmt: skip


Samples = Mapping[tuple[str, ...], Any]
"""Sample values by label values."""


def _gauge(name: str, text: str, labels: tuple[str, ...], samples: Samples) -> Metric:
    family = GaugeMetricFamily(name, text, labels=labels)
    for values, value in samples.items():
        family.add_metric(values, value)
    return family


def _counter(name: str, text: str, labels: tuple[str, ...], samples: Samples) -> Metric:
    family = CounterMetricFamily(name, text, labels=labels)
    for values, value in samples.items():
        family.add_metric(values, value)
    return family


def _histogram(name: str, text: str, labels: tuple[str, ...], samples: Samples) -> Metric:
    family = HistogramMetricFamily(name, text, labels=labels)
    for values, report in samples.items():
        count, buckets = 0, []
        for bound, counted in zip((*map(str, BOUNDS_S), "+Inf"), report["buckets"], strict=True):
            count += counted
            buckets.append((bound, count))
        family.add_metric(values, buckets, report["ms_sum"] / 1000)
    return family
