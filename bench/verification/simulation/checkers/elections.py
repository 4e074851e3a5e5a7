"""Who may stand for election, and who may go on leading: PreVote and CheckQuorum, from outside.

The law: a node stands only if a majority of its voters said it could win (Ongaro's thesis §9.6), or
its leader asked it to (§3.10); and a leader that hears of no majority soon leads no more (§6.2).
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from .....protocols.plugin import Message
from .....protocols.raft.messages import PreVoted, TimeoutNow, Voted
from .....protocols.records import GroupId, StateRecord
from .shadow import Violation

if TYPE_CHECKING:
    from ..node import SimulatedNode

CONFIGURATIONS = 3
"""What happens in a turn was decided by one of the last so many configurations."""

SLACK_S = 0.3
"""Answers take their time, and beats wait for turns."""


def electorates(node: SimulatedNode, group: GroupId) -> list[list[str]]:
    """The voters of the node's last configurations."""
    assert node.engine is not None
    raft: Any = node.engine.log
    return [
        [member.node for member in configuration.members if member.voter]
        for _, configuration, _ in raft.groups[group].configurations[-CONFIGURATIONS:]
    ]


class Elections:
    """What every node said to candidates; raises `Violation`."""

    def __init__(self) -> None:
        self._votes: dict[tuple[GroupId, int, str, int], str] = {}
        self._encouraged: dict[tuple[GroupId, int, str], dict[str, None]] = {}
        self._told: dict[tuple[GroupId, int, str], None] = {}
        self._configured: dict[tuple[str, GroupId], tuple[int, float]] = {}
        """The last configuration of a node, and since when it was seen there."""

    def sent(self, node: SimulatedNode, to: str, messages: Sequence[Message]) -> None:
        """A turn of the node is over, and these leave to another."""
        for message in messages:
            kind = type(message)
            if kind is Voted and message.granted:  # type: ignore[attr-defined]
                self.voted(node, message.group, message.term, to)  # type: ignore[attr-defined]
            elif kind is PreVoted and message.granted:  # type: ignore[attr-defined]
                key = message.group, message.term, to  # type: ignore[attr-defined]
                self._encouraged.setdefault(key, {})[node.name] = None
            elif kind is TimeoutNow:
                self._told[message.group, message.term + 1, to] = None  # type: ignore[attr-defined]

    def voted(self, node: SimulatedNode, group: GroupId, term: int, candidate: str) -> None:
        """One vote per group, term and incarnation, also over crashes (kept or told)."""
        ballot = (group, term, node.name, node.storage.disk.incarnation)
        if self._votes.setdefault(ballot, candidate) != candidate:
            raise Violation(f"two votes: {ballot}: {self._votes[ballot]} and {candidate}")

    def stood(self, node: SimulatedNode, record: StateRecord) -> None:
        """The node votes for itself."""
        key = record.group, record.term, node.name
        if key in self._told:
            return
        encouraged = {**self._encouraged.get(key, {}), node.name: None}
        of = electorates(node, record.group)
        if not any(2 * sum(name in encouraged for name in voters) > len(voters) for voters in of):
            raise Violation(
                f"{node.name} stands in term {record.term} of group {record.group}, but of {of[-1]}"
                f" only {list(encouraged)} thought that it could win"
            )

    def _configured_s(self, node: SimulatedNode, group: GroupId) -> float:
        """Since when it goes by its last configuration. Another majority may have been silent for
        long, and is missed at the next heartbeat only."""
        raft: Any = node.engine.log if node.engine is not None else None
        configurations = raft.groups[group].configurations
        index = configurations[-1][0] if configurations else 0
        seen = self._configured.get((node.name, group))
        if seen is None or seen[0] != index or seen[1] > node.ran_s:
            seen = self._configured[node.name, group] = (index, node.ran_s)
        return seen[1]

    def check_quorum(self, node: SimulatedNode) -> None:
        """A leader was heard of by a majority not long ago. Time counts while the node runs."""
        assert node.engine is not None
        settings, ran_s = node.world.settings, node.ran_s
        silent_s = settings.election_timeout_max_s + 3 * settings.heartbeat_s + SLACK_S
        for group in node.engine.replicas:
            since_s = max(node.led_since_s.get(group, ran_s), self._configured_s(node, group))
            if not node.leads(group) or ran_s - since_s <= silent_s:
                continue
            voters = electorates(node, group)[-1]
            others = [ran_s - node.heard.get(name, 0.0) for name in voters if name != node.name]
            # The one that makes a majority with us, if we vote.
            needed = len(voters) // 2 + 1 - (node.name in voters)
            if needed and sorted(others)[needed - 1] > silent_s:
                raise Violation(
                    f"{node.name} leads group {group} and has not heard of a majority for"
                    f" {sorted(others)[needed - 1]:.3f} s"
                )
