"""Cache statistics for `status`, metrics and `cache stats`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from .cacher import Cacher
from .home.home import Home
from .memory import Memory

_TOTALS = (
    "busy", "holders", "held", "keys", "bytes", "fetches", "writes", "invalidated", "acknowledged",
    "resent", "lease_waits", "dirty", "recalls", "write_backs",
)  # fmt: skip

_GAUGES = ("busy", "holders", "held", "keys", "bytes", "dirty")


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


def _percentile_ms(waits: Sequence[float], share: float) -> float:
    if not waits:
        return 0.0
    return round(1000 * waits[min(len(waits) - 1, int(share * len(waits)))], 3)
