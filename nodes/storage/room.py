"""Decides how much of the disk each writer may take. Nodes and the simulator share this code.

Puts and copies from other replicas stop at the limits of `divide`. Whatever is written nonetheless
must pass `require_room`, except for the log, which comes first.
"""

from __future__ import annotations

import errno
import os
from typing import NamedTuple

from ...protocols.replica.room import Room
from .disk import MIB, Disk

LOG_ROOM_BYTES = 8 * MIB
"""What other files leave free for the log."""

LOG_ROOM_FACTOR = 4
"""A small file leaves this many times its size, so that a small snapshot can still free a log."""


class Budget(NamedTuple):
    """From a node's settings: the log and all snapshots at their largest, the limit that queues get
    even within the margin, and the operator's limit, if any."""

    log_bytes: int
    snapshot_bytes: int
    least_bytes: int
    limit_bytes: int | None = None


class Usage(NamedTuple):
    """A disk's size and free bytes, and what this node's files take of it."""

    total: int
    free: int
    bodies: int
    log: int
    snapshots: int
    reserve: int = 0


def divide(budget: Budget, usage: Usage) -> Room:
    """What queues may use. Neither their own growth nor, within bounds, that of the log and the
    snapshots changes it, so an empty disk of the same size can take a node's place."""
    available = usage.bodies + usage.free
    needed = max(budget.log_bytes - usage.log, budget.log_bytes // 2) + usage.snapshots
    ceiling = available - min(needed, available // 2)
    limit = budget.limit_bytes
    if limit is None:
        margin = min(budget.log_bytes + budget.snapshot_bytes, usage.total // 2)
        unused_margin = max(margin - usage.log - usage.snapshots, margin // 2)
        limit = max(available - unused_margin, budget.least_bytes)
    limit = min(limit, max(ceiling, budget.least_bytes))
    return Room(limit, ceiling, capacity=available - LOG_ROOM_BYTES, free=usage.free)


def log_may_grow(budget: Budget, usage: Usage) -> bool:
    """A long log only saves work, so it gives its room back long before `divide` has none left.
    That takes new snapshots, which must still fit."""
    return usage.free > budget.log_bytes + 2 * usage.snapshots


def require_room(disk: Disk, size: int, written: int = 0) -> None:
    """Raise OSError unless a file that has `written` bytes may take `size` more."""
    kept = min(LOG_ROOM_BYTES, LOG_ROOM_FACTOR * (written + size))
    if not disk.has_room(size + kept):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
