"""Decides which partitions move next.

At most two move at a time, which limits the load that adding or removing a node causes.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence

from ..records import NodeId
from .machine import Placed
from .messages import Place
from .ring import place

MOVING_MAX = 2


def plan(nodes: Sequence[NodeId], groups: Collection[Placed], replication: int) -> list[Place]:
    """The placements to record now. Changing only the preferred leader is not a move."""
    wanted = place(tuple(nodes), len(groups), replication) if nodes else ()
    moving = sum(row.moving for row in groups)
    places = []
    for row, new in zip(groups, wanted, strict=False):
        if new == row.nodes:
            continue
        moves = sorted(new) != [member[0] for member in row.members]
        if moves and not row.moving:
            if moving >= MOVING_MAX:
                continue
            moving += 1
        places.append(Place(row.group, new))
    return places
