"""Chaos workloads. Each one generates operations and checks their history."""

from .base import Workload
from .cache import CacheWorkload
from .fence import FenceWorkload
from .lock import LockWorkload
from .queue import QueueWorkload

WORKLOADS: dict[str, type[Workload]] = {
    "lock": LockWorkload,
    "fence": FenceWorkload,
    "queue": QueueWorkload,
    "cache": CacheWorkload,
}

FINISHES = ("queue", "cache")
"""The workloads that have a final step."""
