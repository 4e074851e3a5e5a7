"""Decides which partitions move next.

At most two move at a time, which limits the load that adding or removing a node causes.

A move must also fit on its new nodes (`occupancy.py`). One that does not
fit does not begin, so it holds up no other. One that outgrows its node is given up, before that
node refuses writes.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import NamedTuple

from ..records import GroupId, NodeId
from .machine import Placed
from .messages import Place, RoomReport
from .occupancy import GIVE_UP_MARGIN, Lack, Occupancy
from .ring import Placement

MOVING_MAX = 2


class Plan(NamedTuple):
    """The placements to record now, and what each waiting move lacks."""

    places: list[Place]
    waiting: dict[GroupId, Lack]


def plan(
    wanted: Placement,
    groups: Collection[Placed],
    dead: Collection[NodeId] = (),
    reports: Mapping[NodeId, RoomReport] | None = None,
) -> Plan:
    """Changing only the preferred leader is not a move. Without `reports`, every move fits.

    The partitions that lack a copy come first.
    """
    holders = {row.group: _holders(row) for row in groups}
    occupancy = None if reports is None else Occupancy(reports, holders)
    moving = sum(row.moving and _can_advance(row, occupancy) for row in groups)
    found = Plan([], {})
    rows = zip(groups, wanted, strict=False)
    for row, new in sorted(rows, key=lambda pair: not any(map(pair[0].concerns, dead))):
        if occupancy is not None and (lack := _outgrown(row, occupancy)):
            found.places.append(Place(row.group, _staying_put(row)))
            found.waiting[row.group] = lack
            continue
        if not new or new == row.nodes:
            continue
        takers = [node for node in new if node not in row.nodes and node not in row.voters]
        if occupancy is not None and takers:
            if not _is_known(row, takers, occupancy):
                continue
            if lack := _lack(row, takers, occupancy):
                found.waiting[row.group] = lack
                continue
        moves = sorted(new) != [member[0] for member in row.members]
        if moves and not row.moving:
            if moving >= MOVING_MAX:
                continue
            moving += 1
        found.places.append(Place(row.group, new))
        if occupancy is not None:
            for node in takers:
                occupancy.add(node, row.group)
    return found


def _holders(row: Placed) -> list[NodeId]:
    return [*row.nodes, *row.voters]


def _learners(row: Placed) -> list[NodeId]:
    """The nodes that a partition is on its way to."""
    return [node for node in row.nodes if node not in row.voters]


def _can_advance(row: Placed, occupancy: Occupancy | None) -> bool:
    """A move to a silent node causes no load."""
    return occupancy is None or all(node in occupancy.reports for node in _learners(row))


def _is_known(row: Placed, takers: list[NodeId], occupancy: Occupancy) -> bool:
    """Whether the new nodes have reported their capacity, and a majority the partition's size."""
    reported = sum(node in occupancy.reports for node in row.voters)
    return 2 * reported > len(row.voters) and all(node in occupancy.reports for node in takers)


def _lack(
    row: Placed, takers: list[NodeId], occupancy: Occupancy, margin: float = 0.0
) -> Lack | None:
    for node in takers:
        groups = {**occupancy.held.get(node, {}), row.group: None}
        if lack := occupancy.lack(node, groups, row.voters, margin):
            return lack
    return None


def _outgrown(row: Placed, occupancy: Occupancy) -> Lack | None:
    """What a move under way lacks. One that only restores a lost disk's copy is never given up."""
    learners = _learners(row)
    if len(row.voters) < len(row.nodes) or not _is_known(row, learners, occupancy):
        return None
    return _lack(row, learners, occupancy, GIVE_UP_MARGIN)


def _staying_put(row: Placed) -> tuple[NodeId, ...]:
    """The present voters, with the preferred leader still first."""
    return tuple(
        sorted(row.voters, key=lambda node: (node not in row.nodes[:1], node not in row.nodes))
    )
