"""Leader election (paper §5.2, §5.4.1), with pre-votes (thesis §9.6).

A follower that hears no leader first asks whether it could win, which changes no state. If a
majority says so, it starts a new term and requests votes. A node votes once per term, and only for
a log that is at least as up to date as its own. A vote, our own included, is sent only once it is
durable.

A node that has heard a leader within the minimum election timeout ignores both kinds of request,
unless that leader has asked for the election (thesis §4.2.3).
"""

from __future__ import annotations

from ...plugin import FOREVER, NodeId
from . import grace, rollback, standby
from .messages import PreVoteResponse, RequestPreVote, RequestVote, VoteResponse
from .state.group import NO_VOTE, Group, Role


def on_election_timeout(group: Group) -> None:
    """Start a pre-vote. A learner, or a replica that could not lead, only forgets its leader."""
    if grace.postpone_election(group):
        return
    if not group.may_campaign:
        group.set_deadline(FOREVER)
        group.forget_leader()
        return
    if not group.turn.is_fit or group.is_unloaded:
        group.forget_leader()
        group.become_follower(group.term, None)
        return
    group.become_pre_candidate()
    if group.voting:
        _count_pre_vote(group, group.node)
    if group.role is Role.PRE_CANDIDATE:
        for node in group.other_voters():
            group.turn.port.send(node, group.pre_vote_request())


# --- pre-votes ---


def on_request_pre_vote(group: Group, sender: NodeId, message: RequestPreVote) -> None:
    grace.end_if_leader_campaigns(group, sender, message.term)
    if group.has_recent_leader() or not group.may_vote:
        return
    rollback.note_candidate(group, sender, message)
    if not group.leader_has_grace():
        granted = (
            message.term > group.term
            and group.log.up_to_date(message.last_index, message.last_term)
            and rollback.may_support(group, message.last_term, message.last_index)
        )
        term = message.term if granted else group.term
        group.respond(sender, PreVoteResponse(group.group, term, granted, group.incarnation))
        standby.campaign_in_its_place(group, message)
    rollback.show_longer_log(group, sender, message)


def on_pre_vote_response(group: Group, sender: NodeId, message: PreVoteResponse) -> None:
    if message.granted:
        campaigning = group.role is Role.PRE_CANDIDATE and message.term == group.term + 1
        if campaigning and group.counts(sender, message.incarnation):
            _count_pre_vote(group, sender)
    elif message.term > group.term:
        group.become_follower(message.term, None)


def _count_pre_vote(group: Group, node: NodeId) -> None:
    log = group.log
    if group.count_vote(node) and rollback.may_support(group, log.last_term, log.last_index):
        campaign(group, transfer=False)


# --- votes ---


def campaign(group: Group, transfer: bool) -> None:
    """Start an election. With `transfer`, the leader has asked for it.

    The requests wait until term, vote and log are durable. Otherwise a candidate could win with a
    log that lacks entries it advertised.
    """
    group.become_candidate(transfer)
    last_term, last_index = group.advertised_log()
    request = RequestVote(group.group, group.term, last_index, last_term, transfer)
    for node in group.other_voters():
        group.turn.send_when_durable(node, request)
    own_vote = VoteResponse(group.group, group.term, granted=True, incarnation=group.incarnation)
    group.turn.send_when_durable(group.node, own_vote)


def on_request_vote(group: Group, sender: NodeId, message: RequestVote) -> None:
    has_leader = group.has_recent_leader() or group.leader_has_grace()
    if (has_leader and not message.transfer) or not group.may_vote:
        return
    rollback.note_candidate(group, sender, message)
    if message.term > group.term:
        group.become_follower(message.term, None)
    granted = (
        message.term == group.term
        and group.vote in (NO_VOTE, sender)
        and group.log.up_to_date(message.last_index, message.last_term)
        and (message.transfer or rollback.may_support(group, message.last_term, message.last_index))
    )
    if granted:
        if group.vote != sender:
            group.vote_for(sender, message.transfer)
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
