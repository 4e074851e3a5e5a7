"""Gives a backup the committed entries that follow its copy of a group's state.

A backup counts like a follower that lags: until its next read, the leader keeps the entries that it
has yet to get, within the same bounds of memory and disk. Any later leader can serve it too.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple, TypeAlias

from ..errors import Code
from ..plugin import ClientId, Failure
from ..records import Entry, GroupId
from .consensus.catch_up import reserve_read
from .consensus.retention import Retention
from .consensus.state.group import Group
from .consensus.state.turn import EntriesRead, Turn
from .settings import PARTITIONS_MAX

IDLE_S = 30.0
"""How long entries are kept for a backup that reads no more."""

READERS_MAX = 4 * PARTITIONS_MAX

_DISK_IS_BUSY = Failure(Code.BUSY, "the leader is reading its log from disk; retry")
_GONE = Failure(Code.STALE_REQUEST, "the leader's log lacks these entries; start the backup again")

OnEntries: TypeAlias = Callable[[Sequence[Entry] | Failure, int], None]
"""Gets the entries, and the index at which the reader has caught up."""


class _Reader(NamedTuple):
    after: int
    read_at: float


class LogReads:
    def __init__(self, turn: Turn[Group], retention: Retention) -> None:
        self._turn = turn
        self._retention = retention
        self._readers: dict[tuple[ClientId, GroupId], _Reader] = {}
        """The one that has been idle longest comes first."""
        self._fetching: dict[EntriesRead, Callable[[Sequence[Entry]], None]] = {}

    def read(self, group: Group, client: ClientId, after: int, last: int, done: OnEntries) -> None:
        """Serve a `ReadLog`. `done` is called now, or after a read from disk."""
        log, settings, end = group.log, group.settings, last or group.commit
        if not 0 <= after <= end <= group.commit:
            done(_GONE, end)
            return
        self._keep((client, group.group), after)

        def respond(entries: Sequence[Entry]) -> None:
            if last and after + len(entries) == last:
                self._keep((client, group.group), None)
            done(entries if entries or after == end else _GONE, end)

        key = EntriesRead(group.group, after + 1)
        if after == end:
            respond(())
        elif after >= log.base:
            respond(log.batch(key.first, settings.append_bytes, end - after))
        elif reserve_read(group, key):
            # Beyond `base`, the disk may still have the entries of an earlier leader.
            count = min(end, log.base) - after
            self._fetching[key] = lambda entries: respond(entries[:count])
            self._turn.port.fetch(group.group, key.first, settings.append_bytes)
        else:
            done(_DISK_IS_BUSY, end)

    def on_fetched(self, group: GroupId, first: int, entries: Sequence[Entry]) -> None:
        if respond := self._fetching.pop(EntriesRead(group, first), None):
            respond(entries)

    def forget_idle(self) -> None:
        since = self._turn.port.now() - IDLE_S
        if idle := [key for key, reader in self._readers.items() if reader.read_at <= since]:
            for key in idle:
                del self._readers[key]
            self._retain()

    def _keep(self, key: tuple[ClientId, GroupId], after: int | None) -> None:
        """Keep the entries after this index for a reader, or with None, no longer any."""
        self._readers.pop(key, None)
        if after is not None:
            self._readers[key] = _Reader(after, self._turn.port.now())
        if len(self._readers) > READERS_MAX:
            del self._readers[next(iter(self._readers))]
        self._retain()

    def _retain(self) -> None:
        indexes: dict[GroupId, int] = {}
        for (_, group), reader in self._readers.items():
            indexes[group] = min(reader.after, indexes.get(group, reader.after))
        self._turn.backed_up = indexes
        self._retention.review()
