"""Refuses the removal of a node if that would leave any group without a quorum."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence

from ..errors import Code
from ..plugin import CONTROL, Failure
from ..records import GroupId, Member, NodeId
from .machine import PlacementTable
from .zones import choose_voters


def check_removal(
    table: PlacementTable,
    members: Mapping[NodeId, Member],
    live: Collection[NodeId],
    leaving: Sequence[NodeId],
) -> Failure | None:
    """`members` are those of group 0, and `live` the ones that respond to its leader.

    The failure is BUSY because it may pass: a node may only be restarting.
    """
    staying = tuple(node for node in table.placeable() if node not in leaving)
    staying = staying or tuple(node for node in table.staying() if node not in leaving)
    if table.found is None or not staying:
        return None  # the table refuses these itself
    names, down = ", ".join(leaving), [node for node in members if node not in live]
    detail = ("quorum", *down)
    stuck = []
    for row in table.groups.values():
        voters = {
            node: node in live and incarnation in (0, members[node].incarnation)
            for node, incarnation, voter in row.members
            if voter
        }
        if any(node in voters for node in leaving) and not _majority(voters.values()):
            stuck.append(row.group)
    if stuck:
        text = (
            f"cannot remove {names}: there is no quorum to move the data of {_groups(stuck)}. Start"
            f" {', '.join(down) or 'the missing voters'}, or run 'coterie recover' if the disks"
            " are lost"
        )
        return Failure(Code.BUSY, text, detail)
    if not any(node in live for node in leaving):
        return None  # a node that is down contributes to no quorum
    control = [node for node in staying if node in members and members[node].voter] or staying
    if table.has_zones():
        present = [node for node, member in members.items() if member.voter]
        control = choose_voters(present, table.zones(staying), list(live))
    after = (control, *table.target_on(staying))
    lost = [
        group
        for group, nodes in enumerate(after, start=CONTROL)
        if not _majority([node in live for node in nodes])
    ]
    if not lost:
        return None
    text = (
        f"removing {names} would leave {_groups(lost)} without a quorum. First start or remove the"
        f" nodes that are down: {', '.join(down)}"
    )
    return Failure(Code.BUSY, text, detail)


def _majority(votes: Collection[bool]) -> bool:
    return 2 * sum(votes) > len(votes)


def _groups(groups: Sequence[GroupId]) -> str:
    return ("groups " if len(groups) > 1 else "group ") + ", ".join(map(str, groups))
