"""A departure from the paper: elections wait for a leader that may be only slow.

A busy Python process can be silent for longer than an election timeout, and each needless election
interrupts clients. A dead process is different, because its kernel closes its connections. So a
silent peer with an open connection gets `Settings.peer_grace_s` (`state/detector.py`).

During its leader's grace a follower neither campaigns nor votes. During a follower's grace the
leader counts it as alive. The grace only delays elections: no commit or read relies on it.
"""

from __future__ import annotations

from ...plugin import NodeId
from .state.group import Group, Role


def postpone_election(group: Group) -> bool:
    """Restart an expired election timer if a peer has grace. Returns whether it did."""
    if group.leader_has_grace():
        # A timer that fires late shows a pause of this process, and not the leader's silence.
        group.following.on_late_timer(max(0.0, group.turn.port.now() - group.deadline))
    elif not _transfer_has_grace(group):
        return False
    group.reset_election_timer()
    return True


def _transfer_has_grace(group: Group) -> bool:
    """Whether we voted for the target of a transfer, whose election may be only slow.

    The application has prepared that node for that term, so another election would waste its work.
    """
    voted_at = group.transfer.voted_at
    if voted_at is None or group.leader is not None:
        return False
    waited_s = group.turn.port.now() - voted_at
    if group.vote == group.node:
        return group.role is Role.CANDIDATE and waited_s < group.settings.peer_grace_s
    return group.turn.detector.leader_has_grace(group.vote, waited_s, paused_s=0.0)


def end_if_leader_campaigns(group: Group, sender: NodeId, term: int) -> None:
    """A leader that requests a pre-vote for `term` has stepped down.

    It has waited an election timeout since, so we wait only for the random part of ours.
    """
    if sender == group.leader and term > group.term and group.leader_has_grace():
        group.forget_leader()
        random_s = group.timeout_s - group.settings.election_timeout_min_s
        group.set_deadline(min(group.deadline, group.turn.port.now() + random_s))
