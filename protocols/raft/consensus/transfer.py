"""Leadership transfer (thesis §3.10).

The leader stops accepting proposals, waits until the target has its whole log, and tells it to
campaign at once. The voters then accept that election although they have a leader. If the target
does not campaign, the leader goes on. The application may take a step first (`application.py`).
"""

from __future__ import annotations

from ...plugin import NodeId
from . import election
from .messages import TimeoutNow
from .state.group import Group, Role

# --- on the leader ---


def start(group: Group, target: NodeId) -> bool:
    """Start a transfer to the voter `target`. False if it is none, or another one is under way.

    The application's step takes up to a few seconds, during which the group works as usual.
    """
    if group.transfer.target is not None:
        return group.transfer.target == target  # Starting again would refuse proposals for longer.
    step = group.turn.application.transfer_step
    if step is not None and _is_possible(group, target):
        if step.running(group.group):
            return False
        if step.begin(group.group, target):
            return True
    return start_now(group, target)


def start_now(group: Group, target: NodeId) -> bool:
    """Refuse proposals from now on, until the term changes or `on_beat` gives up."""
    if not _is_possible(group, target):
        return False
    group.transfer.begin(target, group.turn.beat, group.reads.round)
    group.leading.request_send()  # the target may be waiting for a batch of entries
    send_timeout_now(group)
    return True


def _is_possible(group: Group, target: NodeId) -> bool:
    peer = group.peers.get(target)
    return group.role is Role.LEADER and peer is not None and peer.voter


def send_timeout_now(group: Group) -> None:
    """Tell the target to campaign, if it has our whole log.

    No entry may follow, or the voters would refuse the target's shorter log. So this also waits for
    proposals that were accepted before the transfer and are not appended yet.
    """
    target = group.transfer.target
    peer = None if target is None else group.peers.get(target)
    if peer is not None and peer.match == group.log.last_index and not group.proposals.commands:
        group.turn.port.send(peer.node, TimeoutNow(group.group, group.term))


def on_beat(group: Group, target: NodeId) -> None:
    """Repeat the request, or give up if the target is dead or has declined for an election timeout.

    A target that is only slow gets its grace. If it campaigned after we went on, it would lack our
    next entry, and so would depose us without winning.
    """
    peer, transfer = group.peers.get(target), group.transfer
    if peer is not None:
        transfer.on_heartbeat(peer.match == group.log.last_index, peer.round, group.reads.round)
        has_declined = transfer.ignored_beats > group.settings.silence_beats
        if not has_declined and group.turn.is_alive(target, transfer.began_beat):
            send_timeout_now(group)
            return
    transfer.end()


def was_declined(group: Group) -> bool:
    """Whether the last transfer of this term failed although its target responds."""
    target = group.transfer.last_target
    peer = None if target is None else group.peers.get(target)
    return peer is not None and group.turn.is_recent(peer.last_contact_beat)


def is_fit_to_lead(group: Group, node: NodeId) -> bool:
    """Whether the peer is a healthy voter with a complete replica."""
    return group.is_healthy_voter(node) and not group.peers[node].incomplete


def successor(group: Group) -> NodeId | None:
    """The responsive voter with the longest log, preferring those that are fit to lead.

    Ties are broken at random, so that a retry can avoid a node that has declined.
    """
    responsive = [one for one in group.voting_peers if group.turn.is_recent(one.last_contact_beat)]
    if not responsive:
        return None
    choices = [peer for peer in responsive if is_fit_to_lead(group, peer.node)] or responsive
    match = max(peer.match for peer in choices)
    return group.turn.port.random.choice([peer.node for peer in choices if peer.match == match])


# --- on the target ---


def on_timeout_now(group: Group, sender: NodeId, message: TimeoutNow) -> None:
    # After a pause, the leader may have given up. If not, it repeats this with each heartbeat.
    if group.turn.just_resumed() or not group.turn.accepts_transfers or group.is_unloaded:
        return
    from_leader = message.term == group.term and sender == group.leader
    # The leader chose us for our acknowledgements, which we may have forgotten (`rollback.py`).
    if from_leader and group.role is Role.FOLLOWER and group.voting and group.guard is None:
        election.campaign(group, transfer=True)
