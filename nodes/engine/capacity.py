"""Tells the planner of moves what this node can hold, and what each of its replicas takes."""

from __future__ import annotations

from ...protocols.limits.shortages import Level
from ...protocols.placement.messages import Capacity, RoomReport
from ...protocols.placement.sizes import sizes_of
from ...protocols.raft.snapshotting.snapshots import Snapshots


def capacity_report(
    capacity: Capacity, use: Level, volatile_bytes: int, snapshots: Snapshots
) -> RoomReport:
    """This node's report. Its sizes leave as much of `capacity.memory` as it can take before it is
    short. Volatile values count as free, because they give way to other data.

    An arriving snapshot counts for its own group. Otherwise its memory would be charged to the
    other groups too, and a move that fits would be given up.
    """
    arriving = {group: incoming.made for group, incoming in snapshots.incoming.items()}
    left = use.limit - use.reserve - use.used + volatile_bytes
    sizes = sizes_of({**snapshots.replicas, **arriving}, capacity.memory - left)
    return RoomReport(capacity, tuple(sizes.items()))
