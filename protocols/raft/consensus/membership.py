"""Single-server membership changes (thesis ch. 4).

A configuration takes effect when it is appended. At most one is uncommitted, and a leader proposes
none before it has committed an entry of its own term (Ongaro, 2015). Consecutive configurations
differ in one member, so their majorities overlap.
"""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from ...errors import Code
from ...plugin import CONTROL, Failure
from ...records import CONFIGURATION, NOOP, Configuration, Entry, Member
from ..messages import Introduce
from ..state.group import Group, Role
from ..state.progress import NEVER, Progress
from .election import is_healthy_voter

REMOVED_MAX = 256
"""Number of removed members that group 0 remembers."""

_encoder = msgspec.msgpack.Encoder()


def first_entry(configuration: bytes) -> Entry:
    """The entry that begins a group's log. It is the same on every replica."""
    return Entry(index=1, term=1, time_us=0, kind=CONFIGURATION, payload=configuration)


def encode(configuration: Configuration) -> bytes:
    """The payload of a CONFIGURATION entry."""
    # Nodes write a partition's first entry independently, so all releases must give equal bytes.
    fields = msgspec.structs.astuple(configuration)
    return _encoder.encode(fields if configuration.initial_plugins else fields[:-1])


def reconfigure(group: Group, members: Sequence[Member]) -> Failure | None:
    """Propose `members` as the new configuration. Returns None if it was appended."""
    present = group.configuration
    if group.role is not Role.LEADER or group.transfer.target is not None or present is None:
        return group.not_leader()
    if group.commit < group.leading.first_of_term or group.configurations[-1][0] > group.commit:
        return Failure(Code.BUSY, "a membership change is in progress; retry when it is done")
    ordered = tuple(sorted(members, key=lambda member: member.node))
    if not 0 < _differences(present.members, ordered) <= 1:
        return Failure(Code.MALFORMED, "members change one at a time")
    if not _keeps_bodies(group, ordered):
        return Failure(Code.BUSY, "message bodies are still being copied; retry later")
    removed = present.removed
    if group.group == CONTROL:
        # Include replaced incarnations: a delayed Introduce must not displace their successor.
        stay = {(member.node, member.incarnation) for member in ordered}
        gone = [(member.node, member.incarnation) for member in present.members]
        gone = [pair for pair in gone if pair[1] and pair not in stay]
        removed = (*removed, *gone)[-REMOVED_MAX:]
    group.lead(
        CONFIGURATION, encode(msgspec.structs.replace(present, members=ordered, removed=removed))
    )
    return None


def committed(group: Group) -> tuple[int, Configuration] | None:
    """The latest configuration that is known to be committed, and its index."""
    for found in reversed(group.configurations):
        if found.at <= group.commit:
            return found.at, found.configuration
    return None


def removed(control: Group, member: Member) -> bool:
    """Whether the removal of this incarnation is committed."""
    known = committed(control)
    return known is not None and (member.node, member.incarnation) in known[1].removed


def should_route_to(control: Group, message: Introduce, removed: bool) -> bool:
    """Whether messages for the sender's name should go to the address it announced.

    True for the recorded incarnation, and for a removed one whose name is unused. While no other
    node leads, our configuration may be stale or missing, so any node of our cluster is believed.
    """
    newcomer = message.member
    recorded = control.members.get(newcomer.node)
    if removed:
        return recorded is None
    unsure = bool(message.cluster) and control.leader in (None, newcomer.node)
    return unsure or (recorded is not None and recorded.incarnation in (0, newcomer.incarnation))


def stable_configuration(group: Group) -> tuple[int, Configuration] | None:
    """Index and configuration of a group we lead, or None while no change may be proposed."""
    ready = group.role is Role.LEADER and group.commit >= group.leading.first_of_term
    if not ready or group.transfer.target is not None or group.configurations[-1][0] > group.commit:
        return None
    latest = group.configurations[-1]
    return latest.at, latest.configuration


def _keeps_bodies(group: Group, members: Sequence[Member]) -> bool:
    """A voter that is removed may have the only copy of a body file."""
    staying = [member.node for member in members]
    if group.node not in staying:
        return not group.replica.body_files.live or any(
            peer.match >= group.commit and not peer.incomplete for peer in group.voting_peers
        )
    removes = any(m.voter and m.node not in staying for m in group.members.values())
    return not removes or group.turn.has_bodies(group.group)


def _differences(old: Sequence[Member], new: Sequence[Member]) -> int:
    """Count the members that were added, removed or changed."""
    before = {member.node: member for member in old}
    after = {member.node: member for member in new}
    return sum(after.get(node) != member for node, member in before.items()) + sum(
        node not in before for node in after
    )


def replace(group: Group, member: Member) -> Failure | None:
    """Propose replacing the member of the same name with `member`."""
    return reconfigure(
        group, [member if old.node == member.node else old for old in group.members.values()]
    )


def admitted(recorded: Member, newcomer: Member) -> Member:
    """The member to record when a node with a known name introduces itself.

    A node seen for the first time keeps its reserved vote. A different incarnation has lost its
    votes and acknowledged entries, so it returns as a learner. Endpoints are updated in all cases.
    """
    return Member(
        newcomer.node,
        newcomer.incarnation,
        recorded.voter and recorded.incarnation in (0, newcomer.incarnation),
        newcomer.client_endpoint or recorded.client_endpoint,
        newcomer.peer_endpoint or recorded.peer_endpoint,
        newcomer.publish_endpoint or recorded.publish_endpoint,
    )


def consider_newcomer(group: Group, newcomer: Member) -> None:
    """As leader, record a member's new incarnation or endpoints."""
    recorded = group.members.get(newcomer.node)
    if group.role is Role.LEADER and recorded is not None:
        member = admitted(recorded, newcomer)
        if member != recorded:
            # A refusal is harmless: the node repeats its introduction.
            replace(group, member)


def consider_promotion(group: Group, peer: Progress, round_number: int) -> None:
    """Promote a learner that stayed near the end of the log for a full round (thesis §4.2.1)."""
    if not group.turn.promotable(group.group, peer.node):
        return
    # The learner must have the configuration that added it. Until then it may still drop the
    # replica whose entries it acknowledged.
    close = group.log.last_index - group.settings.promotion_entries
    if peer.match < max(close, group.configurations[-1][0]):
        peer.close_round = NEVER
    elif peer.close_round == NEVER:
        peer.close_round = group.reads.round
    elif round_number > peer.close_round:
        replace(group, msgspec.structs.replace(group.members[peer.node], voter=True))


def consider_demotion(group: Group, peer: Progress) -> None:
    """Make a voter that lost acknowledged entries a learner until it is refilled.

    If the other voters could not commit that change, it is refilled as a voter instead.
    """
    if peer.match >= group.commit:
        peer.rolled_back = False
        return
    healthy = group.voting + sum(is_healthy_voter(group, node) for node in group.peers)
    # Never down to one voter. Older nodes and `recover` rely on both of two having every commit.
    if group.voters > 2 and 2 * healthy > group.voters - 1:
        learner = msgspec.structs.replace(group.members[peer.node], voter=False)
        if replace(group, learner) is None:
            peer.rolled_back, peer.close_round = False, NEVER


def on_committed(group: Group) -> None:
    """Step down once a configuration without our vote is committed (thesis §4.2.2)."""
    if not group.voting and group.configurations[-1][0] <= group.commit:
        group.become_follower(group.term, None)


def tick(group: Group) -> None:
    """Append a no-op to persist the log time."""
    group.lead(NOOP, b"")
