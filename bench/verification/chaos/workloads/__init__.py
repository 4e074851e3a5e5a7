"""Chaos workloads. Each one generates operations and checks their history."""

from .base import Workload
from .cache import CacheWorkload, VolatileWorkload
from .fence import FenceWorkload
from .lock import LockWorkload
from .queue import QueueWorkload

WORKLOADS: dict[str, type[Workload]] = {
    "lock": LockWorkload,
    "fence": FenceWorkload,
    "queue": QueueWorkload,
    "cache": CacheWorkload,
    "volatile": VolatileWorkload,
}

FINISHES = ("queue", "cache", "volatile")
"""The workloads that have a final step."""
