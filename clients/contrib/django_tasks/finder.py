"""Finds a task by its id.

A task moves from the outbox to its queue, and gets a record when it starts. It reaches each place
before it leaves the one before. So a reader that looks in this order never misses it.

No worker sees a purge, a cancellation or a redrive. So only a success is read from the record
alone, and any other state is checked against the task's message.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Iterator
from typing import NamedTuple, TypeAlias

from ...queues.queue import Queue
from ...queues.views import PeekedMessage
from .._shared.site import Site
from . import ids
from .deaths import died_at, mark_dead
from .migration import tasks as earlier
from .outbox import Outbox
from .records import Record, time_text
from .schedules import as_run
from .store import Store

WAITING = ("ready", "delayed")


Candidates: TypeAlias = Callable[[Queue, str, str], Iterator[PeekedMessage]]
"""Yields the messages that may be a task's, given its id and that of its last known message."""


class Located(NamedTuple):
    queue: Queue
    message: PeekedMessage
    record: Record
    """That of the message's body."""


class QueueNames:
    """Finds the queues that an id may name. `listed` is `QUEUES`, which may allow any name."""

    def __init__(self, listed: Collection[str]) -> None:
        self._listed = listed
        self._latest: dict[str, str] = {}
        """By tag, of which there are 4,096."""

    def remember(self, name: str) -> None:
        self._latest[ids.queue_tag(name)] = name

    def matching(self, task_id: str, site: Site) -> Iterator[str]:
        """It lists the cluster's queues only if the caller goes on beyond the known ones."""
        if (tag := ids.queue_tag_in(task_id)) is None:
            return
        if listed := [name for name in self._listed if ids.queue_tag(name) == tag]:
            yield from listed
            return
        if latest := self._latest.get(tag):
            yield latest
        for queue in site.client.queues(site.url.prefix):
            name = queue["name"].removeprefix(site.url.prefix)
            if name != latest and ids.queue_tag(name) == tag:
                self.remember(name)
                yield name


class Finder(NamedTuple):
    """Each call is safe to repeat, and none waits."""

    site: Site
    names: QueueNames
    outbox: Outbox
    store: Store

    def find(self, task_id: str) -> Record | None:
        """Return the task's state as the caller sees it, or None if it does not exist."""
        subject = ids.subject(task_id)
        if not self.outbox.uncommitted(subject):
            return self._committed(task_id)
        plan = self.outbox.plan(subject)
        if self.is_uncommitted(task_id):
            return plan.enqueued.get(task_id)
        found = self._committed(task_id)
        return plan.applied_to(found) if found and found.status == "READY" else found

    def is_uncommitted(self, task_id: str) -> bool:
        """Whether one of this thread's open transactions has enqueued the task."""
        own = self.outbox.uncommitted(ids.subject(task_id))
        return any(isinstance(one, Record) and one.id == task_id for one in own)

    def message_of(self, task_id: str) -> Located | None:
        """Return the live message of the task, or of the one that stands for it."""
        task_id = self.store.kept_for(task_id) or task_id
        return self.locate(task_id, self.store.read(task_id))

    def _committed(self, task_id: str) -> Record | None:
        stored = self.store.read(task_id)
        while True:
            if (found := self._checked(stored) if stored else self._unstarted(task_id)) is not None:
                return found
            before, stored = stored, self.store.read(task_id)
            if stored == before:
                return self._without_live_message(task_id, stored)

    def locate(self, task_id: str, stored: Record | None) -> Located | None:
        """Return the task's ready, delayed or leased message."""
        return self._first(task_id, stored, _live_messages)

    def _first(self, task_id: str, stored: Record | None, messages: Candidates) -> Located | None:
        for name in [stored.queue_name] if stored else self.names.matching(task_id, self.site):
            queue = self.site.queue(name)
            for message in messages(queue, task_id, stored.message_id if stored else ""):
                if (record := record_in(message)) and record.id == task_id:
                    return Located(queue, message, record)
        return None

    def _unstarted(self, task_id: str) -> Record | None:
        located = self.locate(task_id, None)  # First, which spares the database most queries.
        if located is None and ids.may_have_row(task_id):
            if unsent := self.outbox.plan(ids.subject(task_id)).enqueued.get(task_id):
                return unsent
            located = self.locate(task_id, None)
        return located.record if located else None

    def _checked(self, stored: Record) -> Record | None:
        """Return a stored task's state, or None if it is unfinished and has no live message."""
        if stored.status == "SUCCESSFUL" or not stored.message_id:  # Release 0.8 stored no id.
            return stored
        if (located := self.locate(stored.id, stored)) is None:
            return stored if stored.status == "FAILED" else None
        if stored.status == "FAILED" and (stored.is_rejected or located.message.state in WAITING):
            stored.status = "READY"  # It was redriven.
            stored.times.pop("finished_at", None)
        if stored.status == "READY":
            stored.run_after = located.record.run_after
        return stored

    def _without_live_message(self, task_id: str, stored: Record | None) -> Record | None:
        if stored is None and (kept := self.store.kept_for(task_id)):
            return self.find(kept)
        if (dead := self._first(task_id, stored, _dead_letters)) is None:
            return None
        record = stored or dead.record
        mark_dead(record, dead.message)
        return record if time.time() < died_at(dead.message) + self.store.ttl_s else None


def record_in(message: PeekedMessage) -> Record | None:
    """Decode the task in a message, with its current `run_after`. None if it is no task."""
    if (record := Record.decode_if_task(message.body)) is not None:
        as_run(record, message)
        is_earlier = earlier.is_earlier(message.body)
        if due_at := earlier.given_due_at(record, message) if is_earlier else message.given_due_at:
            record.run_after = time_text(due_at)
    return record


def _live_messages(queue: Queue, task_id: str, message_id: str) -> Iterator[PeekedMessage]:
    """A key is free once a worker has prefetched its message, so several messages may have it."""
    if message_id and (message := queue.find(message_id)) and message.state != "dead":
        yield message
    for key in earlier.keys_of(task_id):
        yield from messages_with(queue, key)


def _dead_letters(queue: Queue, task_id: str, message_id: str) -> Iterator[PeekedMessage]:
    if message_id and (message := queue.find(message_id)) and message.state == "dead":
        yield message
    for key in earlier.keys_of(task_id):
        after = None
        while page := queue.dead_letters(key=key, after=after):
            yield from page
            after = page[-1].id


def messages_with(queue: Queue, key: str, before: str | None = None) -> Iterator[PeekedMessage]:
    """Yield a key's messages that are not dead, from the newest."""
    while message := queue.find(key=key, started=True, before=before):
        yield message
        before = message.id
