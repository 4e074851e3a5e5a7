"""Whether the nodes have room for the partitions that they would get, from their reports. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import lru_cache

from ....clients.config.parsing import describe_bytes
from ....protocols.placement.balance import place_evenly
from ....protocols.placement.occupancy import Lack, Occupancy
from ....protocols.placement.plugin import REPLICATION
from ....protocols.placement.ring import Placement
from ....protocols.placement.zones import spread
from ...monitoring.reasons import Cause, Reason, describe_groups
from ..report import Report
from .zones import dead_members


class Forecast:
    """Predicts the moves after the loss of a node."""

    def __init__(self, reports: Mapping[str, Report]) -> None:
        rooms = {node: one.placement.room for node, one in reports.items() if one.placement.room}
        self._reports = {node: room.report for node, room in rooms.items()}
        self.nodes: list[str] = []
        """The members that get partitions."""
        if not self._reports:
            return
        newest = max(rooms, key=lambda node: reports[node].control.applied)
        placement = reports[newest].placement
        dead = dead_members(reports[newest])
        states = placement.nodes
        self.nodes = [node for node in states if states[node] == "member" and node not in dead]
        self._zones = placement.zones
        self._holders: Placement = rooms[newest].holders
        self._occupancy = Occupancy(self._reports, dict(enumerate(self._holders, start=1)))

    def is_repaired(self, lost: str) -> bool:
        """Whether the other nodes could hold as many copies, in as many zones."""
        rest = [node for node in self.nodes if node != lost]
        zones_before = min(REPLICATION, self._count_zones(self.nodes))
        return len(rest) >= REPLICATION and self._count_zones(rest) >= zones_before

    def _count_zones(self, nodes: Sequence[str]) -> int:
        return len({self._zones.get(node, "") for node in nodes} - {""})

    def lacks_without(self, lost: str) -> list[Lack]:
        """What the other nodes lack to take over a node's partitions."""
        rest = tuple(node for node in self.nodes if node != lost)
        if not rest or not self._holders or self._anyone_fits(lost, rest):
            return []
        target = _target(self._holders, rest, tuple(self._zones.items()))
        lacks = [self._lack(node, target, lost) for node in rest if node in self._reports]
        return [lack for lack in lacks if lack is not None]

    def _anyone_fits(self, lost: str, rest: Sequence[str]) -> bool:
        """Whether each node could take all of them. That saves most clusters the placement."""
        held = self._occupancy.held
        return not any(
            self._occupancy.lack(node, held.get(node, {}) | held.get(lost, {}), ())
            for node in rest
            if node in self._reports
        )

    def _lack(self, node: str, target: Placement, lost: str) -> Lack | None:
        groups = [group for group, nodes in enumerate(target, start=1) if node in nodes]
        new = [self._holders[group - 1] for group in groups if node not in self._holders[group - 1]]
        givers = [giver for nodes in new for giver in nodes if giver != lost]
        return self._occupancy.lack(node, groups, list(dict.fromkeys(givers))) if new else None


@lru_cache(maxsize=128)
def _target(
    holders: Placement, nodes: tuple[str, ...], zones: tuple[tuple[str, str], ...]
) -> Placement:
    if zones:
        return spread(holders, nodes, dict(zones), REPLICATION)
    return place_evenly(nodes, len(holders), REPLICATION)


def describe(lack: Lack) -> str:
    return f"{lack.node} lacks {describe_bytes(lack.bytes)} of {lack.resource}"


def problems(reports: Mapping[str, Report]) -> list[Reason]:
    """The moves that wait for room. If none does, the losses that could not be repaired."""
    return list(_waiting(reports)) or list(_unrepairable(Forecast(reports)))


def waiting_groups(reasons: Iterable[Reason]) -> set[int]:
    """The groups whose moves wait for room."""
    return {group for one in reasons if one.code == Cause.MOVE_WAITS for group in one.groups}


def _waiting(reports: Mapping[str, Report]) -> Iterator[Reason]:
    lacks: dict[str, dict[int, Lack]] = {}
    for report in reports.values():
        room = report.placement.room
        for group, node, resource, size in room.waiting if room else ():
            lacks.setdefault(node, {})[group] = Lack(node, resource, size)
    for node, by_group in lacks.items():
        groups = sorted(by_group)
        least = min(by_group.values(), key=lambda lack: lack.bytes)
        message = (
            f"{node} waits for room to copy {describe_groups(groups)}, and lacks at least"
            f" {describe_bytes(least.bytes)} of {least.resource}"
        )
        step = f"{_step(least)}; the move then starts by itself"
        yield Reason(Cause.MOVE_WAITS, message, step, tuple(groups))


def _unrepairable(forecast: Forecast) -> Iterator[Reason]:
    lacks = {
        node: found
        for node in forecast.nodes
        if forecast.is_repaired(node) and (found := forecast.lacks_without(node))
    }
    if lacks:
        worst = max(lacks, key=lambda node: max(lack.bytes for lack in lacks[node]))
        lack = max(lacks[worst], key=lambda lack: lack.bytes)
        message = (
            f"the cluster has no room to repair the loss of {' or '.join(lacks)}: without {worst},"
            f" {describe(lack)}"
        )
        yield Reason(Cause.NO_ROOM_TO_REPAIR, message, _step(lack))


def _step(lack: Lack) -> str:
    return f"add a node, give {lack.node} more {lack.resource}, or delete data"
