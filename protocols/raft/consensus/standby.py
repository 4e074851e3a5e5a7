"""A departure from the paper: followers that no commit waits for get their entries in batches.

That saves work on them and on the leader, and makes single writes 10 to 18 % faster.

The first entry after a heartbeat goes to all followers. If it commits quickly, the slower ones
become *standbys*, which get the following entries in one append and sync them once. They get them
with the next heartbeat or read, when the batch is full, or when an entry has waited `hedge_s` for
its quorum. Then all followers compete again.

Learners of group 0 that are not about to be promoted are *observers*. No commit waits for them, so
they get each heartbeat's entries in one append, whatever the rate of commits.

This only delays messages, which Raft tolerates. The commit rule is unchanged.
"""

from __future__ import annotations

from operator import attrgetter

from ...plugin import FOREVER
from .messages import RequestPreVote
from .state.group import Group
from .state.progress import REPLICATE

_match = attrgetter("match")


def on_commit(group: Group, index: int) -> None:
    """Choose the standbys, just before the commit index rises to `index`."""
    if group.leading.standbys:
        group.leading.request_send()  # moves the hedge deadline
    elif (
        group.voting
        and group.disk.index >= index
        and group.commit >= group.leading.first_of_term
        and _waited_s(group) < group.settings.hedge_s
    ):
        slower = sorted(group.voting_peers, key=_match, reverse=True)[group.voters // 2 :]
        # A follower that is catching up is not held back.
        last = group.log.last_index
        peers = [peer for peer in slower if peer.next > last and peer.state is REPLICATE]
        group.leading.set_standbys(peers, last, group.log.bytes)


def review(group: Group, urgent: bool) -> None:
    """Before sending: release the standbys, or else set the time at which to do so."""
    log, settings = group.log, group.settings
    index, size = group.leading.standby_since
    if (
        urgent
        or group.transfer.target is not None
        or index < log.base
        or log.last_index - index >= settings.standby_entries
        or not 0 <= log.bytes - size < settings.standby_bytes
    ):
        release(group)
    elif group.commit < log.last_index:
        group.set_deadline(group.turn.port.now() + settings.hedge_s - _waited_s(group))
    else:
        group.set_deadline(FOREVER)


def choose_observers(group: Group) -> None:
    """After a heartbeat of group 0. A learner that is catching up is not held back."""
    last, may_promote = group.log.last_index, group.turn.application.may_promote
    group.leading.set_observers(
        node
        for node, peer in group.peers.items()
        if not peer.voter
        and peer.next > last
        and peer.state is REPLICATE
        and not may_promote(group.group, node)
    )


def release(group: Group) -> None:
    """Send the standbys their entries at the end of this turn."""
    group.leading.release_standbys()
    group.set_deadline(FOREVER)


def campaign_in_its_place(group: Group, request: RequestPreVote) -> None:
    """Campaign now if the candidate has our last term but a shorter log, as a standby would.

    A standby hears the leader less often, so it is the first to notice a dead one. But it lacks the
    last entries, and cannot win.
    """
    log = group.log
    is_behind = request.last_term == log.last_term and request.last_index < log.last_index
    if is_behind and group.leader is not None and group.settings.hedge_s:
        group.set_deadline(group.turn.port.now())


def _waited_s(group: Group) -> float:
    """The age of the oldest uncommitted entry."""
    return (group.clock() - group.log.get(group.commit + 1).time_us) / 1e6
