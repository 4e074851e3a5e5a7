"""Finds a *cut* for a backup: the commit indexes that all groups had at one instant.

The command picks a node, which asks twice. First each node reports the term and commit index of
the groups that it leads. The instant is when those reports cover every group. Then each leader
confirms that its index is still the same, and with a read round, that nobody has replaced it. So at
that instant each group had committed exactly that far. A write returns, and a read sees it, only
once it is committed. Hence a cut with a write also has all that anyone had seen before it began.

A busy group would never confirm, so a node *holds* its commits between the two questions. That only
helps an attempt to succeed. The proof needs no hold and no clock, so a hold may end by its timer.

Nothing simpler would do:

- With one question, a write can commit in a group that has answered, and cause one in another.
- A cut by timestamps needs clocks that agree. Marker entries need every causal message to carry the
  marker, but a client can tell another of its write by any means.
- A leader that is cut off can report the same index twice, while its successor commits.
- If the command asked, writers would wait for the operator's link too.
- If the nodes captured their states during the hold, it would grow with the data, and they would
  keep all replaced values until the backup ends. So a backup copies the states first, and then the
  entries from there to the cut (`nodes/admin/saving.py`).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from ..errors import Code
from ..plugin import FOREVER, Failure, GroupId, Message, NodeId, Port, Request, Result
from .groups import Groups
from .messages import CommitsHeld, ConfirmCut, Cut, CutConfirmed, HoldCommits, Position

HOLD_BEATS = 4
"""The longest hold: 0.2 s by default. It must outlast a round trip between the nodes, which the
heartbeat's interval is set for. As much time again passes before the next hold can begin."""

ATTEMPT_HOLDS = 5
"""An attempt fails only after this many times that, which spaces the holds of the retries."""

_RUNNING = Failure(Code.BUSY, "another backup is taking its cut; retry later")


@dataclass
class Confirmation:
    """The token of the read rounds with which a node confirms its part of a cut."""

    asker: NodeId
    cut: int
    reads_left: int


@dataclass
class _Attempt:
    cut: int
    request: Request
    group_count: int
    ends_at: float
    reported: dict[GroupId, tuple[Position, NodeId]] = field(default_factory=dict)
    unconfirmed: list[NodeId] = field(default_factory=list)
    """Empty until the reports cover every group."""


class Cuts:
    """A node's part in cuts. `tell` sends a message, or delivers one that is for this node."""

    def __init__(self, port: Port, groups: Groups, tell: Callable[[NodeId, Message], None]) -> None:
        self._port = port
        self._groups = groups
        self._tell = tell
        self._hold_s = HOLD_BEATS * groups.heartbeat_s
        self._attempt: _Attempt | None = None
        self._held_for = 0
        self._held_until = FOREVER
        self._may_hold_at = -FOREVER

    def on_message(self, sender: NodeId, message: Message) -> None:
        attempt = self._attempt
        match message:
            case HoldCommits(cut):
                self._hold(cut)
                self._tell(sender, CommitsHeld(cut, self._positions()))
            case ConfirmCut(cut, positions):
                self._confirm(Confirmation(sender, cut, len(positions)), positions)
            case CommitsHeld(cut, positions) if attempt and attempt.cut == cut:
                self._on_report(attempt, sender, positions)
            case CutConfirmed(cut) if attempt and attempt.cut == cut:
                self._on_confirmed(attempt, sender)

    def deadline(self) -> float:
        return min(self._held_until, self._attempt.ends_at if self._attempt else FOREVER)

    def on_deadline(self) -> None:
        now, attempt = self._port.now(), self._attempt
        if now >= self._held_until:
            self._release()
        if attempt is not None and now >= attempt.ends_at:
            self._finish(attempt, self._failure(attempt))

    # --- on the node that asks ---

    def take(self, request: Request, partitions: int) -> None:
        """Begin an attempt, and respond to the request when it ends."""
        if self._attempt is not None:
            self._port.reply(request, [_RUNNING])
            return
        cut, ends_at = self._port.random.getrandbits(63), self._port.now()
        ends_at += ATTEMPT_HOLDS * self._hold_s
        attempt = self._attempt = _Attempt(cut, request, 1 + partitions, ends_at)
        for member in self._port.members():
            if member.node != self._port.node:
                self._tell(member.node, HoldCommits(cut))
        self._on_report(attempt, self._port.node, ())

    def _on_report(self, attempt: _Attempt, sender: NodeId, positions: Sequence[Position]) -> None:
        """This node holds nothing, because it reads its own groups at the instant itself."""
        if attempt.unconfirmed:
            return
        reported = attempt.reported
        for node, of_node in ((sender, positions), (self._port.node, self._positions())):
            for position in of_node:
                known = reported.get(position.group)
                if known is None or position.term >= known[0].term:
                    reported[position.group] = (position, node)
        if any(group not in reported for group in range(attempt.group_count)):
            return
        by_node: dict[NodeId, list[Position]] = {one.node: [] for one in self._port.members()}
        for position, node in reported.values():
            by_node.setdefault(node, []).append(position)
        attempt.unconfirmed = [node for node, led in by_node.items() if led]
        for node, led in by_node.items():
            self._tell(node, ConfirmCut(attempt.cut, tuple(led)))

    def _on_confirmed(self, attempt: _Attempt, sender: NodeId) -> None:
        if sender in attempt.unconfirmed:
            attempt.unconfirmed.remove(sender)
            if not attempt.unconfirmed:
                positions = (attempt.reported[group][0] for group in range(attempt.group_count))
                self._finish(attempt, Cut(tuple(position.commit for position in positions)))

    def _failure(self, attempt: _Attempt) -> Failure:
        if attempt.unconfirmed:
            cause = f"{', '.join(attempt.unconfirmed)} did not confirm it"
        else:
            group = next(n for n in range(attempt.group_count) if n not in attempt.reported)
            cause = f"no leader of group {group} responded"
        text = (
            f"the backup found no cut through all groups, because {cause}. The leaders must respond"
            f" to {self._port.node} within {self._hold_s:g} s; see 'coterie status', and retry"
        )
        return Failure(Code.BUSY, text)

    def _finish(self, attempt: _Attempt, result: Result) -> None:
        self._attempt = None
        self._port.reply(attempt.request, [result])

    # --- on every node ---

    def _positions(self) -> tuple[Position, ...]:
        return tuple(Position(*position) for position in self._groups.commit_positions())

    def _hold(self, cut: int) -> None:
        now = self._port.now()
        if now >= self._may_hold_at:
            self._held_for, self._held_until = cut, now + self._hold_s
            self._may_hold_at = self._held_until + self._hold_s
            self._groups.hold_commits(True)

    def _release(self) -> None:
        self._held_until = FOREVER
        self._groups.hold_commits(False)

    def _confirm(self, confirmation: Confirmation, positions: Sequence[Position]) -> None:
        if confirmation.cut == self._held_for:
            self._release()
        if self._is_still_at(positions):
            self._prove_leadership(confirmation, positions)

    def _is_still_at(self, positions: Sequence[Position]) -> bool:
        return set(positions) <= set(self._positions())

    def _prove_leadership(self, confirmation: Confirmation, positions: Sequence[Position]) -> None:
        for position in positions:
            self._port.read(position.group, confirmation)

    def on_read(self, confirmation: Confirmation) -> None:
        """A read succeeds only in the term in which it began. One that fails needs no message."""
        confirmation.reads_left -= 1
        if not confirmation.reads_left:
            self._tell(confirmation.asker, CutConfirmed(confirmation.cut))
