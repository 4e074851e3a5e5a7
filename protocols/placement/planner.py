"""Decides which partitions move next.

At most two move at a time, which limits the load that adding or removing a node causes.
"""

from __future__ import annotations

from collections.abc import Collection

from ..records import NodeId
from .machine import Placed
from .messages import Place
from .ring import Placement

MOVING_MAX = 2


def plan(
    wanted: Placement, groups: Collection[Placed], dead: Collection[NodeId] = ()
) -> list[Place]:
    """The placements to record now. Changing only the preferred leader is not a move.

    The partitions that lack a copy come first.
    """
    moving = sum(row.moving for row in groups)
    places = []
    rows = zip(groups, wanted, strict=False)
    for row, new in sorted(rows, key=lambda pair: not any(map(pair[0].concerns, dead))):
        if not new or new == row.nodes:
            continue
        moves = sorted(new) != [member[0] for member in row.members]
        if moves and not row.moving:
            if moving >= MOVING_MAX:
                continue
            moving += 1
        places.append(Place(row.group, new))
    return places
