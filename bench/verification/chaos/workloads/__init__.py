"""Chaos workloads. Each one generates operations and checks their history."""

from .base import Workload
from .cache import CacheWorkload, VolatileWorkload
from .fence import FenceWorkload
from .jobs import JobsWorkload
from .lock import LockWorkload
from .queue import QueueWorkload
from .workers import WorkersWorkload
from .write_back import WriteBackWorkload

WORKLOADS: dict[str, type[Workload]] = {
    "lock": LockWorkload,
    "fence": FenceWorkload,
    "queue": QueueWorkload,
    "jobs": JobsWorkload,
    "cache": CacheWorkload,
    "volatile": VolatileWorkload,
    "write-back": WriteBackWorkload,
    "workers": WorkersWorkload,
}
