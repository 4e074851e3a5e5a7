"""A departure from the paper: a follower that cannot apply its log asks for the leader's state.

A follower installs only a snapshot that is ahead of its commit index. So the leader withholds new
entries from it, takes a snapshot beyond them, and sends that as to any follower that lags.
The follower keeps its log and its vote. Raft tolerates the delay, and the commit rule is unchanged.
"""

from __future__ import annotations

from ...records import NOOP
from . import transfer
from .catch_up import Fetches
from .state.group import Group
from .state.progress import Progress


def on_beat(group: Group, fetches: Fetches) -> None:
    """Start, continue or end the resyncs of a group that this node leads."""
    for peer in group.peers.values():
        if peer.wants_snapshot or peer.resync_index:
            _advance(group, peer, fetches)
    if group.replica.stopped and _is_wanted(group):
        for peer in group.voting_peers:
            if peer.has_state and group.is_healthy_voter(peer.node):
                transfer.start(group, peer.node)  # Only a leader sends snapshots.
                return


def _is_wanted(group: Group) -> bool:
    by_peer = any(peer.wants_snapshot for peer in group.peers.values())
    return by_peer or group.turn.application.wants_snapshot(group.group)


def _advance(group: Group, peer: Progress, fetches: Fetches) -> None:
    if peer.wants_snapshot is False or not _is_possible(group, peer):
        peer.end_resync()
    elif peer.awaits_resync():
        fetches.retention.followers[peer] = group
        saved = group.snapshot.index if group.snapshot else 0
        if saved < peer.resync_index <= group.replica.applied:
            fetches.request(group)
    elif peer.wants_snapshot:
        group.lead(NOOP, b"")
        peer.resync_index = group.log.last_index


def _is_possible(group: Group, peer: Progress) -> bool:
    """Whether we have a whole state, and the other voters can commit without the peer."""

    def counts(other: Progress) -> bool:
        is_served = other is not peer and not other.awaits_resync()
        return is_served and group.is_healthy_voter(other.node)

    if group.replica.absent or group.replica.unsavable or group.transfer.target is not None:
        return False
    is_alive = group.turn.is_alive(peer.node, peer.last_contact_beat)
    return is_alive and group.quorum_value(True, counts) > 0
