"""Makes a change in the cluster, either for its caller or for a row of the outbox.

A row may have several senders, and one of them may resume from a pause at any step, long after the
row and its successors were sent. A `dedup_id` lasts only five minutes, and a late
`if_exists="replace"` would delete a newer task. So:

| Change | Why a late sender does no harm |
|---|---|
| enqueue | If the row has had two senders, a note names the one message that may run |
| cancel by id | An id is never used again |
| cancel by key | It lists the messages, checks that the row still exists, and cancels only those |
| replace | It is a cancel by key and an enqueue |
| move | It deletes the row in a transaction that lasts until the message has moved |
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable
from datetime import UTC, datetime
from functools import partial
from typing import Any

from django import db  # type: ignore[import-untyped]

from ...errors import KeyExists
from ...queues.requests import IfExists
from .._shared.workers.jobs import DELAY_MAX_S, Put
from .._shared.workers.waiting import Patience
from . import ids
from .changes import Cancel, CancelKey, Edit, Move, Plan
from .finder import Finder, messages_with, record_in
from .migration import outbox as earlier
from .migration.claims import Claims
from .records import Record, timestamp
from .store import NO_MESSAGE
from .table import Row


class Sender:
    def __init__(self, finder: Finder) -> None:
        self._finder = finder
        self._site = finder.site
        self._store = finder.store

    def enqueue(self, record: Record, patience: Patience) -> Record:
        """Send a task, and return its record, or that of the task that holds its key."""
        return self._put(record, "replace", patience)[1]

    def edit(self, edit: Edit, *, running: bool = False) -> bool:
        """Cancel or move what waits in a queue. Return False if nothing does.

        With `running`, a task that is cancelled by its id and has a worker never starts again.
        """
        if isinstance(edit, CancelKey):
            return bool(self._site.queue(edit.queue_name).cancel(key=edit.message_key))
        if (located := self._finder.message_of(edit.id)) is None:
            return False
        queue, message, record = located
        if isinstance(edit, Move):
            return bool(queue.reschedule([message.id], at=_due(edit.run_after)))
        if is_cancelled := bool(queue.cancel([message.id])):
            self._store.delete(record.id)
        elif running:
            queue.cancel([message.id], running=True)
        return is_cancelled

    def send_row(self, row: Row, plan: Plan) -> None:
        """Make the change of a row that the caller has just taken, and delete that row."""
        change = row.change
        if isinstance(change, Move):
            self._finder.message_of(change.id)  # In an outage, this raises before the lock.
            with db.transaction.atomic(row.table.database):
                if row.table.delete(row.id):
                    self.edit(change)
            return
        if isinstance(change, Cancel):
            self.edit(change, running=True)
        elif isinstance(change, CancelKey):
            self._cancel_key(change, partial(row.table.has, row), None, running=False)
        else:
            planned = plan.enqueued.get(change.id)
            is_wanted = row.subject is not None or earlier.adopt(self._site, change, planned)
            if is_wanted and self._enqueue_row(row, change, planned):
                return
        row.table.delete(row.id)

    def _enqueue_row(self, row: Row, record: Record, planned: Record | None) -> bool:
        """Send `planned`, which is None if a later row cancels it. Return True if the row is gone.

        Most rows have one sender. It learns that when it deletes the row, and then needs no note.
        """
        if row.attempts or row.subject is None:  # Release 0.9 did not count its first sender.
            sent = self._store.note(record.id) or self._message_of(record) or self._send(planned)
        else:
            is_only_sender = partial(row.table.has, row, attempts=1)
            self._replace(record, NO_MESSAGE, is_only_sender)  # No older task may start after it.
            sent = self._send(planned)
            with contextlib.suppress(db.Error):
                self._replace(record, sent, is_only_sender)  # One may have come meanwhile.
                if row.table.delete(row.id, attempts=1):
                    return True
        valid = self._store.add_note(record.id, sent, record.seconds_until_due())
        if sent != valid and sent.isdecimal():
            self._site.queue(record.queue_name).cancel([sent])
        self._replace(record, valid, partial(row.table.has, row))
        return False

    def _message_of(self, record: Record) -> str | None:
        located = self._finder.locate(record.id, record)
        return located.message.id if located else None

    def _send(self, record: Record | None) -> str:
        """Put a row's task, and return what its note would say."""
        if record is None:
            return NO_MESSAGE
        message_id, kept = self._put(record, "add", Patience(), block=False, dedup_id=record.id)
        if kept.id == record.id:
            return message_id
        return self._store.keep_out(record.id, kept)

    def _put(
        self, record: Record, to_replace: IfExists, patience: Patience, **options: Any
    ) -> tuple[str, Record]:
        """Return the id of the task's message, or of the one that holds its key, and its task."""
        queue = self._site.queue(record.queue_name)
        put = Put.of(
            record.encode(),
            priority=record.priority,
            at=_due(record.run_after) if record.run_after and record.seconds_until_due() else None,
            group=record.group or None,
            key=ids.message_key(record.id),
            if_exists=to_replace if record.replaces else "raise" if record.key else "add",
        )
        call = partial(put.to(queue, patience.outage), **options)
        while True:
            try:
                return patience.call(call), record
            except KeyExists as error:
                if kept := patience.call(partial(self._holder, record.queue_name, error.id)):
                    return error.id, kept

    def _holder(self, queue_name: str, message_id: str) -> Record | None:
        """Return the task that holds a key. None means that the key is free by now."""
        queue = self._site.queue(queue_name)
        if (message := queue.find(message_id)) is None:
            return None
        if (record := record_in(message)) is None:
            raise KeyExists(f"another program's message {message_id} has the task's key; cancel it")
        if self._store.is_void(message_id, record) or Claims(self._site).is_void(message.body):
            queue.cancel([message_id])  # A late sender has put it, and it never runs.
            return None
        return record

    def _replace(self, record: Record, sent: str, is_current: Callable[[], bool]) -> None:
        """If the task replaces others, cancel the key's messages that are older than `sent`."""
        if record.replaces:
            key = CancelKey(record.queue_name, ids.message_key(record.id))
            self._cancel_key(key, is_current, sent if sent.isdecimal() else None, running=True)

    def _cancel_key(
        self, key: CancelKey, is_current: Callable[[], bool], before: str | None, *, running: bool
    ) -> None:
        queue = self._site.queue(key.queue_name)
        found = [one.id for one in messages_with(queue, key.message_key, before)]
        if found and is_current():
            queue.cancel(found, running=running)


def _due(run_after: str) -> datetime:
    """Return the nearest time that a queue allows."""
    latest = time.time() + DELAY_MAX_S - 86_400
    return datetime.fromtimestamp(min(max(timestamp(run_after), 0), latest), UTC)
