"""Makes a record wait: ready at once, or after a delay.

Messages of one priority rank by when they became ready: by their put, or by the end of their last
delay. A message joins its group when it first becomes ready. If the queue `is_ordered`, it keeps
its place there through later delays, and holds up the rest.
"""

from __future__ import annotations

from msgspec.structs import replace

from ... import features
from ...migration import rules
from ...plugin import Moment
from ..messages import IDS_PER_OPERATION, Row
from . import turns
from .queue import Queue
from .records import Record
from .store import MessageStore


def give_back(queue: Queue, record: Record, moment: Moment, delay_us: int = 0) -> None:
    """Requeue a message after a lease. If it is ready at once, its group keeps its turn."""
    if delay_us > 0:
        delay(queue.store, record, moment, delay_us)
        return
    _make_ready(queue, record, moment)
    if record.row.group:
        turns.set_turn(queue.store, record.row.group, 0)


def _make_ready(queue: Queue, record: Record, moment: Moment, ready_us: int = 0) -> None:
    if record.row.ttl_us and record.expires_us <= moment.real_time_us:
        expire_ttl(queue, record, moment)
    else:
        queue.store.put_waiting(replace(record, due_us=ready_us))


def delay(store: MessageStore, record: Record, moment: Moment, delay_us: int) -> None:
    due_us = end_of_delay(record.row, record.at_us, moment, delay_us)
    if record.row.group and _lets_group_pass(store, record, moment):
        record = replace(record, is_apart=True, moved_to=0)
    store.put_delayed(replace(record, due_us=due_us))


def _lets_group_pass(store: MessageStore, record: Record, moment: Moment) -> bool:
    """Whether the rest of its group goes on while a message is delayed."""
    if record.is_apart or not store.is_ordered:
        return True
    return not moment.supports(features.WHOLE_JOBS) and record.id in store.names.keys


def end_delay(queue: Queue, record: Record, moment: Moment, ready_us: int, earlier: int) -> None:
    """Make a delayed message ready, behind those that are ready already.

    `earlier` counts the messages that this operation has already moved.
    """
    store, group = queue.store, record.row.group
    store.take_delayed(record)
    position = moment.number * IDS_PER_OPERATION + earlier
    if not moment.supports(rules.TURNS):
        _make_ready(queue, record, moment, ready_us)
    elif not group or _lets_group_pass(store, record, moment):
        _make_ready(queue, replace(record, moved_to=position, is_apart=False), moment, ready_us)
    else:
        _make_ready(queue, record, moment, ready_us)
        if (found := store.groups.get(group)) and found.offered == record.id:
            turns.set_turn(store, group, position)


def expire_ttl(queue: Queue, record: Record, moment: Moment) -> None:
    queue.expired += 1
    queue.outcomes.expired.add(moment.real_time_us)
    queue.store.forget(record)


def end_of_delay(row: Row, put_at_us: int, moment: Moment, delay_us: int) -> int:
    """When a delay that starts now ends. That is with the ttl at the latest, so that an expired
    message blocks nothing."""
    due_us = moment.real_time_us + delay_us
    if row.ttl_us and moment.supports(rules.TTL_ENDS_DELAY):
        return min(due_us, put_at_us + row.ttl_us)
    return due_us


def without_lease(record: Record, moment: Moment) -> Record:
    """Clear the lease, so that further use of its token is STALE. It stays `was_leased`."""
    keeps_client = not record.deliveries and moment.supports(features.RETURNED_RECORDS)
    client = record.client if keeps_client else 0
    return replace(record, token=0, client=client, consumer=0, begun=False)
