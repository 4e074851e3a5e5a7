"""Finds a task by its id.

A task moves from the outbox to its queue, and gets a record when it starts. It reaches each place
before it leaves the one before. So a reader that looks in this order never misses it.

No worker sees a purge, a cancellation or a redrive. So only a success is read from the record
alone, and any other state is checked against the task's message.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Collection, Iterator
from datetime import datetime
from typing import NamedTuple

from ...errors import CoterieError
from ...queues.queue import Queue
from ...queues.views import PeekedMessage
from .._shared.site import Site
from .._shared.workers.unclaimed import UNCLAIMED_S
from . import ids
from .claims import Claims
from .deaths import died_at, mark_dead, search_dead_letters
from .outbox import Outbox
from .records import Record, time_text
from .schedules import as_run
from .store import Store

MOVED_S = 10.0
"""A delay begins when its put arrives. A larger difference from `run_after` is a reschedule."""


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
    claims: Claims
    store: Store
    result_ttl_s: float

    def find(self, task_id: str) -> Record | None:
        """Return the task's present state, or None if it does not exist."""
        stored = self.store.read(task_id)
        while True:
            if (found := self._checked(stored) if stored else self._unstarted(task_id)) is not None:
                return found
            before, stored = stored, self.store.read(task_id)
            if stored == before:
                return self._without_live_message(task_id, stored)

    def locate(self, task_id: str, stored: Record | None) -> Located | None:
        """Return the task's ready, delayed or leased message."""
        for name in [stored.queue_name] if stored else self.names.matching(task_id, self.site):
            queue = self.site.queue(name)
            for message in _candidates(queue, task_id, stored):
                if message.state != "dead" and (record := Record.decode_if_task(message.body)):
                    as_run(record, message)
                    if record.id == task_id:
                        return Located(queue, message, record)
        return None

    def _unstarted(self, task_id: str) -> Record | None:
        found = self._in_queue(task_id)  # First, which spares the database most queries.
        if found is None and ids.may_have_row(task_id):
            found = self.outbox.find(task_id) or self._in_queue(task_id)
        return None if found is None or self.claims.is_cancelled(task_id) else found

    def _in_queue(self, task_id: str) -> Record | None:
        if (located := self.locate(task_id, None)) is None:
            return None
        record, due_at = located.record, located.message.due_at or time.time()
        is_moved = abs(due_at - time.time() - record.seconds_until_due()) > MOVED_S
        if is_moved and not record.is_beyond_longest_delay:
            record.run_after = time_text(due_at)
        return record

    def _checked(self, stored: Record) -> Record | None:
        """Return a stored task's state, or None if it is unfinished and has no live message."""
        if stored.status == "SUCCESSFUL":
            return stored
        if not stored.message_id:  # Release 0.8 wrote it, and gave the message no key.
            is_overdue = not stored.is_finished and _idle_s(stored) >= UNCLAIMED_S
            return None if is_overdue else stored
        message = self.site.queue(stored.queue_name).find(stored.message_id)
        is_live = message is not None and message.state != "dead"
        if stored.status != "FAILED":
            return stored if is_live or self.locate(stored.id, stored) else None
        if message and is_live and (stored.is_rejected or message.state != "leased"):  # a redrive
            stored.status = "READY"
            stored.times.pop("finished_at", None)
        return stored

    def _without_live_message(self, task_id: str, stored: Record | None) -> Record | None:
        if stored is None:
            kept = self.claims.kept_for(task_id)
            return self.find(kept) if kept else self._died_unstarted(task_id)
        queue = self.site.queue(stored.queue_name)
        letter = queue.find(stored.message_id) if stored.message_id else None
        if (letter := letter or search_dead_letters(task_id, queue)) is None:
            return None if stored.message_id else stored
        if letter.state == "dead":
            mark_dead(stored, letter)
        return stored

    def _died_unstarted(self, task_id: str) -> Record | None:
        for name in self.names.matching(task_id, self.site):
            letter = search_dead_letters(task_id, self.site.queue(name))
            if letter is not None and time.time() < died_at(letter) + self.result_ttl_s:
                record = Record.decode(letter.body)
                mark_dead(record, letter)
                with contextlib.suppress(CoterieError):  # Only a record finds it after a redrive.
                    self.store.add(record)
                return record
        return None


def _candidates(queue: Queue, task_id: str, stored: Record | None) -> Iterator[PeekedMessage]:
    """Yield the messages that may be the task's, in the order in which it passes through them.

    A key is free once a worker has prefetched its message, so several messages may have it.
    """
    if stored and stored.message_id and (message := queue.find(stored.message_id)):
        yield message
    for key in dict.fromkeys((ids.message_key(task_id), task_id)):
        before = None
        while message := queue.find(key=key, started=True, before=before):
            yield message
            before = message.id


def _idle_s(record: Record) -> float:
    times = filter(None, (record.run_after, *record.times.values()))
    return time.time() - max(datetime.fromisoformat(one).timestamp() for one in times)
