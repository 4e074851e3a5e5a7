"""Tells clients that a key which they watch may have changed.

A watcher is in the directory as a holder is, so every invalidation reaches it. But it serves no
read from its copy and has no lease, so no write waits for it. A near cache could not do the job:
without a lease it hears nothing, and with one, a stalled process would delay writers.

An invalidation takes the key off the record, and sends one `KeyChanged`. The client then reads the
key, which records it again. Nothing is acknowledged or resent. Instead, a session numbers its
notifications, and the client asks for the last number now and then.
The client's side is `clients/core/cache/watches.py`.
"""

from __future__ import annotations

from ...errors import Code
from ...plugin import ClientId, Failure, GroupId, Port
from ..messages import KeyChanged, Name, WatchedKey, WatchKey, WatchPosition
from .directory import HOLDERS_MAX, ROWS_PER_LINE, Directory, Watcher

SPARE_ROWS = 1_000
"""A client does not say when it stops watching a key. So many such rows are kept in any case."""

CROWDED = Failure(Code.BUSY, f"{HOLDERS_MAX} clients have leases in this partition; retry later")


class Watchers:
    def __init__(self, port: Port, group: GroupId, term: int, directory: Directory) -> None:
        self._port = port
        self._group = group
        self._term = term
        self._directory = directory

    def on_read(
        self, client: ClientId, query: WatchKey, version: int, value: bytes | None, ttl_us: int
    ) -> WatchedKey | Failure:
        """Record the client for the key whose current value this is, and return its response."""
        watcher = self._directory.watcher(client, self._port.now())
        if watcher is None:
            return CROWDED
        self._directory.record_watch(watcher, (query.cache, query.key))
        sent = b"" if value is None or version == query.version else value
        return WatchedKey(self._position(watcher), version, sent, ttl_us)

    def check(self, client: ClientId, keys: int) -> WatchPosition:
        """Keep the session of a client that watches so many keys, and return its position."""
        directory = self._directory
        watcher = directory.holders.get(Watcher.name_of(client))
        if isinstance(watcher, Watcher):
            if len(watcher.rows) <= ROWS_PER_LINE * keys + SPARE_ROWS:
                watcher.used_at = self._port.now()
                return self._position(watcher)
            directory.end(watcher)
        # This is beyond all that the client has read, so it reads its keys again.
        return self._term, directory.sessions + 1, 0

    def invalidate(self, watcher: Watcher, name: Name) -> None:
        """Notify the watcher of a key, or of all its keys of a cache if the key is empty."""
        names = [name] if name[1] else [row for row in watcher.rows if row[0] == name[0]]
        for one in names:
            self._directory.remove(watcher, one)
        if names:
            watcher.notified += 1
            changed = KeyChanged(self._group, self._position(watcher), *name)
            self._port.notify(watcher.client, changed)

    def _position(self, watcher: Watcher) -> WatchPosition:
        return self._term, watcher.session, watcher.notified
