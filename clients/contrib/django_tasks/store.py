"""Keeps the records of the tasks that have started, in a cache."""

from __future__ import annotations

import contextlib
from collections.abc import Callable

from ...cache.cache import Cache
from ...cache.keys import key
from ...errors import Full, TooLarge
from .._shared.workers.jobs import DELAY_MAX_S
from .records import Record


class Store:
    """With a `ttl_s` of 0, it keeps nothing. Each call is safe to repeat, and none waits."""

    def __init__(self, cache: Cache, ttl_s: float) -> None:
        self._cache = cache
        self._ttl_s = ttl_s

    def read(self, task_id: str) -> Record | None:
        data = self._cache.get(key(task_id)) if self._ttl_s else None
        return None if data is None else Record.decode(data)

    def delete(self, task_id: str) -> None:
        if self._ttl_s:
            self._cache.delete(key(task_id))

    def add(self, record: Record) -> None:
        """Store a record, unless the task has one."""
        if self._ttl_s:
            self._cas(record, 0)

    def start(self, task_id: str, started: Callable[[Record | None], Record]) -> Record | None:
        """Store and return `started(the stored record)`. Return None if the task has succeeded.

        Most tasks have no record yet, so they need only one write and no read. Raises `Full` if
        such a task finds no room, because it could not store its result either.
        """
        stored, version = None, 0
        while True:
            record = started(stored)
            try:
                if not self._ttl_s or self._cas(record, version):
                    return record
            except TooLarge:
                return record
            except Full:
                if stored is not None:  # That record holds the room for a small result.
                    return record
                if key(task_id) not in self._cache:
                    raise
            stored, version = self._read_with_version(task_id)
            if stored is not None and stored.status == "SUCCESSFUL":
                return None
            if stored is not None and stored.token == record.token:  # an earlier call stored it
                return stored

    def write(self, record: Record, delay_s: float = 0) -> None:
        """Store a state, unless this worker was paused and another has finished the task."""
        if not self._ttl_s:
            return
        if record.status == "SUCCESSFUL":
            self._cache.set(key(record.id), record.encode(), ttl=self._ttl_s)
            return
        while True:
            stored, version = self._read_with_version(record.id)
            status = stored.status if stored else ""
            if status == "SUCCESSFUL" or (status == "FAILED" and record.status == "READY"):
                return
            if self._cas(record, version, delay_s):
                return

    def note_rejection(self, record: Record) -> None:
        """Mark a failed task's record, unless a redrive has started the task again."""
        stored, version = self._read_with_version(record.id) if self._ttl_s else (None, 0)
        if stored is not None and (stored.status, stored.token) == ("FAILED", record.token):
            stored.is_rejected = True
            self._cas(stored, version)

    def _read_with_version(self, task_id: str) -> tuple[Record | None, int]:
        with contextlib.suppress(KeyError):
            data, version, _ = self._cache.get_with_meta(key(task_id))
            return Record.decode(data), version
        return None, 0

    def _cas(self, record: Record, version: int, delay_s: float = 0) -> bool:
        """The record of an unfinished task outlasts a long backlog."""
        data, ttl_s = record.encode(), self._ttl_s
        if not record.is_finished:
            data = data.ljust(record.reserved_bytes)
            ttl_s += min(delay_s, DELAY_MAX_S) + 7 * 86_400
        return bool(self._cache.cas(key(record.id), data, version, ttl_s))
