"""Chooses the body files that a full node deletes although they hold live bodies.

A majority of the other voters has each of them, and the node copies them back when it has room.

- A file that its peers have compacted goes first, because its successor is smaller.
- If its log has no room left, any file may go. Otherwise it could not store a vote, and the
  failure of a leader would end all purges.
- A learner gives up a copy that it cannot finish.
"""

from __future__ import annotations

from collections.abc import Sequence

from ...records import GroupId, NodeId
from ..messages import FilesInUse
from ..state.group import Group
from .bodies import Bodies

REDUNDANT_BYTES_MAX = 64 << 20
"""That is enough to resume. Another program may take whatever is freed, so no more is deleted."""


class RedundantFiles:
    """Lives for as long as the disk stays full."""

    def __init__(self, bodies: Bodies) -> None:
        self._bodies = bodies
        self.deleted_bytes = 0
        self._may_delete = True
        self._complete: dict[GroupId, dict[NodeId, int]] = {}
        """The operation number of each peer that has all of a group's files, since our report."""
        self._keepers: dict[GroupId, dict[NodeId, int]] = {}
        """The same from each peer's last response, so a leader that has died since still counts.
        Full peers are left out, or two of them could rely on each other."""

    def on_reporting(self) -> None:
        """Each report frees at most one file, so that the deletions end once there is room."""
        self._complete.clear()
        self._may_delete = self.deleted_bytes < REDUNDANT_BYTES_MAX

    def on_files_in_use(
        self,
        group: Group,
        sender: NodeId,
        message: FilesInUse,
        *,
        is_sender_full: bool,
        replaced: Sequence[int],
    ) -> None:
        """`replaced` are our files that the sender has compacted."""
        keepers = self._keepers.setdefault(group.group, {})
        keepers.pop(sender, None)
        if not (message.complete and _is_voter(group, sender)):
            return
        if not is_sender_full:
            keepers[sender] = message.number
        complete = self._complete.setdefault(group.group, {})
        complete[sender] = message.number
        has_majority = 2 * len(complete) > group.voters
        if has_majority and not group.voting and self._bodies.lacking_room(group.group):
            self._bodies.prune(group.group, min(complete.values()), ())
            self._bodies.find_missing(group)
        elif has_majority and replaced:
            self._delete(group, replaced[-1])
        elif self._bodies.room.exhausted and not is_sender_full:
            self._make_room_for_log(group)

    def _make_room_for_log(self, group: Group) -> None:
        keepers = self._keepers[group.group]
        numbers = [number for node, number in keepers.items() if _is_voter(group, node)]
        if 2 * len(numbers) <= group.voters:
            return
        stored = self._bodies.stored.get(group.group, {})
        redundant = [file for file in stored if file <= min(numbers)]
        if redundant:
            self._delete(group, max(redundant, key=stored.__getitem__))
            self._bodies.find_missing(group)

    def _delete(self, group: Group, file: int) -> None:
        if self._may_delete:
            self._may_delete = False
            sizes = self._bodies.sizes(group.group)
            self.deleted_bytes += sizes.pop(file)
            self._bodies.prune(group.group, file, sizes)


def _is_voter(group: Group, node: NodeId) -> bool:
    member = group.members.get(node)
    return member is not None and member.voter
