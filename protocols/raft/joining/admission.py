"""Records the incarnations and endpoints that members announce to the leader of group 0.

Recording a new incarnation evicts the previous one for good. An `Introduce` may be a delayed
message from a directory that no longer exists, so the leader first checks who is running now.
"""

from __future__ import annotations

from collections.abc import Callable

import msgspec

from ...records import UNSEEN, Member, NodeId
from ..consensus import membership
from ..consensus.state.group import Group, Role
from ..messages import Introduce, Introduced

CHALLENGE_TIMEOUTS = 4
"""Election timeouts within which a challenge must be answered."""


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
    return unsure or (
        recorded is not None and recorded.incarnation in (UNSEEN, newcomer.incarnation)
    )


class Admission:
    """The challenge is an `Introduce` without a cluster and with a nonce for an incarnation.

    Nodes of every release echo that nonce in `Introduced.requester` and record nothing.
    """

    def __init__(self, control: Group, introduction: Callable[[], Introduce]) -> None:
        self._control = control
        self._introduction = introduction
        self._challenges: dict[NodeId, tuple[int, float]] = {}

    def on_introduce(self, newcomer: Member) -> None:
        control, node = self._control, newcomer.node
        recorded = control.members.get(node)
        if control.role is not Role.LEADER or recorded is None or node == control.node:
            return
        if recorded.incarnation in (UNSEEN, newcomer.incarnation):
            membership.consider_newcomer(control, newcomer)
            return
        port = control.turn.port
        if (
            control.peers[node].last_contact_beat
            < control.turn.beat - control.settings.silence_beats
        ):
            port.introduced(newcomer)  # it may have a new address too
        nonce = self._nonce(node)
        if nonce is None:
            nonce = port.random.getrandbits(62) + 1
            lifetime_s = CHALLENGE_TIMEOUTS * control.settings.election_timeout_max_s
            self._challenges[node] = (nonce, port.now() + lifetime_s)
        ours = self._introduction()
        requester = msgspec.structs.replace(ours.member, incarnation=nonce)
        port.send(node, msgspec.structs.replace(ours, cluster=0, member=requester))

    def on_introduced(self, message: Introduced) -> None:
        """Record the responder if this answers an open challenge."""
        member = message.member
        if message.requester == self._nonce(member.node):
            del self._challenges[member.node]
            if not membership.removed(self._control, member):
                membership.consider_newcomer(self._control, member)

    def _nonce(self, node: NodeId) -> int | None:
        nonce, expires_at = self._challenges.get(node, (None, 0.0))
        return nonce if self._control.turn.port.now() < expires_at else None
