"""Keeps one plugin's journal: on the node's disk, and in memory only while it is needed there.

The group's last snapshot and its log already hold the journal, apart from the `Outline`. So a
running plugin's data is in memory once, in its instance.

The disk is *current* if the journal can be read back from it. It is not after a resync or a gap,
until the next snapshot. It never is in a tool that has no node, such as a restore.
"""

from __future__ import annotations

from collections.abc import Sequence

from ..plugin import FOREVER, Command
from ..raft.hosting_port import GroupPort
from ..replica.snapshot import DamagedSnapshot
from .journal import Apply, Base, BaseInfo, Convert, Input, Journal
from .outline import Outline
from .read_back import ReadBack, Steps


class PluginData:
    """`journal` is None while it is only on disk."""

    def __init__(self, name: str, empty: BaseInfo, bytes_max: int, has_disk: bool) -> None:
        self.bytes_max = bytes_max
        self.journal: Journal | None = Journal(Base(empty), bytes_max)
        self.last_number = 0
        """No operation of the plugin has a higher number."""
        self._name = name
        self._empty = empty
        self._versions = [Convert(empty.index, empty.version)]
        self._outline = Outline(name) if has_disk else None
        self._stored_index = 0
        self._required_index: float = 0 if has_disk else FOREVER
        """The disk is current once it has a snapshot at this entry, or a later one."""
        self._first_input_bytes = 0
        self._newer: Journal | None = None
        """Takes the inputs that come during a replay or a read."""
        self._read: tuple[ReadBack, Steps[Journal]] | None = None

    @property
    def version(self) -> int:
        return self._versions[-1].version

    def outline_bytes(self) -> int:
        return self._outline.bytes if self._outline else 0

    def journal_bytes(self) -> int:
        return self.journal.base.size + self.journal.input_bytes() if self.journal else 0

    def is_full(self) -> bool:
        return self.journal is not None and self.journal.is_full()

    def has_filled_up(self) -> bool:
        """As `is_full`, but without the inputs that the journal had when it came into memory.

        The group's last snapshot may be old, so a journal from the disk may be full at once.
        """
        return self.journal is not None and self.journal.is_full(self._first_input_bytes)

    def has_gap(self) -> bool:
        return self.journal is not None and self.journal.has_gap()

    def is_disk_current(self) -> bool:
        return self._stored_index >= self._required_index

    # --- changes ---

    def set_commands(self, commands: Sequence[Command]) -> None:
        """Name the commands that the next inputs come from."""
        if self._outline is not None:
            self._outline.set_commands(commands)

    def add(self, one: Input) -> None:
        if type(one) is Apply:
            self.last_number = one.context.number
        elif type(one) is Convert:
            self._versions.append(one)
        if self._outline is not None:
            self._outline.add(one)
        journal = self.journal or self._newer
        if journal is not None:
            journal.add(one)

    def restore(self, base: Base) -> None:
        """Begin again with the base of the replica's snapshot."""
        self._keep(Journal(base, self.bytes_max))
        self._first_input_bytes = 0
        self.last_number = base.info.last_number

    def rebase(self, base: Base, index: int) -> bool:
        """Take the base of a resync that has ended at the entry `index`. False if it is too old."""
        if self.journal is None or not self.journal.rebase(base):
            return False
        self._first_input_bytes = 0
        self._outdate_disk(index)
        return True

    def _drop_until(self, index: int) -> None:
        """Drop all data up to the entry `index`. That leaves a gap."""
        self._keep(Journal(Base(BaseInfo()), self.bytes_max, dropped_until=index))
        self._outdate_disk(index)

    def _outdate_disk(self, index: int) -> None:
        self._required_index = max(self._required_index, index)
        if self._outline is not None:
            self._outline.trim(index)

    def _keep(self, journal: Journal | None) -> None:
        self.journal = journal
        self._newer = None
        self._read = None

    # --- between memory and disk ---

    def note_snapshot(self, index: int) -> bool:
        """Note where the group's last snapshot is. Returns whether it is a new one."""
        if index == self._stored_index:
            return False
        self._stored_index = index
        if self._outline is not None:
            self._outline.trim(index)
        return True

    def leave_on_disk(self) -> None:
        """Free the journal, or what a replay or a read has of it, if the disk is current."""
        if self.is_disk_current():
            self._keep(None)

    def begin_replay(self) -> Journal:
        """Return the journal for a replay. It goes on taking inputs. If `journal` is None
        afterwards, the replay may consume it."""
        journal = self.journal
        assert journal is not None
        self.leave_on_disk()
        if self.journal is None:
            self._newer = journal
        return journal

    def end_replay(self) -> None:
        """Stop passing inputs to a replay, or to a read."""
        self._keep(self.journal)

    def read(self, group: GroupPort) -> bool:
        """Do a step of reading `journal` from the disk. True if the next can follow at once."""
        assert self._outline is not None
        if self._stored_index > group.replica.applied:
            return False  # A leader's snapshot was recorded, and the replica is still to get there.
        if self._read is None or self._read[0].snapshot != group.snapshot:
            earlier = [one for one in self._versions if one.index <= self._stored_index]
            version = earlier[-1].version if earlier else self._empty.version
            attempt = ReadBack(self._name, group)
            pages = self._outline.pages()
            self._read = attempt, attempt.steps(self._empty, version, pages, self.bytes_max)
            self._newer = Journal(Base(BaseInfo()), self.bytes_max)
        try:
            return next(self._read[1])
        except StopIteration as end:
            assert self._newer is not None
            end.value.extend(self._newer)
            self._keep(end.value)
            self._first_input_bytes = end.value.input_bytes()
        except DamagedSnapshot as damage:
            text = f"the data of plugin {self._name} in group {group.number} cannot be read"
            group.port.warn("plugin data unreadable", f"{text}: {damage}. It needs a resync")
            self._drop_until(group.replica.applied)
        return True
