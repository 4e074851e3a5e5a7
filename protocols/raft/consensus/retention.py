"""Keeps on the leader's disk what a follower needs to finish a catch-up from a snapshot.

That is the snapshot in transfer, and then the entries after it. If compaction removed either, a
follower on a slow link would start over for ever. A backup needs entries in the same way. The WAL
bounds what it keeps.
"""

from __future__ import annotations

from collections.abc import Mapping

from ...records import GroupId, Retained
from .state.group import Group
from .state.progress import Progress
from .state.turn import Turn


class Retention:
    """`followers` are those that got a snapshot transfer, until memory has all that they lack."""

    def __init__(self, turn: Turn[Group], groups: Mapping[GroupId, Group]) -> None:
        self._turn = turn
        self._groups = groups
        self.followers: dict[Progress, Group] = {}
        self._retained: list[Retained] = []

    def review(self) -> None:
        """Tell the disk of any change. A dead follower retains nothing."""
        turn = self._turn
        oldest_beat = turn.beat - turn.settings.transfer_silence_s / turn.settings.heartbeat_s
        retained = [Retained(group, index) for group, index in sorted(turn.backed_up.items())]
        for peer, group in list(self.followers.items()):
            ours = self._groups.get(group.group) is group and group.peers.get(peer.node) is peer
            if not ours or peer.match >= group.log.base:
                del self.followers[peer]
            elif peer.last_contact_beat >= oldest_beat:
                index = peer.match if peer.sending is None else peer.sending.snapshot.index
                retained.append(Retained(group.group, index))
        if retained != self._retained:
            self._retained = retained
            turn.port.retain(retained)
