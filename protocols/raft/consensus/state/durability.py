"""What of a group's term, vote and log is on disk, and which writes are under way."""

from __future__ import annotations

from collections import deque

from ....records import WriteNumber


class Durability:
    def __init__(self, index: int) -> None:
        self.index = index
        """The last entry that is on disk."""
        self.has_new_state = False
        """The term or the vote must be written in this turn."""
        self.has_new_commit = False
        """So must the commit index, but no response waits for that."""
        self.has_new_entries = False
        self.state_write: WriteNumber = 0
        """The write that has the current term and vote."""
        self.writes: deque[list[int]] = deque()
        """Each write under way, as [its number, the last index that it makes durable]."""

    def on_state_changed(self) -> None:
        self.has_new_state = True

    def store_commit(self) -> None:
        self.has_new_commit = True

    @property
    def needs_state_record(self) -> bool:
        return self.has_new_state or self.has_new_commit

    def on_entries_recorded(self) -> None:
        self.has_new_entries = True

    def truncate(self, last_index: int) -> None:
        """A pending write must not mark the entries that replace later ones as durable."""
        self.index = min(self.index, last_index)
        for write in self.writes:
            write[1] = min(write[1], last_index)

    def on_submitted(self, write_number: WriteNumber, last_index: int) -> None:
        """This turn's records were submitted as `write_number`."""
        self.has_new_commit = False
        if self.has_new_state:
            self.has_new_state = False
            self.state_write = write_number
        if self.has_new_entries:
            self.has_new_entries = False
            self.writes.append([write_number, last_index])

    def on_durable(self, write_number: WriteNumber) -> None:
        """All writes up to `write_number` are on disk."""
        writes = self.writes
        while writes and writes[0][0] <= write_number:
            self.index = max(self.index, writes.popleft()[1])
