"""Makes, expires, discards and redrives a queue's dead letters."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import islice

from msgspec.structs import replace

from ... import features
from ...migration import rules
from ...plugin import Moment
from ..messages import Counted, Redrive, ResolveByCause
from .queue import Queue
from .records import DEAD_MAX, NO_SUSPICION, STEP, Record
from .store import MessageStore

REASON_MAX = 1_000
"""Characters of a reason that are kept."""


def add(queue: Queue, record: Record, moment: Moment, reason: str, *, token: int = 0) -> None:
    store = queue.store
    if queue.schedules is not None:
        queue.schedules.last_runs.on_dead(record.id, store.causes.live.get(record.id), reason)
    record = replace(
        record,
        token=token,
        begun=False,
        due_us=moment.real_time_us if moment.supports(rules.DEAD_LETTER_TIMES) else 0,
        reason=reason[:REASON_MAX],
        suspicion=NO_SUSPICION,
    )
    if moment.supports(rules.DEAD_LETTER_NOTES):
        record = store.split_off_note(record)
    if not moment.supports(features.WHOLE_JOBS):
        store.names.remove_key(record.id)
    store.put_dead(record)
    if len(store.dead) > DEAD_MAX and not moment.supports(rules.KEPT_DEAD_LETTERS):
        drop(queue, store.dead[store.dead_order.first[0]], moment)


def drop(queue: Queue, record: Record, moment: Moment) -> None:
    discard(queue.store, [record.id])
    queue.dropped += 1
    queue.outcomes.dropped.add(moment.real_time_us)


def expire(queue: Queue, moment: Moment) -> None:
    """Delete the next of those whose retention has ended."""
    store = queue.store
    for _ in range(STEP):
        if store.dead_timer is None or store.dead_timer[0] > moment.real_time_us:
            return
        queue.expired += discard(store, [store.dead_timer[1]])


def discard(store: MessageStore, ids: Sequence[int]) -> int:
    """Delete these dead letters, and return how many there were."""
    before = store.dead.count
    for record in filter(None, map(store.dead.get, ids)):
        store.take_dead(record)
        store.forget(record, "dead")
    return before - store.dead.count


def redrive(queue: Queue, moment: Moment, operation: Redrive) -> Counted:
    """Make dead letters ready again, even if that exceeds `max_length`."""
    store = queue.store
    if operation.ids:
        ids = [i for i in dict.fromkeys(operation.ids[:STEP]) if i in store.dead]
        following = None
    else:
        above = store.dead_order.starting_at(operation.above + 1)
        ids = [message for message, _ in islice(above, STEP)]
        following = next(above, None)
    _requeue(store, moment, ids)
    return Counted(len(ids), following is not None, last=ids[-1] if ids else 0)


def resolve_by_cause(queue: Queue, moment: Moment, operation: ResolveByCause) -> Counted:
    """Redrive or discard those of the next dead letters that the operation selects."""
    store, causes = queue.store, queue.store.causes
    above = store.dead_order.starting_at(operation.above + 1)
    seen = [message for message, _ in islice(above, STEP)]
    more = next(above, None) is not None
    ids = [one for one in seen if causes.is_among(one, operation.causes) != operation.inverted]
    if operation.discard:
        discard(store, ids)
    else:
        _requeue(store, moment, ids)
    if not operation.inverted and not any(label in causes.labels for label in operation.causes):
        more = False
    return Counted(len(ids), more, last=seen[-1] if seen else 0)


def _requeue(store: MessageStore, moment: Moment, ids: Sequence[int]) -> None:
    for message in ids:
        dead = store.dead[message]
        store.take_dead(dead)
        record = Record(
            message,
            dead.row,
            moment.real_time_us,
            given_due_us=dead.given_due_us,
            is_redriven=moment.supports(features.WHOLE_JOBS),
            moved_to=dead.moved_to,
            is_apart=dead.is_apart,
        )
        store.put_waiting(record)
