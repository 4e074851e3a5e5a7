"""Single-server membership changes (thesis ch. 4).

A configuration takes effect when it is appended. At most one is uncommitted, and a leader proposes
none before it has committed an entry of its own term (Ongaro, 2015). Consecutive configurations
differ in one member, so their majorities overlap.

A new member starts as a learner, which gets entries and has no vote. The leader promotes it once it
has caught up (§4.2.1). A leader that removes itself leads on, without counting itself, until that
is committed (§4.2.2).

Three things differ from the thesis:

- A member is a node *and* the incarnation of its disk. A node that returns with an empty disk has
  forgotten its votes, so the leader records it as a new learner (`admitted`). Incarnation `UNSEEN`
  reserves the place of a node that has never started.
- A node drops its replica after its removal, and may later get a new one. That one has no vote
  until its log has a later configuration (`Group.may_vote`).
- A leaving node's vote requests leave out its own removal (`Group.advertised_log`).
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import msgspec

from ...errors import Code
from ...plugin import CONTROL, Failure
from ...records import CONFIGURATION, UNSEEN, Configuration, Entry, Member, NodeId
from .state.group import Group, Role
from .state.progress import NEVER, Progress

REMOVED_MAX = 256
"""Number of removed members that group 0 remembers."""

_FIRST_FIELDS = 4
"""The fields of a `Configuration` that are always encoded. Later ones are left out if empty."""

_CHANGING = Failure(Code.BUSY, "a membership change is in progress; retry when it is done")

_encoder = msgspec.msgpack.Encoder()


def first_entry(configuration: bytes) -> Entry:
    """The entry that begins a group's log. It is the same on every replica."""
    return Entry(index=1, term=1, time_us=0, kind=CONFIGURATION, payload=configuration)


def encode(configuration: Configuration) -> bytes:
    """The payload of a CONFIGURATION entry."""
    # Nodes write a partition's first entry independently, so all releases must give equal bytes.
    fields = msgspec.structs.astuple(configuration)
    while len(fields) > _FIRST_FIELDS and not fields[-1]:
        fields = fields[:-1]
    return _encoder.encode(fields)


def reconfigure(
    group: Group, members: Sequence[Member], new_keys: Mapping[NodeId, str] | None = None
) -> Failure | None:
    """Propose `members` as the new configuration. Returns None if it was appended."""
    present = group.configuration
    if group.role is not Role.LEADER or group.transfer.target is not None or present is None:
        return group.not_leader()
    if group.commit < group.leading.first_of_term or group.configurations[-1].at > group.commit:
        return _CHANGING
    ordered = tuple(sorted(members, key=lambda member: member.node))
    differences = _differences(present.members, ordered)
    if differences > 1 or not (differences or new_keys):
        return Failure(Code.MALFORMED, "members change one at a time")
    if not keeps_complete_replica(group, [member.node for member in ordered]):
        return Failure(Code.BUSY, "a replica is still copying its data; retry later")
    removed = present.removed
    if group.group == CONTROL:
        # Include replaced incarnations: a delayed message must not displace their successor.
        stay = {(member.node, member.incarnation) for member in ordered}
        gone = [(member.node, member.incarnation) for member in present.members]
        gone = [pair for pair in gone if pair[1] != UNSEEN and pair not in stay]
        removed = (*removed, *gone)[-REMOVED_MAX:]
    known = {**dict(present.keys), **(new_keys or {})}
    if len(present.keys) == len(present.members):  # A complete list stays complete.
        known = {member.node: "" for member in ordered} | known
    keys = tuple((member.node, known[member.node]) for member in ordered if member.node in known)
    changed = msgspec.structs.replace(present, members=ordered, removed=removed, keys=keys)
    if present.joint:
        # A voter that has lost its disk leaves both sets, which is a single change of each.
        joint = tuple(tuple(n for n in voters if n in changed.voters) for voters in present.joint)
        if not all(joint) or len(changed.voters) > len(present.voters):
            return _CHANGING
        changed = msgspec.structs.replace(changed, joint=joint)
    group.lead(CONFIGURATION, encode(changed))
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


def stable_configuration(group: Group) -> tuple[int, Configuration] | None:
    """Index and configuration of a group we lead, or None while no change may be proposed."""
    ready = group.role is Role.LEADER and group.commit >= group.leading.first_of_term
    if not ready or group.transfer.target is not None or group.configurations[-1].at > group.commit:
        return None
    latest = group.configurations[-1]
    return latest.at, latest.configuration


def keeps_complete_replica(group: Group, staying: Sequence[NodeId]) -> bool:
    """A voter may go only if one that stays is complete, or it could take the last copy of data."""
    if group.node not in staying:
        peers = [peer for peer in group.voting_peers if peer.node in staying]
        return any(peer.match >= group.commit and not peer.incomplete for peer in peers)
    removes = any(m.voter and m.node not in staying for m in group.members.values())
    return not removes or group.is_complete()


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
        recorded.voter and recorded.incarnation in (UNSEEN, newcomer.incarnation),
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
    peer.promotable = False
    if peer.incomplete or not group.turn.application.may_promote(group.group, peer.node):
        return
    # The learner must have the configuration that added it. Until then it may still drop the
    # replica whose entries it acknowledged.
    close = group.log.last_index - group.settings.promotion_entries
    if peer.match < max(close, group.configurations[-1].at):
        peer.close_round = NEVER
    elif peer.close_round == NEVER:
        peer.close_round = group.reads.round
    elif round_number > peer.close_round:
        peer.promotable = True
        if not group.turn.application.promotes_jointly(group.group):
            replace(group, msgspec.structs.replace(group.members[peer.node], voter=True))


def on_committed(group: Group) -> None:
    """Step down once a configuration without our vote is committed (thesis §4.2.2)."""
    if not group.voting and group.configurations[-1].at <= group.commit:
        group.become_follower(group.term, None)
