"""Puts a task's message into its queue."""

from __future__ import annotations

import secrets
from datetime import datetime
from functools import partial

from ...queues.queue import Queue
from ...queues.views import PeekedMessage
from .._shared.site import Site
from .._shared.workers.jobs import Put
from .._shared.workers.waiting import Patience
from . import ids
from .claims import Claims
from .records import Record


def new_send_id() -> str:
    return secrets.token_hex(6)


def put_of(record: Record, delay_s: float, key: str, *, replaces: bool = False) -> Put:
    return Put.of(
        record.encode(),
        delay_s,
        record.priority,
        group=record.group or None,
        key=key,
        if_exists="replace" if replaces else "keep",
    )


def _first_put(record: Record) -> Put:
    key = ids.message_key(record.id)
    return put_of(record, record.seconds_until_due(), key, replaces=record.replaces)


class Sender:
    def __init__(self, site: Site, claims: Claims) -> None:
        self._site = site
        self._claims = claims

    def send(self, record: Record, patience: Patience) -> Record:
        """Send a task, and return its record, or that of the task that holds its key."""
        queue = self._site.queue(record.queue_name)
        holder = patience.call(partial(self._holder, queue, record)) if _may_yield(record) else None
        message_id = patience.call(_first_put(record).to(queue, patience.outage))
        return patience.call(partial(self._sent, queue, record, message_id, holder))

    def send_row(self, record: Record, is_first: bool) -> None:
        """Send a task of the outbox. It waits for nothing, because the row can be sent again."""
        if not is_first:
            if self._claims.is_decided(record.id):
                return
            record.send_id = new_send_id()
        queue = self._site.queue(record.queue_name)
        may_be_outdated = record.replaces and not is_first
        holder = self._holder(queue, record) if _may_yield(record) or may_be_outdated else None
        if may_be_outdated and _is_newer(holder, record):
            return
        put = _first_put(record).to(queue, may_repeat=False)
        self._sent(queue, record, put(block=False, dedup_id=record.id), holder)

    def _holder(self, queue: Queue, record: Record) -> PeekedMessage | None:
        """Return the message that holds a task's key.

        A task that was cancelled while its row was being sent has left a message that never runs.
        That message is deleted, so that it stands for no other task.
        """
        message = queue.find(key=ids.message_key(record.id))
        other = Record.decode_if_task(message.body) if message else None
        if message and other and self._claims.is_cancelled(other.id):
            queue.cancel([message.id])
            return None
        return message

    def _sent(
        self, queue: Queue, record: Record, message_id: str, holder: PeekedMessage | None
    ) -> Record:
        """Return the task whose message a put has returned.

        `holder` was read before the put, because that message may have run and gone by now.
        """
        if not _may_yield(record):
            return record
        message = holder if holder and holder.id == message_id else queue.find(message_id)
        kept = Record.decode_if_task(message.body) if message else None
        if kept is None or kept.id == record.id:
            return record
        if ids.may_have_row(record.id):  # Its caller has its id already.
            self._claims.keep(record.id, kept)
        return kept


def _may_yield(record: Record) -> bool:
    """Whether a waiting task with the same key is kept in its place."""
    return ids.has_key(record.id) and not record.replaces


def _is_newer(message: PeekedMessage | None, record: Record) -> bool:
    other = Record.decode_if_task(message.body) if message else None
    return other is not None and _enqueued_at(other) > _enqueued_at(record)


def _enqueued_at(record: Record) -> float:
    return datetime.fromisoformat(record.times["enqueued_at"]).timestamp()
