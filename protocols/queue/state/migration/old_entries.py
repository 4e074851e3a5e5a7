"""Applies the entries that only cluster versions before `WHOLE_JOBS` have, or had another way."""

from __future__ import annotations

from itertools import islice

from ....plugin import Moment, Result
from ...messages import IDS_PER_OPERATION, Counted, DropDeadLetters, Processed, Put, Stored
from ...migration.operations import EndDelays
from .. import dead_letters, edits, putting
from ..cancelled import REPLACED
from ..overflow import Overflow
from ..queue import Queue
from ..records import STEP, DedupEntry, size
from ..requeueing import end_delay


def put_with_key(queue: Queue, moment: Moment, put: Put) -> Result:
    """Its row always gets a record, and replaces only messages that its key holds."""
    store, window_us, (row,) = queue.store, queue.settings.dedup_us, put.rows
    if row.dedup_id and (known := queue.dedup.find(row.dedup_id, moment.time_us, window_us)):
        queue.duplicates += 1
        return Stored((known.id,))
    newest = islice(store.names.newest_first(put.key), edits.NEWEST_BEFORE_WHOLE_JOBS)
    waiting = filter(None, map(store.unleased, newest))
    held = [record for record in waiting if edits.holds_key(record, moment)]
    if held and not put.replaces:
        queue.duplicates += 1
        message = held[0].id
    else:
        overflow = Overflow(queue, moment, put, drops=STEP)
        growth = size(row) - sum([size(record.row) for record in held])
        if overflow.refusal(1 - len(held), growth) and (
            refused := overflow.make_room(1, size(row))
        ):
            return refused
        edits.delete(store, [record.id for record in held], REPLACED)
        message = moment.number * IDS_PER_OPERATION
        store.own_names().add_key(message, put.key)
        putting.put_record(queue, message, row, moment, row.delay_us)
    if row.dedup_id:
        queue.dedup.add(DedupEntry(row.dedup_id, message, moment.time_us), window_us)
    return Stored((message,))


def end_delays(queue: Queue, moment: Moment, operation: EndDelays) -> Counted:
    delayed = queue.store.delayed
    before = delayed.count
    for record in filter(None, map(delayed.get, operation.ids)):
        end_delay(queue, record, moment, moment.real_time_us, before - delayed.count)
    return Counted(before - delayed.count)


def drop_dead_letters(queue: Queue, moment: Moment, operation: DropDeadLetters) -> Processed:
    count = max(0, min(operation.count, STEP, queue.store.dead.count - operation.kept))
    for record in list(islice(queue.store.dead.values(), count)):
        dead_letters.drop(queue, record, moment)
    return Processed(count)
