"""Cancels, replaces and moves the messages that are selected by ids, a key, a group or a batch.

A key *holds* its message until the first lease, and again if that message is returned without
having failed. A prefetched message may start at any moment without the leader's consent. So a put
with its key adds a new message, and it can only be *marked*: it is deleted when its lease ends.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import islice, takewhile

from msgspec.structs import replace

from ... import features
from ...plugin import Moment
from ..bounds import DELAY_MAX_US
from ..messages import CancelMessages, Counted, RescheduleMessages
from . import cancelled, requeueing
from .names import LAST_ID
from .queue import Queue
from .records import STEP, Record
from .store import MessageStore

SELECTED_MAX = 250
"""Messages of a key or a group that one operation visits. Each may have to be unpacked."""

NEWEST_BEFORE_WHOLE_JOBS = 16
"""Older cluster versions reach only this many of a key's messages."""


def holder_of(store: MessageStore, key: str, moment: Moment) -> int:
    """The id of the newest message that the key holds, or 0."""
    for message in islice(store.names.newest_first(key), STEP):
        if message not in store.leased:
            record = store.unleased(message)
            if record is None or holds_key(record, moment):  # Without a record, it is in a batch.
                return message
    return 0


def holds_key(record: Record, moment: Moment) -> bool:
    """A message with a token has an expired lease, under which it may yet run and be acked."""
    has_run = record.has_failed or record.is_redriven
    return not (has_run or record.token or record.is_overdue(moment))


def supersede(store: MessageStore, key: str, lowest: int) -> None:
    """Let no message with this key start again, from the id `lowest` on. A run that has begun is
    not interrupted."""
    ids = list(takewhile(lowest.__le__, store.names.newest_first(key)))
    for message in ids:
        if message in store.leased and message not in store.marked:
            store.mark(message, is_cancelled=False)
    delete(store, ids, cancelled.REPLACED)


def delete(store: MessageStore, ids: Iterable[int], reason: str, group: str = "") -> int:
    """Delete the ready and delayed messages among these, and return how many."""
    count = 0
    for record in _unleased(store, ids, group):
        store.take_unleased(record)
        cancelled.end(store, record, reason)
        count += 1
    return count


def edit(queue: Queue, moment: Moment, operation: CancelMessages | RescheduleMessages) -> Counted:
    """Apply one step of a cancellation or a move."""
    store, is_paged = queue.store, moment.supports(features.WHOLE_JOBS)
    most = SELECTED_MAX if is_paged else NEWEST_BEFORE_WHOLE_JOBS
    named = list(islice(_named(store, operation, is_paged), most))
    ids = dict.fromkeys([*named, *operation.ids])
    if isinstance(operation, RescheduleMessages):
        count = _reschedule(queue, moment, _unleased(store, ids, operation.group), operation)
    else:
        count = store.batches.stop(operation.batch)
        count += delete(store, ids, cancelled.CANCELLED, operation.group)
        count += _cancel_running(store, ids, operation.group) if operation.running else 0
    if is_paged and len(named) == most:
        return Counted(count, more=True, last=named[-1])
    return Counted(count)


def _named(
    store: MessageStore, operation: CancelMessages | RescheduleMessages, is_paged: bool
) -> Iterator[int]:
    """A cancellation begins with the newest, so that no job of a group starts after an earlier one
    was deleted. A move begins with the oldest, so that the jobs keep their order."""
    key, group, names = operation.key, operation.group, store.names
    if isinstance(operation, CancelMessages) and operation.batch:
        batch = store.batches.unfinished.get(operation.batch)
        return batch.ids_below(operation.last or LAST_ID) if batch else iter(())
    if not (key or group):
        return iter(())
    if isinstance(operation, RescheduleMessages) and is_paged:
        return names.oldest_first(key, group, operation.last)
    return names.newest_first(key, group, operation.last)


def _cancel_running(store: MessageStore, ids: Iterable[int], group: str) -> int:
    count = 0
    for record in filter(None, map(store.leased.get, ids)):
        if group in ("", record.row.group) and not store.marked.get(record.id):
            store.mark(record.id, is_cancelled=True)
            count += 1
    return count


def _reschedule(
    queue: Queue, moment: Moment, records: Iterator[Record], operation: RescheduleMessages
) -> int:
    """A message whose ttl would end first stays as it is."""
    store, now_us, offset_us = queue.store, moment.real_time_us, operation.wall_offset_us
    delay_us = operation.delay_us
    if operation.at_us:
        delay_us = min(max(0, operation.at_us - offset_us - now_us), DELAY_MAX_US)
    given_us = operation.at_us or (offset_us and offset_us + now_us + delay_us)
    count = 0
    for record in records:
        if record.row.ttl_us and record.expires_us <= now_us + delay_us:
            continue
        moved = replace(record, given_due_us=given_us)
        if delay_us:
            store.take_unleased(record)
            requeueing.delay(store, requeueing.without_lease(moved, moment), moment, delay_us)
        elif record.id in store.delayed:
            requeueing.end_delay(queue, moved, moment, now_us, earlier=count)
        count += 1
    return count


def needs_records(store: MessageStore, operation: CancelMessages | RescheduleMessages) -> bool:
    """Whether it may take messages out of their batches, which needs memory."""
    if type(operation) is CancelMessages and not store.usage.sealed:
        return False
    keyed = islice(_named(store, operation, is_paged=True), SELECTED_MAX) if operation.key else ()
    return any(map(store.find_fresh, [*keyed, *operation.ids]))


def _unleased(store: MessageStore, ids: Iterable[int], group: str) -> Iterator[Record]:
    for message in ids:
        if message not in store.leased:
            record = store.unleased(message) or store.give_record(message)
            if record is not None and group in ("", record.row.group):
                yield record
