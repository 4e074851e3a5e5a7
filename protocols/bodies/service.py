"""What the engine calls to run a node's body files.

`store.py` writes, reads and removes them, and is Raft's `ExternalData`. `repair.py` copies missing
ones from peers. `disk_reports.py` frees the space of a node whose disk is full.
"""

from __future__ import annotations

from collections.abc import Callable

from ..plugin import Message
from ..records import GroupId, NodeId
from ..replica.room import Room
from .disk_reports import DiskReports
from .messages import BlocksFetched, DiskReport, FetchBlocks, FilesInUse
from .repair import BodyRepair
from .store import Bodies


class BodyService:
    def __init__(self, store: Bodies) -> None:
        self.store = store
        self.repair = BodyRepair(store)
        self._reports = DiskReports(store)
        self.owners: dict[str, Callable[[Room], None]] = {}
        """The plugins that use body files, and how each learns of the room for them."""

    def set_room(self, room: Room) -> None:
        for set_room in self.owners.values():
            set_room(room)

    def set_full(self, is_full: bool) -> None:
        """This node's disk has become full, or has room again."""
        self.store.set_full(is_full)
        self._reports.set_full(is_full)

    def on_message(self, sender: NodeId, message: Message) -> None:
        if type(message) is FetchBlocks:
            self.repair.on_fetch(sender, message)
        elif type(message) is BlocksFetched:
            self.repair.on_fetched(sender, message)
        elif type(message) is DiskReport:
            self._reports.on_report(sender, message)
        elif type(message) is FilesInUse:
            self._reports.on_files_in_use(message)

    def deadline(self) -> float:
        return min(self.store.deadline, self.repair.deadline, self._reports.deadline)

    def on_deadline(self) -> None:
        now = self.store.port.now()
        for part in (self.store, self.repair, self._reports):
            if now >= part.deadline:
                part.on_deadline()

    def status(self, group: GroupId) -> dict[str, int]:
        """The bytes of a replica's files, of those that it has yet to copy, and of the room that
        this copy waits for."""
        store, held = self.store, self.store.groups.get(group)
        return {
            "body_bytes": held.replica.body_files.bytes if held is not None else 0,
            "missing_bodies": sum(file.size for file in store.missing(group)),
            "lacking_room": store.lacking_room(group),
        }
