"""What Raft asks of the application that it serves, beyond applying entries.

A replica's state may refer to *external data*: large files that entries create, and that snapshots
leave out. The application stores and copies them. Raft only needs to know when to wait for that.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any, Protocol

from ...records import GroupId, Member, NodeId, WriteNumber
from ...replica.replica import Replica
from ...versions import Versions


class GroupView(Protocol):
    """What the application may use of a group. `state/group.py` implements and documents it."""

    group: GroupId
    node: NodeId
    replica: Replica
    leader: NodeId | None
    members: dict[NodeId, Member]
    voting: bool

    def touch(self) -> None: ...
    def is_applied_durable(self) -> bool: ...
    def may_have_committed(self, index: int) -> bool: ...
    def store_commit(self) -> WriteNumber: ...


class ExternalData(Protocol):
    """The external data of all replicas on this node."""

    def on_opened(self, group: GroupView) -> None:
        """The replica was loaded at start-up, or created empty."""

    def on_applied(self, group: GroupView) -> None:
        """The replica has applied one more entry."""

    def on_installed(self, group: GroupView) -> None:
        """A leader's snapshot has replaced the replica's state."""

    def on_dropped(self, group: GroupId, write_number: WriteNumber) -> None:
        """The replica is gone. This write of the WAL records that."""

    def is_complete(self, group: GroupId) -> bool:
        """Whether this node has all the data that the replica refers to.

        An incomplete replica is not promoted, is the last choice for a transfer, and is not relied
        on when another voter is removed.
        """

    def is_behind(self) -> bool:
        """Whether new entries must wait, because the data of earlier ones is not stored yet."""

    def needs_entries(self, group: GroupId, number: int) -> bool:
        """Whether a snapshot at this operation number must wait, because only the entries that it
        replaces could restore some data after a crash."""

    def may_rewrite(self, size: int) -> bool:
        """Whether the WAL may take a second copy of this many bytes of entries."""


class TransferStep(Protocol):
    """A step that the application takes before a planned transfer of leadership."""

    def begin(self, group: GroupId, target: NodeId) -> bool:
        """Start the step, which ends by calling `transfer.start_now`. False if none is needed."""

    def running(self, group: GroupId) -> bool:
        """True from `begin` until the leadership has moved or the transfer has failed."""


@dataclass(frozen=True, slots=True)
class Application:
    """The collaborators of one node's Raft."""

    data: ExternalData
    may_promote: Callable[[GroupId, NodeId], bool]
    """Whether a learner of a group that has caught up should become a voter."""
    transfer_step: TransferStep | None = None
    can_serve: Callable[[GroupId], bool] = lambda _: True
    """False while the node lacks something else that a leader needs. Its replicas then count as
    incomplete, so they still store entries and vote."""
    promotes_jointly: Callable[[GroupId], bool] = lambda _: False
    """Whether the group's learners wait for the application's `joint.enter`."""
    may_lead: Callable[[GroupId], bool] = lambda _: True
    """False if a leader should give way to a complete replica."""
    on_applied: Callable[[Iterable[Any]], None] = lambda _: None
    """Gets the groups that may have changed in a turn. It may append entries to those it leads."""
    offered: Callable[[Versions, Versions], Versions] = lambda supported, _: supported
    """What the node offers of the versions that it supports, given those in force."""
