"""Detects diverged replicas by comparing digests of their state.

All replicas hash their state at the same log index. A node that disagrees with a majority of the
voters stops and reports its last entries.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping

from ...errors import Code
from ...plugin import Failure
from ...records import COMMANDS, CONFIGURATION, Entry, GroupId, NodeId
from ...traits import label_of
from ..consensus.state.group import Group
from ..consensus.state.turn import Turn
from ..messages import Digested
from . import compaction

KEPT = 4
"""Number of comparisons remembered per group."""

REPORTED_ENTRIES = 20


class Digests:
    """Hashes one group at a time; a group that becomes due meanwhile skips its comparison.

    `compared` counts the comparisons in which a majority agreed with this node.
    """

    def __init__(self, turn: Turn[Group], groups: Mapping[GroupId, Group]) -> None:
        self.turn = turn
        self.groups = groups
        self.busy: GroupId | None = None
        self.compared = 0
        self._digests: dict[GroupId, dict[int, dict[NodeId, bytes]]] = {}

    def begin(self, group: Group) -> None:
        """Start hashing a group whose operation number has reached `Replica.digest_at`."""
        group.replica.schedule_digest()
        is_comparable = (
            not group.replica.absent and not group.replica.histories.has_unchecked_edit()
        )
        if self.busy is None and is_comparable:
            self.busy = group.group
            stream = compaction.stream(group, to_compare=True)
            self.turn.port.digest(group.group, group.replica.applied, stream)

    def on_digested(self, number: GroupId, index: int, digest: bytes) -> None:
        """Send our digest at `index` to every member. It is empty if hashing failed."""
        self.dropped(number)
        group = self.groups.get(number)
        if group is None or not digest:
            return
        message = Digested(number, index, digest, group.incarnation)
        for member in group.members.values():
            if member.node != group.node and member.incarnation:
                self.turn.port.send(member.node, message)
        self._compare(group, group.node, index, digest)

    def on_peer_digest(self, group: Group, sender: NodeId, message: Digested) -> None:
        member = group.members.get(sender)
        if member is not None and member.incarnation == message.incarnation:
            self._compare(group, sender, message.index, message.digest)

    def dropped(self, number: GroupId) -> None:
        """Note that hashing of the group finished or was cancelled."""
        if self.busy == number:
            self.busy = None

    def forget(self, number: GroupId) -> None:
        """Discard the digests of a dropped replica."""
        self._digests.pop(number, None)

    def _compare(self, group: Group, node: NodeId, index: int, digest: bytes) -> None:
        by_index = self._digests.setdefault(group.group, {})
        at = by_index.setdefault(index, {})
        at[node] = digest
        while len(by_index) > KEPT:
            del by_index[min(by_index)]
        ours = at.get(group.node)
        if ours is None:
            return
        votes = Counter(
            at[member.node]
            for member in group.members.values()
            if member.voter and member.node in at
        )
        found, count = votes.most_common(1)[0] if votes else (ours, 0)
        if count <= group.voters // 2:
            return
        if found == ours:
            if node == group.node or count == group.voters // 2 + 1:
                self.compared += 1
        else:
            self.turn.port.stop(_diverged(group, index, ours, found))


def _diverged(group: Group, index: int, ours: bytes, theirs: bytes) -> Failure:
    log = group.log
    first = max(log.base + 1, index - REPORTED_ENTRIES + 1)
    recent = [_describe(group, log.get(at)) for at in range(first, min(index, log.last_index) + 1)]
    text = (
        f"the state of group {group.group} at entry {index} is {ours.hex()} here and"
        f" {theirs.hex()} on a majority of the nodes. This node stops. Keep its data"
        " directory for diagnosis, and start the node with an empty one. The last"
        " entries before: " + "; ".join(recent)
    )
    return Failure(Code.STATE_DIVERGED, text, (str(group.group), str(index), *recent))


def _describe(group: Group, entry: Entry) -> str:
    where = f"{entry.index} (term {entry.term}, time {entry.time_us} us)"
    if entry.kind == CONFIGURATION:
        return f"{where} configuration"
    if entry.kind != COMMANDS:
        return f"{where} no-op"
    commands = Counter(
        f"{command.plugin} {label_of(type(operation))}"
        for command in group.replica.codec.decode(entry.payload)
        for operation in command.operations
    )
    return f"{where} " + ", ".join(f"{count} {name}" for name, count in commands.items())
