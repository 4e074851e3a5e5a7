"""Opens, fills, stops and finishes a queue's named batches. `job_batches.py` counts their parts.

A batch is opened with its number of parts, and a put says at which part it begins. So a repeated
call goes on where the last one ended. The batch finishes in the operation that ends its last part.
That operation also puts `then`, whose id the opening has set aside.
"""

from __future__ import annotations

from itertools import islice

from msgspec.structs import replace

from ...errors import Code
from ...plugin import Failure, Moment, Result
from ..bounds import BATCH_RANGES_MAX, BATCHES_MAX
from ..messages import (
    BATCH_HEADER,
    IDS_PER_OPERATION,
    BatchOpened,
    BatchRow,
    OpenBatch,
    Put,
    Stored,
)
from . import putting
from .job_batches import JobBatch
from .queue import Queue
from .records import STEP, Record
from .store import MessageStore

REMEMBERED_US = 86_400 * 1_000_000
LISTED_MAX = 20

_TOO_MANY = Failure(
    Code.NO_ROOM, f"the queue has {BATCHES_MAX} unfinished batches; let some finish, or cancel them"
)
_TOO_MANY_PUTS = Failure(Code.TOO_LARGE, f"a batch has at most {BATCH_RANGES_MAX} puts")


def find(store: MessageStore, name: str, now_us: int) -> JobBatch | None:
    batch = store.batches.get(name)
    return batch if batch is not None and _is_remembered(batch, now_us) else None


def _is_remembered(batch: JobBatch, now_us: int) -> bool:
    return not batch.is_finished or now_us < batch.changed_us + REMEMBERED_US


def memory_for(store: MessageStore, opening: OpenBatch, now_us: int) -> int:
    """The memory that this operation would add."""
    if find(store, opening.name, now_us) is not None:
        return 0
    return JobBatch(opening.name, 0, 0, 0, opening.then, 0).memory


def open_batch(queue: Queue, moment: Moment, operation: OpenBatch) -> Result:
    """Begin a batch, unless the queue has one of that name."""
    batches, name, now_us = queue.store.own_batches(), operation.name, moment.real_time_us
    if (batch := find(queue.store, name, now_us)) is None:
        if len(batches.unfinished) >= BATCHES_MAX:
            return _TOO_MANY
        for old in [*islice(batches.finished, STEP), name]:
            if old in batches.finished and find(queue.store, old, now_us) is None:
                batches.forget(old)
        then_id = moment.number * IDS_PER_OPERATION
        batch = JobBatch(name, operation.total, operation.digest, then_id, operation.then, now_us)
        batches.set(batch)
    return BatchOpened(batch.total, batch.digest, batch.ranges, batch.is_incomplete)


def put_parts(queue: Queue, moment: Moment, put: Put) -> Result:
    """Store the next parts of a batch. Any others get no ids."""
    batches, count = queue.store.batches, len(put.rows)
    batch = batches.unfinished.get(put.batch)
    if batch is None or batch.is_stopped or put.first_part != batch.stored:
        return Stored(())
    if batch.stored + count > batch.total:
        return Stored(())
    if len(batch.ranges) >= BATCH_RANGES_MAX:
        return _TOO_MANY_PUTS
    result = putting.put(queue, moment, put)
    if type(result) is Stored:
        batch = batches.unfinished[put.batch]  # The put may have dropped earlier parts.
        grown = replace(batch, stored=batch.stored + count, live=batch.live + count)
        ranges = (*batch.ranges, (result.ids[0], count))
        batches.set(replace(grown, ranges=ranges, changed_us=moment.real_time_us))
    return result


def finish_ended(queue: Queue, moment: Moment) -> None:
    """Finish the batches whose last part this operation has ended."""
    batches, now_us = queue.store.batches, moment.real_time_us
    ending, batches.ending = batches.ending, {}
    for batch in sorted(map(batches.unfinished.__getitem__, ending), key=lambda one: one.then_id):
        if batch.live or batch.is_incomplete:
            continue
        batches.set(replace(batch, then=None, is_finished=True, changed_us=now_us))
        if len(batches.finished) > BATCHES_MAX:
            batches.forget(next(iter(batches.finished)))
        if batch.then is not None:
            row = replace(batch.then, headers=(*batch.then.headers, (BATCH_HEADER, batch.name)))
            last_position = (moment.number + 1) * IDS_PER_OPERATION - 1
            record = Record(batch.then_id, row, now_us, moved_to=last_position)
            queue.put_count += 1
            queue.store.add(record)
            queue.store.put_waiting(record)


def latest(store: MessageStore, now_us: int) -> tuple[BatchRow, ...]:
    found = store.batches.latest(LISTED_MAX)
    return tuple(one.row(now_us) for one in found if _is_remembered(one, now_us))
