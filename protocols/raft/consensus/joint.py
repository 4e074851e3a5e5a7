"""Joint consensus: changes of several voters at once (paper §6).

Replacing one of three voters in single steps passes through four. Two of those share a zone, and
its loss stops the group. A *joint* configuration needs a majority of the old voters and a majority
of the new ones, so it tolerates whatever both tolerate.

The leader enters it once the new voters have caught up as learners. Any leader may leave it once it
is committed. The rules of `membership.py` hold for both entries.
"""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import replace

from ...plugin import CONTROL
from ...records import CONFIGURATION, NodeId
from . import membership
from .state.group import Group


def enter(group: Group, voters: Sequence[NodeId]) -> bool:
    """Begin the change to `voters`. False if they are not ready, or another change is under way."""
    stable = membership.stable_configuration(group)
    if stable is None or group.joint:
        return False
    present = stable[1]
    added = [node for node in voters if node not in present.voters]
    healthy = sum(node == group.node or group.is_healthy_voter(node) for node in voters)
    has_majority = 2 * (healthy + len(added)) > len(voters)
    if not (has_majority and all(_is_promotable(group, node) for node in added)):
        return False
    members = tuple(replace(one, voter=one.voter or one.node in added) for one in present.members)
    joint = replace(present, members=members, joint=(present.voters, tuple(sorted(voters))))
    group.lead(CONFIGURATION, membership.encode(joint))
    return True


def _is_promotable(group: Group, node: NodeId) -> bool:
    peer = group.peers.get(node)
    return (
        peer is not None
        and peer.promotable
        and peer.match >= group.configurations[-1].at
        and group.turn.is_recent(peer.last_contact_beat)
    )


def leave(group: Group) -> bool:
    """End the change. The old voters leave a partition, and become learners of group 0."""
    stable = membership.stable_configuration(group)
    if stable is None or not group.joint:
        return False
    present, (_, voters) = stable[1], group.joint
    if not membership.keeps_complete_replica(group, voters):
        return False
    members = tuple(
        replace(member, voter=member.node in voters)
        for member in present.members
        if member.node in voters or not member.voter or group.group == CONTROL
    )
    group.lead(CONFIGURATION, membership.encode(replace(present, members=members, joint=())))
    return True
