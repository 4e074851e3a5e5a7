"""Frees a partition's state while a leader's snapshot replaces it, so that no node holds both.

The group is then *unloaded*. Its log, its snapshot file and its vote stay as they are, so a crash
loses nothing. An empty replica stands in for the state. The group applies nothing, takes no
snapshot and does not campaign. Group 0 keeps the small tables that every node reads meanwhile.

Usually the new snapshot is installed. But the next leader may have the entries that the last one
lacked, and send those. The group then loads its state from its own disk again, as a restart would.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Sequence

from ...plugin import CONTROL
from ...records import Entry, GroupId, Snapshot
from ...replica.replica import Replica, Replicas
from ...replica.restoring import Restoring
from ...replica.snapshot import DamagedSnapshot
from ..consensus.state.group import Group
from ..consensus.state.turn import DiskRead, EntriesRead, SnapshotRead, Turn

MISSES_MAX = 3
"""A read of the log finds nothing if the entries are being moved to another segment."""


class _Reload:
    """Rebuilds a state from the group's own snapshot, and then from the entries after it."""

    def __init__(self, group: Group, replica: Replica) -> None:
        self.group = group
        self.replica = replica
        self.restoring = Restoring(replica) if group.snapshot is not None else None
        self.offset = 0
        self.entries: deque[Entry] = deque()
        self.reading: DiskRead | None = None
        self.misses = 0

    def read(self) -> None:
        """Start the next read, unless one with the same key is pending from an earlier term."""
        group, turn = self.group, self.group.turn
        key: DiskRead = EntriesRead(group.group, self.replica.applied + 1)
        if self.restoring is not None:
            assert group.snapshot is not None
            key = SnapshotRead(group.group, self.offset, group.snapshot.digest)
        if key in turn.disk_reads:
            return
        turn.disk_reads[key] = group.term
        self.reading = key
        if isinstance(key, EntriesRead):
            turn.port.fetch(group.group, key.first, group.settings.append_bytes)
        else:
            assert group.snapshot is not None
            size = group.settings.piece_bytes
            turn.port.fetch_snapshot(group.group, group.snapshot, self.offset, size)

    def on_piece(self, snapshot: Snapshot, data: bytes) -> None:
        """Restore the next piece of the group's own snapshot. Raises `DamagedSnapshot`."""
        assert self.restoring is not None
        self.restoring.feed(data)
        self.offset += len(data)
        if self.offset >= snapshot.size or not data:
            self.restoring.finish()
            self.restoring = None

    def on_entries(self, first: int, entries: Sequence[Entry]) -> None:
        """Keep entries for `apply`. Raises `DamagedSnapshot` if the log keeps lacking them."""
        self.entries.extend(entries)
        self.misses = 0 if entries else self.misses + 1
        if self.misses > MISSES_MAX:
            raise DamagedSnapshot(f"the log lacks entry {first}")

    def apply(self) -> None:
        """Apply one turn's part of the entries. All their effects have happened before."""
        replica = self.replica
        last_number = replica.number + self.group.settings.apply_operations
        while self.entries and replica.number < last_number and not self.is_complete:
            replica.apply(self.entries.popleft())
            replica.discard_effects()
            if replica.number >= replica.digest_at:
                replica.schedule_digest()

    @property
    def is_complete(self) -> bool:
        return self.restoring is None and self.replica.applied >= self.group.replica.applied


class Unloader:
    """Unloads and reloads a node's groups. `released` lists the replicas that are being freed."""

    def __init__(
        self, turn: Turn[Group], replicas: Replicas, released: deque[Iterator[None]]
    ) -> None:
        self.freed_bytes: dict[GroupId, int] = {}
        """The memory that each unloaded group had. It stays reserved for that group."""
        self.reloaded = 0
        """A counter."""
        self.is_busy = False
        """Whether a reload can go on in the next turn."""
        self._turn = turn
        self._replicas = replicas
        self._released = released
        self._reloads: dict[GroupId, _Reload] = {}

    def has_state_to_free(self, group: Group) -> bool:
        if group.is_unloaded:
            return False
        if group.group == CONTROL:
            return bool(group.replica.unloadable())
        return group.replica.applied > 0

    def unload(self, group: Group) -> None:
        """Free the state. The disk must have all that it takes to load it again."""
        old = group.replica
        self.freed_bytes[group.group] = old.memory_bytes()
        empty = self._replicas.make(group.group)
        if group.group == CONTROL:
            old.swap_unloadable(empty)
            group.unload(old)
            self._released.append(empty.release())
        else:
            empty.stand_in_for(old)
            self._replicas[group.group] = empty
            group.unload(empty)
            self._released.append(old.release())

    def stop_reloading(self, number: GroupId) -> None:
        """Free what a group's reload has built so far."""
        if (reload := self._reloads.pop(number, None)) is not None:
            self._released.append(reload.replica.release())

    def forget(self, number: GroupId) -> None:
        """Stop tracking a group that was dropped, or has installed a snapshot."""
        self.stop_reloading(number)
        self.freed_bytes.pop(number, None)

    def reload(self, group: Group) -> None:
        """Take the next step of loading an unloaded group's state again."""
        reload = self._reloads.get(group.group)
        if reload is None:
            if self._released:
                return  # A part of the abandoned snapshot may still be in memory.
            reload = self._reloads[group.group] = _Reload(group, self._replicas.make(group.group))
        reload.apply()
        if reload.is_complete:
            self._finish(reload)
        elif reload.entries:
            self.is_busy = True
        elif reload.reading is None:
            reload.read()

    def _finish(self, reload: _Reload) -> None:
        group, replica = reload.group, reload.replica
        del self._reloads[group.group]
        del self.freed_bytes[group.group]
        self.reloaded += 1
        self.is_busy = True
        self._released.append(group.replica.release())
        self._replicas[group.group] = replica
        group.reload(replica)
        self._turn.application.data.on_installed(group)

    def on_fetched(self, number: GroupId, first: int, entries: Sequence[Entry]) -> None:
        """Pass entries to the reload that asked for them. Raises `DamagedSnapshot`."""
        if (reload := self._take_read(EntriesRead(number, first))) is not None:
            reload.on_entries(first, entries)

    def on_snapshot_fetched(
        self, number: GroupId, snapshot: Snapshot, offset: int, data: bytes
    ) -> None:
        """Pass a piece to the reload that asked for it. Raises `DamagedSnapshot`."""
        if (reload := self._take_read(SnapshotRead(number, offset, snapshot.digest))) is not None:
            reload.on_piece(snapshot, data)

    def _take_read(self, key: DiskRead) -> _Reload | None:
        reload = self._reloads.get(key.group)
        if reload is None or reload.reading != key:
            return None
        reload.reading = None
        return reload
