"""Cache statistics for `status`, metrics and `cache stats`."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

from ..metrics import Metric, counter, gauge
from .cacher import Cacher
from .home.home import Home
from .memory import Memory
from .state.lifetimes import Lifetime

_TOTALS = (
    "busy", "holders", "held", "keys", "bytes", "fetches", "writes", "invalidated", "acknowledged",
    "resent", "lease_waits", "dirty", "recalls", "write_backs",
)  # fmt: skip

_GAUGES = ("busy", "holders", "held", "keys", "bytes", "dirty")

EVICTED_RECENTLY_US = 600_000_000
"""For how long an early eviction of a result is reported."""

RESULT_CACHES_MAX = 100


def retire(home: Home, retired: dict[str, int]) -> None:
    """Add the counters of a closed home to `retired`."""
    status = home.status()
    for name in _TOTALS:
        if name not in _GAUGES:
            retired[name] = retired.get(name, 0) + status[name]


def summary(
    cacher: Cacher,
    homes: Sequence[Home],
    counts: dict[str, int],
    memory: Memory,
    retired: dict[str, int],
    reads_with_value: int,
    pool_bytes: int,
) -> dict[str, Any]:
    """Report this node's cacher and the totals of its homes, which include `counts`."""
    held = cacher.status()
    held["hits"] += counts["reads"]  # also served from memory, with no fetch
    held["reads_with_value"] = reads_with_value
    reads = held["hits"] + sum(held["misses"].values())
    waits = sorted(wait for home in homes for wait in home.writes.latencies)
    statuses = [home.status() for home in homes]
    return {
        "cacher": {**held, "hit_rate": round(held["hits"] / reads, 4) if reads else 0.0},
        "memory": {
            "limit_bytes": memory.limit,
            "default_limit_bytes": memory.default_limit,
            "pool_bytes": pool_bytes,
            "durable_bytes": memory.measure_durable(),
            "volatile_bytes": memory.volatile,
            "evictions": memory.evictions,
        },
        "homes": {
            "groups": [home.group for home in homes if home.serving],
            "silent": [home.group for home in homes if not home.serving],
            **counts,
            **{name: retired.get(name, 0) + sum(one[name] for one in statuses) for name in _TOTALS},
            "write_wait_ms_p50": _percentile_ms(waits, 0.50),
            "write_wait_ms_p99": _percentile_ms(waits, 0.99),
        },
    }


def evicted_results(partitions: Iterable[tuple[Mapping[str, Lifetime], int]]) -> dict[str, Any]:
    """Report how long results last in the caches that evict them early.

    Each partition comes with its present time. The one where they last least counts.
    """
    found = sorted(
        (not one.is_exact, one.age_us, cache)
        for lifetimes, now_us in partitions
        for cache, one in lifetimes.items()
        if now_us < one.evicted_at_us + EVICTED_RECENTLY_US
    )
    caches: dict[str, Any] = {}
    for is_bound, age_us, cache in found:
        if cache not in caches and len(caches) < RESULT_CACHES_MAX:
            caches[cache] = {"lifetime_s": round(age_us / 1e6, 3), "is_exact": not is_bound}
    return caches


def _percentile_ms(waits: Sequence[float], share: float) -> float:
    if not waits:
        return 0.0
    return round(1000 * waits[min(len(waits) - 1, int(share * len(waits)))], 3)


def metrics_of(report: Mapping[str, Any]) -> Iterator[Metric]:
    cacher, homes, memory = report["cacher"], report["homes"], report["memory"]
    for make, name, text, value in (
        (counter, "hits", "Reads served from this node's memory, with no fetch.", cacher["hits"]),
        (counter, "stale_reads", "Sampled hits that were stale. It must stay 0.", cacher["stale"]),
        (counter, "writes", "Writes at this node's homes.", homes["writes"]),
        (counter, "invalidations", "Invalidations sent to holders.", homes["invalidated"]),
        (counter, "lease_waits", "Holders whose lease a write waited out.", homes["lease_waits"]),
        (counter, "evictions", "Values evicted at this node's homes.", memory["evictions"]),
        (gauge, "keys", "Keys in memory at this node's homes.", homes["keys"]),
        (gauge, "dirty_lines", "Keys that clients own for write-back.", homes["dirty"]),
        (gauge, "memory_limit_bytes", "--cache-memory-bytes, or 0.", memory["limit_bytes"]),
    ):
        yield make(f"cache_{name}", text, value)
    yield counter("cache_misses", "Reads that needed a fetch.", cacher["misses"], "cause")
    sizes = {mode: memory[f"{mode}_bytes"] for mode in ("durable", "volatile")}
    yield gauge("cache_memory_bytes", "Values, with overhead.", sizes, "mode")
