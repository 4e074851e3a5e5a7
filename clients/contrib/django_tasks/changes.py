"""The changes to tasks that a row of the outbox can hold, and what a series of them adds up to."""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Iterable
from dataclasses import dataclass
from typing import TypeAlias

from . import ids
from .records import Record


@dataclass(frozen=True)
class Cancel:
    id: str


@dataclass(frozen=True)
class CancelKey:
    queue_name: str
    message_key: str


@dataclass(frozen=True)
class Move:
    id: str
    run_after: str


Edit: TypeAlias = Cancel | CancelKey | Move
Change: TypeAlias = Record | Edit
"""A record enqueues its task."""

_EDITS: dict[str, type[Edit]] = {"Cancel": Cancel, "CancelKey": CancelKey, "Move": Move}


def encode(change: Change) -> bytes:
    if isinstance(change, Record):
        return change.encode()
    return json.dumps({"edit": type(change).__name__, **vars(change)}).encode()


def decode(body: bytes) -> Change:
    values = json.loads(body)
    return _EDITS[values.pop("edit")](**values) if "edit" in values else Record.decode(body)


def subject_of(change: Change) -> str:
    """Return what the change is about: a key, or a task without one. Each has its own order."""
    if isinstance(change, CancelKey):
        return ids.queue_tag(change.queue_name) + change.message_key
    return ids.subject(change.id)


def is_contended(change: Change) -> bool:
    """Whether another transaction may change its subject before this one has committed."""
    return not isinstance(change, Record) or ids.has_key(change.id)


class Plan:
    """What one subject's unsent changes will do, in their order."""

    def __init__(self, changes: Iterable[Change] = ()) -> None:
        self.enqueued: dict[str, Record] = {}
        """The new tasks that no later change cancels, with their latest times."""
        self._cancelled: set[str] = set()
        self._cleared_queues: set[str] = set()
        self._moved: dict[str, str] = {}
        for change in changes:
            self._add(change)

    def _add(self, change: Change) -> None:
        if isinstance(change, Cancel):
            self._cancelled.add(change.id)
            self.enqueued.pop(change.id, None)
        elif isinstance(change, Move):
            self._moved[change.id] = change.run_after
            if record := self.enqueued.get(change.id):
                self.enqueued[change.id] = dataclasses.replace(record, run_after=change.run_after)
        elif isinstance(change, CancelKey):
            self._clear(change.queue_name)
        else:
            if change.replaces:
                self._clear(change.queue_name)
            self.enqueued[change.id] = change

    def _clear(self, queue_name: str) -> None:
        self._cleared_queues.add(queue_name)
        others = (one for one in self.enqueued.values() if one.queue_name != queue_name)
        self.enqueued = {one.id: one for one in others}

    def applied_to(self, waiting: Record) -> Record | None:
        """Return what becomes of a task that waits in its queue. None means that it is deleted."""
        if waiting.id in self.enqueued:
            return self.enqueued[waiting.id]
        if waiting.id in self._cancelled or waiting.queue_name in self._cleared_queues:
            return None
        run_after = self._moved.get(waiting.id, waiting.run_after)
        return dataclasses.replace(waiting, run_after=run_after)
