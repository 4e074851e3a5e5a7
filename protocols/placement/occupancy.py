"""Decides whether more partitions fit on a node, from the nodes' capacities and replicas' sizes.

A node may take a partition if it then uses at most nine tenths of each limit less its reserve, so
that the data can grow. It may also become as full as a node that has all of the same partitions.
Otherwise a new machine could not replace a dead one in a nearly full cluster of three.

Every node holds group 0, so that group's size counts on each.

The planner, `coterie status` and `coterie member remove` all use this rule.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from ..plugin import CONTROL
from ..records import GroupId, NodeId
from .messages import Capacity, RoomReport, Size

FULLEST = 0.9

TOLERANCE = 0.03
"""Equal machines have slightly different limits."""

MEMORY_SPREAD_BYTES, MEMORY_SPREAD_DIVISOR = 16 << 20, 6
"""A process limit leaves equal nodes different amounts of memory, by what each has mapped. On a
small node that is more than `TOLERANCE`. The smaller of these two bounds counts."""

GIVE_UP_MARGIN = 0.06
"""A move under way is given up once the data has grown by this much more than a start allows."""

RESOURCES = ("memory", "memory for queues", "memory for caches", "disk space", "memory")
"""In the order of the fields of `Capacity`."""


class Lack(NamedTuple):
    """The node needs a limit that is higher by `bytes`."""

    node: NodeId
    resource: str
    bytes: int


class Occupancy:
    """`holders` are the nodes that have each partition, or are getting it."""

    def __init__(
        self, reports: Mapping[NodeId, RoomReport], holders: Mapping[GroupId, Iterable[NodeId]]
    ) -> None:
        self.reports = reports
        self._sizes: dict[GroupId, Size] = {}
        for report in reports.values():
            for group, size in report.sizes:
                known = self._sizes.get(group, size)
                self._sizes[group] = max(known, size, key=_total)  # A replica may be behind.
        self.held: dict[NodeId, dict[GroupId, None]] = {}
        for group, nodes in holders.items():
            for node in nodes:
                self.add(node, group)

    def add(self, node: NodeId, group: GroupId) -> None:
        self.held.setdefault(node, {})[group] = None

    def lack(
        self,
        node: NodeId,
        groups: Iterable[GroupId],
        givers: Sequence[NodeId],
        margin: float = 0.0,
    ) -> Lack | None:
        """What a node that has reported lacks to hold these groups. `givers` have the new ones."""
        groups = list(groups)
        used = self._used(groups)
        theirs = [
            self._ratios(giver, self.reports[node].capacity)
            for giver in givers
            if giver in self.reports and all(group in self.held.get(giver, ()) for group in groups)
        ]
        for index, limit in enumerate(_limits(self.reports[node].capacity)):
            allowed = max([FULLEST, *(ratios[index] + TOLERANCE for ratios in theirs)]) + margin
            if 0 < allowed * limit < used[index]:
                return Lack(node, RESOURCES[index], int(used[index] / allowed) - limit + 1)
        return None

    def _used(self, groups: Iterable[GroupId]) -> tuple[int, ...]:
        """What these partitions and group 0 use of each limit."""
        sizes = [self._sizes[group] for group in (CONTROL, *groups) if group in self._sizes]
        queues = sum(size.queues for size in sizes)
        caches = sum(size.caches for size in sizes)
        disk = sum(size.disk for size in sizes)
        other = sum(size.other for size in sizes)
        return queues + caches, queues, caches, disk, queues + caches + other

    def _ratios(self, giver: NodeId, taker: Capacity) -> list[float]:
        """How full the giver is. With about the taker's memory, it counts as having the same."""
        used = self._used(self.held.get(giver, ()))
        own = self.reports[giver].capacity
        pool, memory = _level(own.pool, taker.pool), _level(own.memory, taker.memory)
        limits = _limits(replace(own, pool=pool, memory=memory))
        return [part / limit if limit else 0.0 for part, limit in zip(used, limits, strict=True)]


def _level(givers: int, takers: int) -> int:
    spread = min(MEMORY_SPREAD_BYTES, givers // MEMORY_SPREAD_DIVISOR)
    return takers if givers - spread <= takers < givers else givers


def _limits(capacity: Capacity) -> tuple[int, ...]:
    return capacity.pool, capacity.queues, capacity.caches, capacity.disk, capacity.memory


def _total(size: Size) -> int:
    return size.queues + size.caches + size.disk + size.other
