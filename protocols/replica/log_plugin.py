"""The interface between the engine and the plugin that owns the log (Raft)."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any, Protocol

from ..plugin import Command, Failure, Message, Plugin, Port, Result
from ..records import (
    Configuration,
    Entry,
    GroupId,
    Member,
    NodeId,
    Record,
    Retained,
    Snapshot,
    WriteNumber,
)
from ..versions import Versions


class LogPort(Port, Protocol):
    """The additional effects available to Raft."""

    def wall_us(self) -> int:
        """This machine's wall clock, which may be wrong. Only for `raft/timing/clocks.py`."""
        ...

    def persist(self, records: Sequence[Record]) -> WriteNumber:
        """Write records; `on_durable(n)` comes once every write up to n is on disk."""
        ...

    def applied(self, plugin: str, group: GroupId, token: Any, results: Sequence[Result]) -> None:
        """A proposal of a plugin was applied."""
        ...

    def changed(self, group: GroupId, plugin: str | None = None) -> None:
        """The group's state changed: by a command of `plugin`, or else in any way."""
        ...

    def readable(self, plugin: str, group: GroupId, token: Any) -> None:
        """A read of a plugin may be answered from the applied state."""
        ...

    def failed(self, plugin: str, group: GroupId, token: Any, failure: Failure) -> None: ...

    def led(self, group: GroupId, leader: NodeId | None, term: int) -> None:
        """The known leader changed. All plugins get `on_leader`."""
        ...

    def joined(self, cluster: int) -> None:
        """Store the cluster id in node.json before any other effect of this turn."""
        ...

    def introduced(self, member: Member) -> None:
        """Send future messages for this node to the address it announced. The configuration may be
        stale, and it can only be updated once the node is reachable."""
        ...

    def warn(self, event: str, reason: str) -> None:
        """Log a condition that needs the operator's attention."""
        ...

    def save(self, group: GroupId, index: int, term: int, stream: Iterator[bytes]) -> None:
        """Write a snapshot in the background; `on_saved` follows. It replaces an unfinished save of
        the same group."""
        ...

    def digest(self, group: GroupId, index: int, stream: Iterator[bytes]) -> None:
        """Hash a snapshot in the background; `on_digested` follows."""
        ...

    def fetch(self, group: GroupId, first: int, bytes_max: int) -> None:
        """Read entries from disk; `on_fetched` follows."""
        ...

    def fetch_snapshot(self, group: GroupId, snapshot: Snapshot, offset: int, size: int) -> None:
        """Read part of a stored snapshot; `on_snapshot_fetched` follows."""
        ...

    def retain(self, retained: Sequence[Retained]) -> None:
        """Exempt these from compaction, in place of the earlier ones."""
        ...

    def drop_older(self, group: GroupId, snapshot: Snapshot) -> None:
        """Delete the group's snapshots before this one, whose WAL record is durable."""
        ...

    def drop(self, group: GroupId) -> None: ...  # deletes its snapshots
    def stop(self, failure: Failure) -> None:
        """Stop the node with a fatal error."""
        ...


class LogPlugin(Plugin, Protocol):
    """What the engine needs from Raft to serve the other plugins."""

    supported: Versions

    def propose(self, plugin: str, group: GroupId, command: Command, token: Any) -> None: ...
    def read(self, plugin: str, group: GroupId, token: Any) -> None: ...
    def on_durable(self, write_number: WriteNumber) -> None: ...
    def uncommitted_bytes(self, group: GroupId) -> int:
        """What waits for a quorum in all groups that this node leads; 0 unless it leads `group`."""
        ...

    def awaits_disk(self) -> bool:
        """False if `on_durable` can wait for the next turn: a leader's own write commits nothing
        until a follower responds."""
        ...

    def writes_alone(self) -> bool:
        """Whether this node writes entries of one group, and awaits no other commit."""
        ...

    def has_entries_to_apply(self) -> bool:
        """Whether an `on_durable` between turns has left work for the next one."""
        ...

    def leader(self, group: GroupId) -> tuple[NodeId | None, int]: ...
    def log_time_us(self, group: GroupId) -> int: ...
    def real_time_known(self, group: GroupId, lag_max_us: int = 0) -> bool: ...
    def configuration(self) -> Configuration | None:
        """Group 0's latest configuration as this node knows it."""
        ...

    def is_stranger(self, node: NodeId, incarnation: int) -> bool:
        """Whether only introductions may be accepted from this sender."""
        ...

    def recorded_incarnation(self, node: NodeId) -> int | None:
        """A member's incarnation: 0 if not yet seen, None if the node is not a known member."""
        ...

    def on_foreign_frame(
        self, sender: NodeId, cluster: int, messages: Sequence[Message] = ()
    ) -> None:
        """A peer frame carries the id of a cluster that this node does not belong to."""
        ...

    def on_disconnected(self, node: NodeId) -> None:
        """Our connection to a peer has closed. A turn must follow."""
        ...

    def late_commands(self, group: GroupId) -> list[Command]:
        """What this leader appended over an election timeout ago, and has not applied yet."""
        ...

    def on_bulk_sent(self, to: NodeId) -> None:
        """Another plugin has sent a peer a frame that may fill the link."""
        ...

    def split_express(
        self, to: NodeId, messages: list[Message]
    ) -> tuple[list[Message], list[Message]]:
        """Divide our messages of one turn between a peer's main and express connections."""
        ...

    def transfer(self) -> bool:
        """Hand all leaderships over (SIGTERM). True once this node leads no group."""
        ...

    def decline_transfers(self) -> None:
        """Accept no more leadership transfers, because this node is about to exit."""
        ...

    def is_transferring(self) -> bool:
        """Whether a transfer is under way, or this node is a candidate and may be its target."""
        ...

    def compact(self, groups: Sequence[GroupId]) -> None:
        """Free the oldest WAL segment: snapshot these groups or rewrite their live entries."""
        ...

    def set_fit(self, is_fit: bool) -> None:
        """An unfit node takes part only in the groups that it still leads."""
        ...

    def on_saved(self, group: GroupId, snapshot: Snapshot) -> None: ...
    def on_save_failed(self, group: GroupId) -> None:
        """The snapshot could not be stored: `save` it later."""
        ...

    def on_digested(self, group: GroupId, index: int, digest: bytes) -> None: ...
    def on_fetched(self, group: GroupId, first: int, entries: Sequence[Entry]) -> None:
        """The requested committed entries, or none if they were compacted."""
        ...

    def on_snapshot_fetched(
        self, group: GroupId, snapshot: Snapshot, offset: int, data: bytes
    ) -> None:
        """The requested part of a snapshot, or empty if it was deleted."""
        ...
