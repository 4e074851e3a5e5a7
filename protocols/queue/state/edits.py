"""Finds, cancels and moves single messages, by id or by key.

A key *holds* its message until the first lease, and again if that message is returned without a
delivery. A prefetched message may start at any moment without the leader's consent. So it can be
neither cancelled nor moved, and a put with its key adds a new message.

To cancel or move a message, its key need not hold it. So those also reach one that awaits a retry.
"""

from __future__ import annotations

from collections.abc import Iterator

from ...plugin import Moment, Result
from ..messages import IDS_PER_OPERATION, CancelMessages, Peek, Put, RescheduleMessages, Stored
from .queue import Queue
from .records import DedupEntry, Record
from .store import MessageStore


def find(store: MessageStore, query: Peek, moment: Moment) -> Iterator[Record]:
    """Yield the message that a `Peek` names, if there is one."""
    for message in store.keys.messages_with(query.key, query.after) if query.key else (query.id,):
        if (container := store.container_of(message)) is not None:
            record: Record | None = container[message]
        else:
            record = store.find_fresh(message)
        if record is None or (query.key and record.deliveries and not query.started):
            continue
        if container is store.leased or container is store.dead or not record.is_overdue(moment):
            yield record
            return


def put_with_key(queue: Queue, moment: Moment, put: Put) -> Result:
    """Apply a put of one row. A refused replacement leaves the old message in place."""
    store, window_us, (row,) = queue.store, queue.settings.dedup_us, put.rows
    if row.dedup_id and (known := queue.dedup.find(row.dedup_id, moment.time_us, window_us)):
        queue.duplicates += 1
        return Stored((known.id,))
    held = _held_by(store, put.key, moment)
    if held and not put.replaces:
        queue.duplicates += 1
        message = held[0].id
    else:
        if refused := queue.make_room_for(moment, row, held):
            return refused
        for record in held:
            if store.unleased(record.id):  # Making room may have dropped it.
                store.take_unleased(record)
                store.forget(record)
        message = moment.number * IDS_PER_OPERATION
        store.own_keys().add(message, put.key)
        queue.put_record(message, row, moment)
    if row.dedup_id:
        queue.dedup.add(DedupEntry(row.dedup_id, message, moment.time_us), window_us)
    return Stored((message,))


def cancel(queue: Queue, operation: CancelMessages) -> int:
    """Delete the ready or delayed messages among those named, and return their count."""
    count = 0
    for record in _named(queue.store, operation):
        queue.store.take_unleased(record)
        queue.store.forget(record)
        count += 1
    return count


def reschedule(queue: Queue, moment: Moment, operation: RescheduleMessages) -> int:
    """Give ready or delayed messages a new delay, and return their count. A message whose ttl
    would end first stays as it is."""
    count, due_us = 0, moment.real_time_us + operation.delay_us
    for record in _named(queue.store, operation):
        if not (record.row.ttl_us and record.expires_us <= due_us):
            queue.set_delay(record, moment, operation.delay_us, count)
            count += 1
    return count


def needs_records(store: MessageStore, operation: CancelMessages | RescheduleMessages) -> bool:
    """Whether it may take messages out of their batches, which needs memory."""
    frees = type(operation) is CancelMessages and not store.usage.sealed
    return not frees and any(map(store.find_fresh, operation.ids))


def _named(store: MessageStore, operation: CancelMessages | RescheduleMessages) -> Iterator[Record]:
    keyed = store.keys.messages_with(operation.key) if operation.key else []
    for message in dict.fromkeys([*keyed, *operation.ids]):
        if record := store.unleased(message) or store.give_record(message):
            yield record


def _held_by(store: MessageStore, key: str, moment: Moment) -> list[Record]:
    """A message with a token has an expired lease, under which it may yet run and be acked."""
    records = filter(None, map(store.unleased, store.keys.messages_with(key)))
    return [one for one in records if not (one.deliveries or one.token or one.is_overdue(moment))]
