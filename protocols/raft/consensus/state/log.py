"""The in-memory tail of one group's log.

Indexes are contiguous and terms never decrease (paper §5.3). `base` is the index before the first
entry in memory.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from operator import attrgetter

from ....records import Entry

ENTRY_BYTES = 32
"""Approximate overhead of an entry in a frame and on disk."""

_term = attrgetter("term")


def size(entry: Entry) -> int:
    """The size of an entry for flow control and memory limits."""
    return ENTRY_BYTES + len(entry.payload)


def total_size(entries: Sequence[Entry]) -> int:
    total = 0
    for entry in entries:  # usually one, for which `sum` and `map` take longer
        total += ENTRY_BYTES + len(entry.payload)
    return total


class Log:
    """A run of entries. `bytes` is their total size."""

    def __init__(self, entries: Sequence[Entry] = (), base: int = 0, base_term: int = 0) -> None:
        self.reset(base, base_term)
        self.extend(entries)

    def reset(self, base: int, base_term: int) -> None:
        """Discard all entries; the next one follows `base`."""
        self.entries: list[Entry] = []
        self.bytes = 0
        self.checked = 0
        """The last entry that `inspection.py` has checked."""
        self.base = self.last_index = base
        self.base_term = self.last_term = base_term

    def trim(self, index: int) -> None:
        """Discard the entries up to `index`, which must be present."""
        count = index - self.base
        if count > 0:
            self.base_term = self.entries[count - 1].term
            self.base = index
            self.bytes -= total_size(self.entries[:count])
            del self.entries[:count]

    def surplus(self, tail_bytes: int, limit: int) -> int:
        """The index to trim to, at most `limit`, so that about 7/8 of `tail_bytes` remain.

        The slack makes trimming rare, because each trim moves all remaining entries.
        """
        left, index = self.bytes - tail_bytes + tail_bytes // 8, self.base
        while left > 0 and index < limit:
            left -= size(self.entries[index - self.base])
            index += 1
        return index

    def extend(self, entries: Sequence[Entry]) -> None:
        if entries:
            assert entries[0].index == self.last_index + 1, (entries[0].index, self.last_index)
            self.entries.extend(entries)
            self.last_index, self.last_term = entries[-1].index, entries[-1].term
            self.bytes += total_size(entries)

    def append(self, entry: Entry) -> None:
        self.entries.append(entry)
        self.last_index, self.last_term = entry.index, entry.term
        self.bytes += size(entry)

    def truncate(self, index: int) -> None:
        """Drop the entry at `index` and all above it."""
        position = index - self.base - 1
        self.bytes -= total_size(self.entries[position:])
        del self.entries[position:]
        self.last_index = index - 1
        self.checked = min(self.checked, self.last_index)
        self.last_term = self.entries[-1].term if self.entries else self.base_term

    def on_checked(self) -> None:
        self.checked = self.last_index

    def get(self, index: int) -> Entry:
        """The entry at `index`, which must be there."""
        return self.entries[index - self.base - 1]

    def between(self, first: int, last: int) -> list[Entry]:
        """The entries from `first` to `last`, which must be there. Empty if `last` is lower."""
        return self.entries[first - self.base - 1 : max(last - self.base, 0)]

    def term_at(self, index: int) -> int | None:
        """The term of the entry at `index`, None where there is none."""
        if index == self.last_index:
            return self.last_term
        if index == self.base:
            return self.base_term
        if self.base < index < self.last_index:
            return self.entries[index - self.base - 1].term
        return None

    def up_to_date(self, last_index: int, last_term: int) -> bool:
        """Whether a log with this last entry is at least as up to date as ours (paper §5.4.1)."""
        return (last_term, last_index) >= (self.last_term, self.last_index)

    def first_of_term(self, term: int) -> int:
        """The first index kept whose term is `term` or higher."""
        return self.base + 1 + bisect_left(self.entries, term, key=_term)

    def last_of_term(self, term: int) -> int:
        """The last index kept whose term is `term` or lower; `base` if there is none."""
        return self.base + bisect_right(self.entries, term, key=_term)

    def known(self, entries: Sequence[Entry]) -> int:
        """The length of the prefix of `entries` that is already in the log."""
        for count, entry in enumerate(entries):
            if self.term_at(entry.index) != entry.term:
                return count
        return len(entries)

    def batch(self, index: int, bytes_max: int, entries_max: int) -> tuple[Entry, ...]:
        """Entries from `index` on: at least one, at most `entries_max`, and no more than about
        `bytes_max`."""
        if index == self.last_index:
            return (self.entries[-1],)
        position = stop = index - self.base - 1
        total, end = 0, min(len(self.entries), position + entries_max)
        while stop < end:
            total += size(self.entries[stop])
            if total > bytes_max and stop > position:
                break
            stop += 1
        return tuple(self.entries[position:stop])
