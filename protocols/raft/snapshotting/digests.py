"""Detects diverged replicas by comparing digests of their state.

All replicas hash their state at the same log index. A node that disagrees with a majority of the
voters stops and reports its last entries. Some parts of the state have digests of their own, and
the replica deals with a difference there.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from itertools import chain

from ...errors import Code
from ...plugin import Failure
from ...records import COMMANDS, CONFIGURATION, Entry, GroupId, NodeId
from ...traits import label_of
from ..consensus.state.group import Group
from ..consensus.state.turn import Turn
from ..messages import Digested
from . import compaction

WHOLE = ""
"""Stands for all of the state that is in no named part."""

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
        self._digests: dict[GroupId, dict[int, dict[NodeId, dict[str, bytes]]]] = {}
        self._parts: dict[str, bytes] = {}

    def begin(self, group: Group) -> None:
        """Start hashing a group whose operation number has reached `Replica.digest_at`."""
        group.replica.schedule_digest()
        parts: dict[str, bytes] = {}
        hashing = group.replica.hosting.hash_parts(parts)
        if self.busy is None and group.replica.hosting.can_snapshot():
            self.busy, self._parts = group.group, parts
            stream = chain(compaction.stream(group, to_compare=True), hashing)
            self.turn.port.digest(group.group, group.replica.applied, stream)

    def on_digested(self, number: GroupId, index: int, digest: bytes) -> None:
        """Send our digest at `index` to every member. It is empty if hashing failed."""
        self.dropped(number)
        group = self.groups.get(number)
        if group is None or not digest:
            return
        message = Digested(number, index, digest, group.incarnation, tuple(self._parts.items()))
        for member in group.members.values():
            if member.node != group.node and member.incarnation:
                self.turn.port.send(member.node, message)
        self._compare(group, group.node, message)

    def on_peer_digest(self, group: Group, sender: NodeId, message: Digested) -> None:
        member = group.members.get(sender)
        if member is not None and member.incarnation == message.incarnation:
            self._compare(group, sender, message)

    def dropped(self, number: GroupId) -> None:
        """Note that hashing of the group finished or was cancelled."""
        if self.busy == number:
            self.busy = None

    def forget(self, number: GroupId) -> None:
        """Discard the digests of a dropped replica."""
        self._digests.pop(number, None)

    def _compare(self, group: Group, node: NodeId, message: Digested) -> None:
        by_index, index = self._digests.setdefault(group.group, {}), message.index
        at = by_index.setdefault(index, {})
        at[node] = {WHOLE: message.digest, **dict(message.parts)}
        while len(by_index) > KEPT:
            del by_index[min(by_index)]
        voters = [at[one.node] for one in group.members.values() if one.voter and one.node in at]
        for part, ours in list(at.get(group.node, {}).items()):
            votes = Counter(digests[part] for digests in voters if part in digests)
            found, count = votes.most_common(1)[0] if votes else (ours, 0)
            if count <= group.voters // 2:
                continue
            if part == WHOLE and found == ours:
                self.compared += node == group.node or count == group.voters // 2 + 1
            elif part == WHOLE:
                self.turn.port.stop(_diverged(group, index, ours, found))
            elif found != ours:
                del at[group.node][part]  # A late digest must not repeat this.
                group.touch()
                group.replica.hosting.on_odd(part, index)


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
