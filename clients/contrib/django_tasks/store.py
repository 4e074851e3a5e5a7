"""Keeps the records of the tasks that have started, in a cache that evicts its oldest.

A task's message has all that it needs to run, so a lost record loses only a result.

A task of the outbox that has had two senders gets a *note*, in a cache that evicts nothing. Notes
are rare, so that cache is small, and takes writes on full nodes. The first note stands:

| Note | Meaning |
|---|---|
| a message's id | Only that message may run |
| `NO_MESSAGE` | The task was cancelled before it was sent |
| `KEPT` and a task's id | That task held the key, and stands for this one |
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable

from ...cache.keys import key
from ...cache.requests import TTL_MAX_S
from ...errors import Full, TooLarge
from .._shared.migration.results import EarlierResults
from .._shared.site import Site
from . import ids
from .migration.claims import Claims
from .records import Record

RESULTS, NOTES = "tasks.results", "tasks.notes"
BACKLOG_S = 7 * 86_400
"""How long a note, or the record of an unfinished task, outlasts the task's time."""
KEPT_S = 3_600
"""How long after its holder's time a task that was kept out is safe from eviction."""
NO_MESSAGE, KEPT = "none", "kept:"


class Store:
    """With a `ttl_s` of 0, it keeps no records. Each call is safe to repeat, and none waits."""

    def __init__(self, site: Site, ttl_s: float) -> None:
        self._cache = site.result_cache(RESULTS)
        self._reader = site.client.cache(self._cache.name)  # Only a write creates the cache.
        self._earlier = EarlierResults(site.cache(RESULTS))
        self._notes = site.cache(NOTES)
        self._claims = Claims(site)
        self.ttl_s = ttl_s

    def read(self, task_id: str) -> Record | None:
        if not self.ttl_s:
            return None
        stored = _decode(self._reader.get(key(task_id)))
        if stored is not None and stored.status == "SUCCESSFUL":
            return stored
        earlier = self._earlier.get(key(task_id))
        return _decode(earlier or self._reader.get(key(task_id)))

    def delete(self, task_id: str) -> None:
        if self.ttl_s:
            self._cache.delete(key(task_id))
            self._earlier.supersede(key(task_id))

    def start(
        self, task_id: str, started: Callable[[Record | None], Record], *, is_fresh: bool
    ) -> Record | None:
        """Store and return `started(the stored record)`. Return None if the task has succeeded.

        A task that `is_fresh` most likely has no record, so it needs one write and no read.
        """
        if not self.ttl_s:
            return started(None)
        earlier = None if is_fresh else _decode(self._earlier.get(key(task_id)))
        stored, version = earlier, 0
        while stored is None or stored.status != "SUCCESSFUL":
            record = started(earlier or stored)
            if stored is not None and stored.token == record.token:  # an earlier call stored it
                record = stored
            else:
                try:
                    if not self._cas(record, version):
                        stored, version = self._read_with_version(task_id)
                        continue
                except (Full, TooLarge):
                    return record
            if earlier is not None:
                self._earlier.supersede(key(task_id))
            return record
        return None

    def write(self, record: Record, delay_s: float = 0) -> None:
        """Store a state, unless this worker was paused and another has finished the task."""
        if not self.ttl_s:
            return
        if record.status == "SUCCESSFUL":
            self._cache.set(key(record.id), record.encode(), ttl=self.ttl_s)
            return
        while True:
            stored, version = self._read_with_version(record.id)
            status = stored.status if stored else ""
            if status == "SUCCESSFUL" or (status == "FAILED" and record.status == "READY"):
                return
            if self._cas(record, version, delay_s):
                self._earlier.supersede(key(record.id))
                return

    def note_rejection(self, record: Record) -> None:
        """Mark a failed task's record, unless a redrive has started the task again."""
        stored, version = self._read_with_version(record.id) if self.ttl_s else (None, 0)
        if stored is not None and (stored.status, stored.token) == ("FAILED", record.token):
            stored.is_rejected = True
            self._cas(stored, version)

    def note(self, task_id: str) -> str:
        found = self._notes.get(key(task_id)) or self._reader.get(key(task_id, "note"), b"")
        return str(found.decode())

    def add_note(self, task_id: str, note: str, delay_s: float) -> str:
        """Store a note unless the task has one, and return the note that stands."""
        note, ttl_s = self.note(task_id) or note, self._ttl_while_waiting_s(delay_s)
        try:
            self._notes.add(key(task_id), note.encode(), ttl=ttl_s)
        except Full:  # The tasks must go on. A late sender still finds it, and takes back its put.
            self._cache.add(key(task_id, "note"), note.encode(), ttl=ttl_s)
        return self.note(task_id) or note

    def keep_out(self, task_id: str, holder: Record) -> str:
        """Let the task that holds a key stand for this one, and return that as a note.

        This is common. So once the holder should have run, it is evicted like a result.
        """
        note, delay_s = KEPT + holder.id, holder.seconds_until_due()
        self._claims.add(task_id, note, delay_s + KEPT_S)
        self._cache.add(key(task_id, "note"), note.encode(), ttl=self._ttl_while_waiting_s(delay_s))
        return note

    def is_void(self, message_id: str, record: Record) -> bool:
        """Whether a message must not run. A retry has passed this check before."""
        if record.worker_ids or not ids.may_have_row(record.id):
            return False
        return self._notes.get(key(record.id)) not in (None, message_id.encode())

    def kept_for(self, task_id: str) -> str | None:
        """Return the id of the task that stands for this one."""
        if not (ids.has_key(task_id) and ids.may_have_row(task_id)):
            return None
        note = self.note(task_id) or self._claims.read(task_id)
        return note.removeprefix(KEPT) if note.startswith(KEPT) else None

    def _read_with_version(self, task_id: str) -> tuple[Record | None, int]:
        with contextlib.suppress(KeyError):
            data, version, _ = self._cache.get_with_meta(key(task_id))
            return Record.decode(data), version
        return None, 0

    def _cas(self, record: Record, version: int, delay_s: float = 0) -> bool:
        ttl_s = self.ttl_s if record.is_finished else self._ttl_while_waiting_s(delay_s)
        return bool(self._cache.cas(key(record.id), record.encode(), version, ttl_s))

    def _ttl_while_waiting_s(self, delay_s: float) -> float:
        return min(delay_s + BACKLOG_S + self.ttl_s, TTL_MAX_S)


def _decode(data: bytes | None) -> Record | None:
    return None if data is None else Record.decode(data)
