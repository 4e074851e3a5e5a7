"""Computes the next change that takes a group towards its desired members.

A node joins as a learner, and Raft promotes it when it has caught up. All desired nodes are voters
before another voter is removed. A leaving leader first transfers leadership.

With zones, the voters change all at once instead (`raft/consensus/joint.py`).
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from ..records import VOTERS_MAX, Configuration, Member, NodeId
from .machine import Node, Placed

VOTERS_MIN = 3


class Reconfigure(NamedTuple):
    """The next configuration. `keys` has the public key of a new member of group 0."""

    members: tuple[Member, ...]
    keys: Mapping[NodeId, str] | None = None


class ChangeVoters(NamedTuple):
    """Make these the only voters, by joint consensus."""

    voters: tuple[NodeId, ...]


class Leave(NamedTuple):
    """This leader must leave: transfer leadership to the first healthy successor."""

    successors: tuple[NodeId, ...]


class Wait(NamedTuple):
    """A member has to join or catch up first."""


class Settled(NamedTuple):
    """The configuration is what it should be."""


Step = Reconfigure | ChangeVoters | Leave | Wait | Settled


def without(members: Iterable[Member], node: NodeId) -> tuple[Member, ...]:
    return tuple(member for member in members if member.node != node)


def next_step(
    us: NodeId,
    present: Sequence[Member],
    wanted: Sequence[NodeId],
    known: Mapping[NodeId, Member],
    removed: Collection[tuple[NodeId, int]],
    jointly: bool = False,
) -> Step:
    """The next step for a partition we lead, whose committed members are `present`.

    `known` and `removed` are group 0's current and former members. They decide every incarnation
    except our own.
    """
    here = {member.node: member for member in present}
    for member in present:
        recorded = known.get(member.node) if member.node != us else None
        if recorded and recorded.incarnation not in (0, member.incarnation):
            if member.incarnation and (member.node, member.incarnation) not in removed:
                return Wait()  # our view of group 0 is older than this member
            # A node seen for the first time has never voted. Any other has lost its data.
            voter = member.voter and member.incarnation == 0
            renewed = Member(member.node, recorded.incarnation, voter)
            return Reconfigure((*without(present, member.node), renewed))
    for member in present:
        if not member.voter and member.node not in wanted:
            return Reconfigure(without(present, member.node))
    for node in wanted:
        if node not in here and node in known and known[node].incarnation:
            return Reconfigure((*present, Member(node, known[node].incarnation, voter=False)))
    if jointly and sorted(wanted) != [member.node for member in present if member.voter]:
        return ChangeVoters(tuple(wanted))
    if not all(node in here and here[node].voter for node in wanted):
        return Wait()
    for member in present:
        if member.node not in wanted and member.node != us:
            return Reconfigure(without(present, member.node))
    if us not in wanted:
        return Leave(tuple(wanted))
    # Even if a voter has never joined: it may never start, and other moves are waiting.
    return Settled()


def next_control_step(
    us: NodeId,
    present: Sequence[Member],
    nodes: Mapping[NodeId, Node],
    groups: Collection[Placed],
    reserved: Collection[NodeId] = (),
    away: Collection[NodeId] = (),
    jointly: bool = False,
    dead: Collection[NodeId] = (),
) -> Step:
    """The next step for group 0, which a node leaves only after all its partitions. `reserved` are
    the members that were added without a key, and have none yet. `away` are the silent members
    that admit only the keys that they know. If voters change `jointly`, only learners leave."""
    here = {member.node: member for member in present}
    for row in nodes.values():
        if row.key and row.node in reserved:
            return Reconfigure(tuple(present), {row.node: row.key})
        if row.state == "joining" and row.node not in here:
            newcomer = Member(
                row.node,
                incarnation=0,
                voter=False,
                client_endpoint=row.client_endpoint,
                peer_endpoint=row.peer_endpoint,
                publish_endpoint=row.publish_endpoint,
            )
            return Reconfigure((*present, newcomer), {row.node: row.key} if row.key else None)
    leaving = [
        member.node
        for member in present
        if (member.node not in nodes or nodes[member.node].state == "leaving")
        and not (jointly and member.voter)
        and not any(row.concerns(member.node) for row in groups)
        and (
            member.node in dead
            or not any(_strands(member.node, one, present, nodes) for one in away)
        )
    ]
    for node in leaving:
        if node != us:
            return Reconfigure(without(present, node))
    if leaving:
        successors = [member.node for member in present if member.voter and member.node != us]
        return Leave(tuple(successors))
    return Settled()


def demotion(
    present: Sequence[Member], dead: Collection[NodeId], live: Collection[NodeId]
) -> Reconfigure | None:
    """Make a dead voter of group 0 a learner, once enough others vote to survive the next loss."""
    voters = [member.node for member in present if member.voter]
    node = next((node for node in voters if node in dead and node not in live), None)
    running = sum(voter in live for voter in voters)
    if node is None or running < VOTERS_MIN or 2 * running < len(voters):
        return None
    return Reconfigure(tuple(replace(one, voter=one.voter and one.node != node) for one in present))


def _strands(
    leaving: NodeId, away: NodeId, present: Sequence[Member], nodes: Mapping[NodeId, Node]
) -> bool:
    """Whether `away` might know no member's key once `leaving` is gone.

    We cannot tell which additions it has missed. But if it knows any other member, it knows the
    oldest, so one of that age has to stay.
    """
    added = {m.node: nodes[m.node].added for m in present if m.incarnation and m.node in nodes}
    if leaving not in added or away not in added or nodes[away].state == "leaving":
        return False
    return all(at > added[leaving] for node, at in added.items() if node not in (leaving, away))


def may_vote(
    present: Configuration,
    node: NodeId,
    nodes: Mapping[NodeId, Node],
    dead: Collection[NodeId] = (),
) -> bool:
    """Whether a caught-up learner of group 0 should become a voter.

    A dead voter counts until its `demotion`. It may return first, and would then be one too many.
    """
    row = None if node in dead else nodes.get(node)
    voters = [member.node for member in present.members if member.voter]
    staying = [n for n in voters if n in nodes and nodes[n].state != "leaving"]
    return row is not None and row.state != "leaving" and len(staying) < VOTERS_MAX
