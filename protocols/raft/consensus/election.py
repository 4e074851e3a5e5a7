"""Pre-votes, votes and leadership transfer (paper §5.2, §5.4.1; thesis §3.10, §4.2.3, §9.6).

A vote, our own included, is used only once it is durable, and counts only if the voter's
incarnation is the recorded one. A node that heard from a leader within the minimum election timeout
ignores vote requests, except during a transfer. So does one whose leader has grace (`detector.py`).
"""

from __future__ import annotations

from ...plugin import FOREVER, NodeId
from ..messages import PreVoteResponse, RequestPreVote, RequestVote, TimeoutNow, VoteResponse
from ..state.group import Group, Role
from ..state.vote_guard import Position, VoteGuard


def on_election_timeout(group: Group) -> None:
    """Start a pre-vote. A learner only forgets its leader."""
    if group.leader_has_grace():
        group.wait_for_leader()
        return
    if _transfer_has_grace(group) or _cannot_store_vote(group):
        group.reset_election_timer()
        return
    if not group.may_campaign:
        group.set_deadline(FOREVER)
        group.forget_leader()
        return
    group.become_pre_candidate()
    if group.voting:
        _count_pre_vote(group, group.node)
    if group.role is Role.PRE_CANDIDATE:
        _request_pre_votes(group)


def _transfer_has_grace(group: Group) -> bool:
    """Whether we voted for the target of a transfer, and its election may be only slow. A handover
    is valid for that one term, so another election would lose the volatile values."""
    term, voted_at = group.transfer.vote
    if term != group.term or group.leader is not None:
        return False
    waited_s = group.turn.port.now() - voted_at
    if group.vote == group.node:
        return group.role is Role.CANDIDATE and waited_s < group.settings.peer_grace_s
    return group.turn.detector.leader_has_grace(group.vote, waited_s, paused_s=0.0)


def _cannot_store_vote(group: Group) -> bool:
    """Whether a full disk holds up our candidacy. We cannot win, and restarted voters would wait
    for us as long as we show them a longer log (`vote_guard.py`)."""
    # Not `votes`: a long stall drops held responses, and our own vote is one of them.
    is_waiting = group.role is Role.CANDIDATE and not group.is_state_durable()
    return is_waiting and group.turn.port.disk_full()


def _request_pre_votes(group: Group) -> None:
    for node in other_voters(group):
        group.turn.port.send(node, _pre_vote_request(group))


def other_voters(group: Group) -> list[NodeId]:
    """The other voters whose incarnation is recorded."""
    return [
        member.node
        for member in group.members.values()
        if member.voter and member.incarnation and member.node != group.node
    ]


def guard_permits(group: Group, last_term: int, last_index: int) -> bool:
    """Whether this replica may support a candidate with that log (`vote_guard.py`)."""
    guard = _running_guard(group)
    others = other_voters(group) if group.members else None
    return guard is None or guard.permits((last_term, last_index), others)


def _running_guard(group: Group) -> VoteGuard | None:
    """The guard, if any, with its clock brought up to date."""
    if group.guard is not None:
        step_max_s = max(group.timeout_s, group.settings.election_timeout_max_s)
        group.guard.tick(group.turn.port.now(), step_max_s)
    return group.guard


def _note_log(group: Group, sender: NodeId, message: RequestPreVote | RequestVote) -> None:
    if guard := _running_guard(group):
        guard.on_candidate(sender, (message.last_term, message.last_index))


def _pre_vote_request(group: Group) -> RequestPreVote:
    last_term, last_index = _advertised_log(group)
    return RequestPreVote(group.group, group.term + 1, last_index, last_term)


def _advertised_log(group: Group) -> Position:
    """A leaving node shows the index before its removal. Voters that have the removal can elect one
    of themselves, and restarted ones would wait for a longer log (`vote_guard.py`).

    The term is the real one, so every voter that lacks the removal and is behind can support us.
    """
    index = group.configurations[-1].at - 1 if group.is_leaving else group.log.last_index
    return group.log.last_term, index


def campaign(group: Group, transfer: bool) -> None:
    """Start an election.

    The requests wait until term, vote and log are durable. Otherwise a candidate could win with a
    log that lacks entries it advertised.
    """
    group.become_candidate()
    term = group.term
    turn = group.turn
    last_term, last_index = _advertised_log(group)
    if transfer:
        group.transfer.on_vote(term, turn.port.now())
    for node in other_voters(group):
        turn.send_when_durable(
            node, RequestVote(group.group, term, last_index, last_term, transfer)
        )
    own_vote = VoteResponse(group.group, term, granted=True, incarnation=group.incarnation)
    turn.send_when_durable(group.node, own_vote)


def _end_grace(group: Group) -> None:
    """Our leader campaigns, so it has stepped down. It has waited an election timeout since, which
    leaves us only the random part of ours."""
    group.forget_leader()
    random_s = group.timeout_s - group.settings.election_timeout_min_s
    group.set_deadline(min(group.deadline, group.turn.port.now() + random_s))


def on_request_pre_vote(group: Group, sender: NodeId, message: RequestPreVote) -> None:
    if sender == group.leader and message.term > group.term and group.leader_has_grace():
        _end_grace(group)
    if group.has_recent_leader() or not group.may_vote:
        return
    _note_log(group, sender, message)
    up_to_date = group.log.up_to_date(message.last_index, message.last_term)
    if group.leader_has_grace():
        if not up_to_date and group.voting:
            # Only to show our log: a restarted voter's guard may end before we campaign.
            _request_pre_votes(group)
        return
    granted = message.term > group.term and up_to_date
    granted = granted and guard_permits(group, message.last_term, message.last_index)
    term = message.term if granted else group.term
    group.respond(sender, PreVoteResponse(group.group, term, granted, group.incarnation))
    behind = message.last_term == group.log.last_term and message.last_index < group.log.last_index
    if behind and group.leader is not None and group.settings.hedge_s:
        # A standby noticed the leader's silence first, but cannot win. Campaign in its place.
        group.set_deadline(group.turn.port.now())
    backed_off = group.timeout_s > group.settings.election_timeout_max_s
    if not up_to_date and group.voting and backed_off and not _cannot_store_vote(group):
        # Our next request may come after the sender's restart grace, so show it our log now.
        group.turn.port.send(sender, _pre_vote_request(group))


def on_pre_vote_response(group: Group, sender: NodeId, message: PreVoteResponse) -> None:
    if message.granted:
        campaigning = group.role is Role.PRE_CANDIDATE and message.term == group.term + 1
        if campaigning and group.counts(sender, message.incarnation):
            _count_pre_vote(group, sender)
    elif message.term > group.term:
        group.become_follower(message.term, None)


def _count_pre_vote(group: Group, node: NodeId) -> None:
    log = group.log
    if group.count_vote(node) and guard_permits(group, log.last_term, log.last_index):
        campaign(group, transfer=False)


def on_request_vote(group: Group, sender: NodeId, message: RequestVote) -> None:
    has_leader = group.has_recent_leader() or group.leader_has_grace()
    if (has_leader and not message.transfer) or not group.may_vote:
        return
    _note_log(group, sender, message)
    if message.term > group.term:
        group.become_follower(message.term, None)
    granted = (
        message.term == group.term
        and group.vote in ("", sender)
        and group.log.up_to_date(message.last_index, message.last_term)
        and (message.transfer or guard_permits(group, message.last_term, message.last_index))
    )
    if granted:
        if group.vote != sender:
            group.vote_for(sender)
            if message.transfer:
                group.transfer.on_vote(group.term, group.turn.port.now())
        group.reset_election_timer()
    group.turn.send_when_durable(
        sender, VoteResponse(group.group, group.term, granted, group.incarnation)
    )


def on_vote_response(group: Group, sender: NodeId, message: VoteResponse) -> None:
    if message.term > group.term:
        group.become_follower(message.term, None)
        return
    campaigning = group.role is Role.CANDIDATE and message.term == group.term
    is_valid = campaigning and message.granted and group.counts(sender, message.incarnation)
    if is_valid and group.count_vote(sender):
        group.become_leader()


def on_timeout_now(group: Group, sender: NodeId, message: TimeoutNow) -> None:
    # After a pause, the leader may have given up. If not, it repeats this with each heartbeat.
    if group.turn.just_resumed() or not group.turn.accepts_transfers:
        return
    from_leader = message.term == group.term and sender == group.leader
    # The leader chose us for our acknowledgements, which a guarded replica may have forgotten.
    if from_leader and group.role is Role.FOLLOWER and group.voting and group.guard is None:
        campaign(group, transfer=True)


def start_transfer(group: Group, target: NodeId) -> bool:
    """Start a planned transfer to the voter `target`. False while another one is under way.

    A handover may come first. It takes up to a few seconds, during which the group works as usual.
    """
    if group.transfer.target is not None:
        return group.transfer.target == target  # Starting again would refuse proposals for longer.
    handovers = group.turn.handovers
    if handovers is None or not _may_transfer(group, target):
        return transfer_now(group, target)
    if handovers.running(group.group):
        return False
    return handovers.begin(group.group, target) or transfer_now(group, target)


def _may_transfer(group: Group, target: NodeId) -> bool:
    peer = group.peers.get(target)
    return group.role is Role.LEADER and peer is not None and peer.voter


def transfer_now(group: Group, target: NodeId) -> bool:
    """Start transferring leadership to the voter `target`.

    Proposals are refused until the term changes or `continue_transfer` gives up.
    """
    if not _may_transfer(group, target):
        return False
    group.transfer.begin(target, group.turn.beat, group.reads.round)
    group.leading.request_send()  # it may be a standby
    send_timeout_now(group)
    return True


def continue_transfer(group: Group, target: NodeId) -> bool:
    """Call it with each heartbeat. False once the target has ignored us for an election timeout.

    A target that is only slow has the peer grace. If it campaigned after we went on, it would lack
    our next entry, and the election after that would lose the volatile values.
    """
    peer = group.peers.get(target)
    if peer is None:
        return False
    has_whole_log = peer.match == group.log.last_index
    group.transfer.on_heartbeat(has_whole_log, peer.round, group.reads.round)
    declined = group.transfer.ignored_beats > group.settings.silence_beats
    if declined or not group.turn.is_alive(target, group.transfer.began_beat):
        return False
    send_timeout_now(group)
    return True


def was_turned_down(group: Group) -> bool:
    """Whether the last transfer of this term failed although its target responds."""
    peer = (
        None if group.transfer.last_target is None else group.peers.get(group.transfer.last_target)
    )
    return peer is not None and group.turn.is_recent(peer.last_contact_beat)


def is_healthy_voter(group: Group, node: NodeId) -> bool:
    """Whether the peer is a voter that responded recently and is nearly caught up."""
    peer = group.peers.get(node)
    if peer is None or not peer.voter or peer.rolled_back:
        return False
    recent = group.turn.beat - group.settings.silence_beats
    return (
        peer.last_contact_beat >= recent
        and peer.match >= group.log.last_index - group.settings.promotion_entries
    )


def is_fit_to_lead(group: Group, node: NodeId) -> bool:
    """Whether the peer is a healthy voter that has its message bodies, and room on its disk."""
    healthy = is_healthy_voter(group, node)
    return healthy and not group.peers[node].incomplete and node not in group.turn.full_peers


def successor(group: Group) -> NodeId | None:
    """The responsive voter with the longest log, preferring those that are fit to lead.

    Ties are broken at random, so a retry can avoid a node that cannot lead (its disk is full too).
    """
    recent = group.turn.beat - group.settings.silence_beats
    responsive = [peer for peer in group.voting_peers if peer.last_contact_beat >= recent]
    if not responsive:
        return None
    with_room = [peer for peer in responsive if peer.node not in group.turn.full_peers]
    fit = [peer for peer in with_room if is_fit_to_lead(group, peer.node)]
    responsive = fit or with_room or responsive
    match = max(peer.match for peer in responsive)
    return group.turn.port.random.choice([peer.node for peer in responsive if peer.match == match])


def send_timeout_now(group: Group) -> None:
    """Tell the transfer target to campaign once its log is complete.

    No entry may follow, or the voters would refuse the target's shorter log. So this also waits for
    proposals that were accepted before the transfer and are not appended yet.
    """
    target = group.transfer.target
    peer = None if target is None else group.peers.get(target)
    if peer is not None and peer.match == group.log.last_index and not group.proposals.commands:
        group.turn.port.send(peer.node, TimeoutNow(group.group, group.term))
