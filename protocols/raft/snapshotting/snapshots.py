"""Schedules a node's own snapshots and receives those of leaders.

One snapshot is written at a time. A group's next one waits until the WAL record of the previous one
is durable, so the file that the WAL names always exists. A received snapshot takes effect only when
it is completely on disk with the leader's digest. The state that it replaces is freed first
(`unloading.py`).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from ...allowances import Allowances
from ...errors import Code
from ...plugin import FOREVER, Failure, NodeId
from ...records import Entry, GroupId, Snapshot, WriteNumber
from ...replica.replica import Replica, Replicas
from ...replica.restoring import Restoring
from ...replica.snapshot import DamagedSnapshot
from ..consensus import replication
from ..consensus.messages import AppendAccepted, InstallSnapshot, SnapshotReceived
from ..consensus.state.group import Group, Role
from ..consensus.state.turn import EntriesRead, SnapshotRead, Turn
from . import compaction
from .digests import Digests
from .log_memory import LogMemory
from .own_reads import OwnReads
from .reclaim import Reclaimer
from .replay_budget import ReplayBudget
from .rewriting import Rewriter
from .unloading import Unloader

DAMAGED_MAX = 3
"""The node stops after this many consecutive bad snapshots of one group."""


class Capture(NamedTuple):
    """The operation number and the footprint of a state that is being saved."""

    number: int
    footprint: int

    @classmethod
    def of(cls, replica: Replica) -> Capture:
        return cls(replica.number, replica.footprint())


class IncomingSnapshot:
    """A snapshot being received. `offset` bytes have arrived.

    `replica` is set when it is complete, and `written` when saving it to our disk has started.
    `log_end` is the last index and term of the group's log when the transfer began.
    """

    def __init__(
        self, message: InstallSnapshot, replica: Replica, log_end: tuple[int, int]
    ) -> None:
        self.log_end = log_end
        self.snapshot = message.snapshot
        self.term = message.term
        self.round = message.round
        self.offset = 0
        self.last_contact_at = 0.0
        self.made = replica
        self.restoring: Restoring | None = Restoring(replica)
        self.replica: Replica | None = None
        self.written = False

    def take(self, offset: int, data: bytes) -> None:
        """Consume the next piece and ignore any other. Raises `DamagedSnapshot`."""
        restoring, snapshot = self.restoring, self.snapshot
        if not data or offset != self.offset or restoring is None:
            return
        restoring.feed(data)
        self.offset += len(data)
        if self.offset >= snapshot.size:
            header = restoring.finish()
            if (header.index, header.term) != (snapshot.index, snapshot.term):
                raise DamagedSnapshot("its header has the wrong index or term")
            self.replica, self.restoring = restoring.replica, None


class Snapshots:
    """`wanted` lists the groups to save and `saving` is the current one.

    `taken`, `installed` and `resumed` (under a new leader) are counters.
    """

    def __init__(
        self,
        turn: Turn[Group],
        replicas: Replicas,
        groups: Mapping[GroupId, Group],
        digests: Digests,
        allowances: Allowances,
    ) -> None:
        self.reclaimer = Reclaimer(turn, groups, self.request)
        self.rewriter = Rewriter(turn, groups, self.schedule, self._is_saving)
        self.replay_budget = ReplayBudget(turn, groups, allowances)
        self.log_memory = LogMemory(turn.settings, groups, allowances.log_tail)
        self._captures: dict[GroupId, Capture] = {}
        self._unrecorded: dict[GroupId, Snapshot] = {}
        """Saved snapshots that wait for `ExternalData.needs_entries`."""
        self.digests = digests
        self.turn = turn
        self.replicas = replicas
        self.groups = groups
        self.wanted: dict[GroupId, None] = {}
        self.saving: GroupId | None = None
        self.incoming: dict[GroupId, IncomingSnapshot] = {}
        self.damaged: dict[GroupId, int] = {}
        self.released: deque[Iterator[None]] = deque()
        """Discarded replicas, freed one step per turn."""
        self.unloader = Unloader(turn, replicas, self.released)
        self.own_reads = OwnReads()
        self._pending_drops: list[tuple[WriteNumber, GroupId]] = []
        self._paused_until = -FOREVER
        self.taken = self.installed = self.resumed = 0
        allowances.incoming_snapshots.count(self.incoming_bytes)

    # --- taking snapshots ---

    def schedule(self, group: Group) -> None:
        """Schedule a snapshot of the group."""
        self.wanted[group.group] = None

    def request(self, group: Group) -> None:
        if not self._in_progress(group.group):
            self.schedule(group)

    def take(self, group: Group) -> None:
        """Snapshot the group at the entry just applied if possible, otherwise later."""
        group.growth.on_snapshot_taken(group.replica.number)
        if self._may_save() and self._is_ready(group):
            self._save(group)
        else:
            self.schedule(group)

    def forget(self, number: GroupId) -> None:
        """Delete a dropped replica's snapshots once this turn's `DropRecord` is durable."""
        self._pending_drops.append((self.turn.written + 1, number))
        self.wanted.pop(number, None)
        self._drop(number)
        self.unloader.forget(number)
        self.damaged.pop(number, None)
        self._captures.pop(number, None)
        self._unrecorded.pop(number, None)
        self.reclaimer.forget(number)

    def advance(self) -> None:
        """At the end of a turn, clean up and start the next scheduled snapshot."""
        self.own_reads.arrived.clear()
        for number, incoming in list(self.incoming.items()):
            self._reconsider(number, incoming)
        if self._unrecorded:
            self._record_saved()
        if self.reclaimer.recorded:
            self.reclaimer.advance()
        while self._pending_drops and self._pending_drops[0][0] <= self.turn.durable:
            _, number = self._pending_drops.pop(0)
            if number not in self.groups:  # otherwise its next snapshot replaces the files
                self.turn.port.drop(number)  # also cancels its pending disk tasks
                self.saving = None if self.saving == number else self.saving
                self.digests.dropped(number)
        if self.released and next(self.released[0], self) is self:
            self.released.popleft()
        self.unloader.is_busy = False
        for number in list(self.unloader.freed_bytes):
            if number not in self.incoming:
                self.unloader.reload(self.groups[number])
        if self.rewriter.waiting:
            self.rewriter.advance()
        may_check = self.saving is None and not self.wanted
        if may_check and (longest := self.replay_budget.check(self._is_recorded)) is not None:
            self.schedule(longest)
        if not self.wanted or not self._may_save():
            return
        for number in self.wanted:
            group = self.groups.get(number)
            if group is None:
                del self.wanted[number]
                return
            if self._is_ready(group):
                del self.wanted[number]
                self._save(group)
                return

    def _is_saving(self, number: GroupId) -> bool:
        return number in self.wanted or self._in_progress(number)

    def _in_progress(self, number: GroupId) -> bool:
        return self.saving == number or number in self._unrecorded

    def _is_recorded(self, group: Group) -> bool:
        return (
            group.growth.recorded_write <= self.turn.durable and group.group not in self._unrecorded
        )

    def _is_ready(self, group: Group) -> bool:
        """Whether `_save` may be called."""
        if not self._is_recorded(group):
            return False
        incoming = self.incoming.get(group.group)
        if incoming is not None and incoming.replica is not None:
            return True
        return not _awaits_plugin(group)

    def _may_save(self) -> bool:
        return self.saving is None and self.turn.port.now() >= self._paused_until

    def _save(self, group: Group) -> None:
        number, applied = group.group, group.replica.applied
        incoming = self.incoming.get(number)
        if incoming is not None and incoming.replica is not None:
            self.saving = number
            replica, header = incoming.replica, incoming.replica.header
            assert header is not None
            incoming.written = True
            self._captures[number] = Capture.of(replica)
            stream = replica.snapshot(header.term, header.configuration_index, header.configuration)
            self.turn.port.save(number, header.index, header.term, stream)
            return
        if not applied or group.is_unloaded:
            return  # scheduled for an incoming snapshot that was abandoned
        if not group.replica.hosting.can_snapshot():
            group.replica.postpone_snapshot()
            return
        self.saving = number
        self._captures[number] = Capture.of(group.replica)
        group.growth.on_saving()
        term = group.log.term_at(applied)
        assert term is not None, (number, applied)
        self.turn.port.save(number, applied, term, compaction.stream(group))

    def on_saved(self, number: GroupId, snapshot: Snapshot) -> None:
        """A snapshot's file is now durable."""
        if self.saving == number:
            self.saving = None
        if number in self._captures:  # or else its replica was dropped
            self._unrecorded[number] = snapshot
            self._record_saved()

    def _record_saved(self) -> None:
        """Record the saved snapshots, which lets the WAL drop the entries that they replace."""
        data = self.turn.application.data
        for number in list(self._unrecorded):
            if not data.needs_entries(number, self._captures[number].number):
                group, capture = self.groups[number], self._captures.pop(number)
                previous = group.snapshot
                self._record(group, self._unrecorded.pop(number))
                if group.snapshot is not previous:
                    self.reclaimer.on_recorded(group, capture.footprint, previous)

    def _record(self, group: Group, snapshot: Snapshot) -> None:
        """Install a received snapshot, or record our own."""
        incoming = self.incoming.get(group.group)
        if incoming is not None and incoming.written:
            del self.incoming[group.group]
            if not self._install(group, incoming, snapshot):
                self.released.append(incoming.made.release())
        elif compaction.is_newer(group, snapshot):
            self.taken += 1
            group.record_snapshot(snapshot)
            if group.replica.hosting.has_unskippable_past():
                group.log.trim(min(1, group.disk.index))

    def on_save_failed(self, number: GroupId) -> None:
        """Retry our own snapshot after a pause, and discard a received one."""
        if self.saving == number:
            self.saving = None
        self._captures.pop(number, None)
        group, incoming = self.groups.get(number), self.incoming.get(number)
        # A plugin's failure says nothing about the disk, so it must not delay other groups.
        if group is None or not _awaits_plugin(group):
            self._paused_until = self.turn.port.now() + self.turn.settings.save_pause_s
        if incoming is not None and incoming.written:
            self._drop(number)
        elif group is not None:
            self.schedule(group)

    def _drop(self, number: GroupId) -> None:
        """Abandon an incoming snapshot and free its replica."""
        incoming = self.incoming.pop(number, None)
        if incoming is not None:
            self.released.append(incoming.made.release())

    # --- receiving snapshots ---

    def on_install(self, group: Group, sender: NodeId, message: InstallSnapshot) -> None:
        """Handle a snapshot piece. An empty piece asks for our offset."""
        if not replication.accept_leader(group, sender, message.term):
            return
        snapshot, turn = message.snapshot, self.turn
        if snapshot.index <= group.commit:
            # We already have all of it, and it must not replace newer entries.
            turn.send_when_durable(sender, _appended(group, snapshot.index, message.round))
            return
        incoming = self._receiving(group, message)
        if incoming is None:
            replication.respond_to_heartbeat(group, sender, message.round)
            return
        incoming.last_contact_at = turn.port.now()
        incoming.round = message.round
        if self.released and not incoming.offset:
            # The states that are being freed still take their memory.
            replication.respond_to_heartbeat(group, sender, message.round)
            return
        try:
            incoming.take(message.offset, message.data)
        except DamagedSnapshot as damage:
            self._drop(group.group)
            self._damaged(group, f"it arrived damaged: {damage}")
            incoming.offset = 0
        if incoming.replica is not None and not incoming.written:
            self.wanted = {group.group: None, **self.wanted}
        received = SnapshotReceived(
            group.group,
            group.term,
            index=snapshot.index,
            digest=snapshot.digest,
            offset=incoming.offset,
            round=message.round,
            incarnation=group.incarnation,
        )
        group.respond(sender, received)

    def _receiving(self, group: Group, message: InstallSnapshot) -> IncomingSnapshot | None:
        """Find or start the transfer for a message. None if it is stale or must wait."""
        number, found = group.group, self.incoming.get(group.group)
        if found is not None:
            if found.snapshot == message.snapshot:
                if message.term > found.term and found.offset > 0:
                    self.resumed += 1
                found.term = max(found.term, message.term)
                return found
            ours, theirs = (
                (found.term, found.snapshot.index),
                (message.term, message.snapshot.index),
            )
            if found.replica is not None or theirs <= ours:
                return None
        elif len(self.incoming) >= self.turn.settings.incoming_snapshots:
            return None
        if self.unloader.has_state_to_free(group):
            if not self._may_unload(group):
                return None
            self.unloader.unload(group)
        self.unloader.stop_reloading(number)
        self._drop(number)
        log_end = group.log.last_index, group.log.last_term
        incoming = IncomingSnapshot(message, self.replicas.make(number), log_end)
        self.incoming[number] = incoming
        return incoming

    def _may_unload(self, group: Group) -> bool:
        """Whether the state is at rest, and could be loaded from disk as it is."""
        is_at_rest = group.replica.applied == group.commit and not self._in_progress(group.group)
        return is_at_rest and group.is_applied_durable() and self._is_recorded(group)

    def incoming_bytes(self) -> int:
        """The memory that the snapshots in transfer take, or that is reserved for them."""
        sizes = dict(self.unloader.freed_bytes)
        for number, incoming in self.incoming.items():
            sizes[number] = max(sizes.get(number, 0), incoming.made.memory_bytes())
        return sum(sizes.values())

    def on_fetched(self, number: GroupId, first: int, entries: Sequence[Entry]) -> None:
        """Pass entries from our own disk to a group that loads its state again."""
        self.own_reads.arrived[EntriesRead(number, first)] = entries
        try:
            self.unloader.on_fetched(number, first, entries)
        except DamagedSnapshot as damage:
            self._cannot_reload(number, damage)

    def on_snapshot_fetched(
        self, number: GroupId, snapshot: Snapshot, offset: int, data: bytes
    ) -> None:
        """As `on_fetched`, for a piece of our own snapshot."""
        self.own_reads.arrived[SnapshotRead(number, offset, snapshot.digest)] = data
        try:
            self.unloader.on_snapshot_fetched(number, snapshot, offset, data)
        except DamagedSnapshot as damage:
            self._cannot_reload(number, damage)

    def _cannot_reload(self, number: GroupId, damage: DamagedSnapshot) -> None:
        self.unloader.stop_reloading(number)
        text = (
            f"group {number} cannot be loaded from this node's disk: {damage}. Move the data"
            " directory away, and start the node with an empty one"
        )
        self.turn.port.stop(Failure(Code.CORRUPT_LOG, text))

    def _reconsider(self, number: GroupId, incoming: IncomingSnapshot) -> None:
        """Abandon a transfer that is obsolete or idle."""
        group, settings = self.groups.get(number), self.turn.settings
        if incoming.written:
            return
        same_term = group is not None and group.term == incoming.term
        limit_s = settings.transfer_silence_s if same_term else settings.incoming_idle_s
        idle = self.turn.port.now() - incoming.last_contact_at > limit_s
        if group is None or incoming.snapshot.index <= group.commit or idle:
            self._drop(number)
        elif group.is_unloaded and incoming.log_end != (group.log.last_index, group.log.last_term):
            self._drop(number)  # A leader sends entries instead.

    def _install(self, group: Group, incoming: IncomingSnapshot, snapshot: Snapshot) -> bool:
        """Install a saved snapshot if its digest matches and it is still ahead of our log."""
        if snapshot != incoming.snapshot:
            self._damaged(group, "it restores to a different state than on the leader")
            return False
        assert incoming.replica is not None
        self.damaged.pop(group.group, None)
        newer = snapshot.index > group.commit and group.role is not Role.LEADER
        if newer:
            self.installed += 1
            self.released.append(group.replica.release())
            self.unloader.forget(group.group)
            self.replicas[group.group] = incoming.replica
            group.install_snapshot(snapshot, incoming.replica)
            self.turn.application.data.on_installed(group)
        elif compaction.is_newer(group, snapshot) and not group.is_unloaded:
            group.record_snapshot(snapshot)
        if group.leader not in (None, group.node) and incoming.term == group.term:
            # Echo the round only to its own leader: a later one would confirm reads with it.
            self.turn.send_when_durable(
                group.leader, _appended(group, snapshot.index, incoming.round)
            )
        return newer

    def _damaged(self, group: Group, cause: str) -> None:
        count = self.damaged[group.group] = self.damaged.get(group.group, 0) + 1
        if count >= DAMAGED_MAX:
            text = (
                f"the snapshot of group {group.group} was refused {count} times, last because"
                f" {cause}; check that all nodes run the same versions of coterie and its plugins"
            )
            self.turn.port.stop(Failure(Code.STATE_DIVERGED, text))


def _awaits_plugin(group: Group) -> bool:
    """Whether a snapshot must wait until a third-party plugin has read its data from disk."""
    hosting = group.replica.hosting
    return hosting.can_snapshot() and not hosting.prepare_snapshot()


def _appended(group: Group, index: int, round_number: int) -> AppendAccepted:
    return AppendAccepted(group.group, group.term, index, round_number, group.incarnation)
