"""Ends, begins and extends a queue's leases: by a settlement, a retry, a recall or their expiry.

A settlement with the wrong token is STALE and changes nothing. An expired lease stays valid until
the message is leased again; a settled one does not. A delivery counts once it has begun, and a
message is dead-lettered as soon as `max_deliveries` have failed. A marked message is deleted,
however its lease ends.

Suspects. A message that kills its consumer takes that consumer's other leases
with it. So a message becomes a suspect when a delivery after its first, or its last but one,
expires. A client holds one suspect of a queue at a time, which separates them before their last
delivery. From its third delivery on, a suspect first waits for a while and then goes behind the
messages that were there, so the others make progress. A nack shows that it is survivable.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import groupby
from operator import attrgetter

from msgspec.structs import replace

from ...common.scopes import user_of
from ...migration import rules
from ...plugin import Moment
from ..messages import (
    ACK,
    BEGIN,
    DONE,
    EXTEND,
    NACK,
    REJECTED,
    RELEASE,
    STALE,
    QueueSettings,
    Recall,
    Retry,
    Settlement,
    clip,
)
from . import cancelled, dead_letters
from .causes import EXPIRED, NAME_BYTES_MAX, Cause
from .lease_runs import RUN_MIN, plain_run
from .queue import Queue
from .records import NO_SUSPICION, SPARED, STEP, SUSPECT, Record
from .requeueing import give_back, without_lease
from .store import MessageStore

BACKOFF_MAX_US = 60_000_000
"""A suspect waits for a random part of the visibility timeout, or of this if it is less. Suspects
of different queues then do not keep meeting in one worker."""

_GOLDEN = 0x9E3779B97F4A7C15


def settle(
    queue: Queue, moment: Moment, rows: Sequence[Settlement], worker: str = ""
) -> tuple[int, ...]:
    store, outcomes, acked = queue.store, list[int](), list[Record]()
    is_tracked, time_us = moment.supports(rules.QUEUE_ACTIVITY), moment.real_time_us
    was_busy = is_tracked and moment.client in store.clients
    is_batch = is_tracked and len(rows) >= RUN_MIN
    for row in _settle_runs(queue, moment, rows, outcomes, acked) if is_batch else rows:
        record = store.leased.get(row.id)
        if record is None or record.token != row.token:
            outcomes.append(_settle_late(queue, moment, row, worker))
            continue
        if row.verb == ACK:
            store.take_leased(record)
            acked.append(record)
            if len(acked) == 1:  # The others are from the same worker.
                queue.outcomes.on_ack(time_us, row.reason)
            queue.acked += 1
        elif row.verb != BEGIN:
            _settle_current(queue, moment, record, row, worker)
        elif not record.begun:
            store.renew_leased(record, _begin(queue, record, moment.time_us))
            if is_tracked:
                store.running[row.id] = time_us
        outcomes.append(DONE)
    store.forget_all(acked, "done")
    _tell_schedules(queue, acked)
    if was_busy and moment.client not in store.clients:
        queue.on_finished(moment.client, time_us)
    return tuple(outcomes)


def _tell_schedules(queue: Queue, acked: Sequence[Record]) -> None:
    """Record these acks for the last runs. `Outcomes.on_ack` has seen their reason."""
    if queue.schedules is not None:
        for record in acked:
            queue.schedules.last_runs.on_ack(record.id, is_success=not queue.outcomes.are_unknown)


def _settle_runs(
    queue: Queue,
    moment: Moment,
    rows: Sequence[Settlement],
    outcomes: list[int],
    acked: list[Record],
) -> Iterator[Settlement]:
    """Apply each plain run of starts or acks at once, and yield the other rows."""
    for verb, same in groupby(rows, attrgetter("verb")):
        run = list(same)
        leases = plain_run(queue.store, run) if len(run) >= RUN_MIN else None
        if leases is not None and verb == ACK:
            leases.take()
            if not acked:
                queue.outcomes.on_ack(moment.real_time_us, run[0].reason)
            acked += leases.records
            queue.acked += len(run)
        elif leases is not None and verb == BEGIN and leases.are_undelivered():
            leases.begin(moment.time_us + queue.settings.visibility_us, moment.real_time_us)
            queue.delivered += len(run)
        else:
            yield from run
            continue
        outcomes += [DONE] * len(run)


def settle_own(
    queue: Queue, moment: Moment, rows: Sequence[Settlement], worker: str = ""
) -> tuple[int, ...]:
    """Like `settle`, but a message last leased to another user counts as unknown."""
    store, user, own = queue.store, user_of(moment.client), []
    for row in rows:
        record = store.leased.get(row.id) or store.unleased(row.id) or store.dead.get(row.id)
        own.append(row if record and user_of(record.client) == user else Settlement(0, 0, ACK))
    return settle(queue, moment, own, worker)


def _keep_cause(store: MessageStore, moment: Moment, row: Settlement, worker: str) -> None:
    if row.verb in (NACK, REJECTED) and moment.supports(rules.FAILURE_CAUSES):
        store.own_causes().set(row.id, Cause.of(row, worker, moment.real_time_us))


def _end_lease(store: MessageStore, record: Record) -> bool:
    """Take a leased record, and return whether it lives on."""
    mark = store.marked.get(record.id)
    store.take_leased(record)
    if mark is not None:
        cancelled.end(store, record, cancelled.CANCELLED if mark else cancelled.REPLACED)
    return mark is None


def _settle_current(
    queue: Queue, moment: Moment, record: Record, row: Settlement, worker: str
) -> None:
    """Apply any verb but ACK and BEGIN to a current lease."""
    store, verb = queue.store, row.verb
    if verb not in (NACK, RELEASE, REJECTED):
        store.extend_leased(record, moment.time_us + row.argument_us)
        _ensure_start(store, moment, record.id)
        return
    if not _end_lease(store, record):
        return
    _keep_cause(store, moment, row, worker)
    if verb != RELEASE:
        queue.outcomes.on_failure(moment, record.id, queue.acked)
    if verb == NACK:
        _fail_delivery(queue, record, moment, row.argument_us, "refused")
    elif verb == RELEASE:
        _release(queue, record, moment, row.argument_us)
    else:
        dead_letters.add(queue, record, moment, row.reason)


def _release(queue: Queue, record: Record, moment: Moment, delay_us: int) -> None:
    may_delay = moment.supports(rules.DELAYED_RELEASE)
    give_back(queue, _uncounted(record, moment), moment, delay_us if may_delay else 0)


def _ensure_start(store: MessageStore, moment: Moment, message: int) -> None:
    """Time a job from now if its lease had expired, or is older than the cluster version."""
    record = store.leased.get(message)
    if record is not None and record.begun and moment.supports(rules.QUEUE_ACTIVITY):
        store.running.setdefault(message, moment.real_time_us)


def _settle_late(queue: Queue, moment: Moment, row: Settlement, worker: str) -> int:
    """Settle under an expired lease, which is valid until the message is leased again."""
    store, verb, time_us = queue.store, row.verb, moment.time_us
    live = store.unleased(row.id)
    record = live or store.dead.get(row.id)
    if record is None or not row.token or record.token != row.token:
        return STALE
    if verb in (EXTEND, BEGIN) and not _may_lease_again(queue, record):
        return STALE
    if live is None and verb not in (ACK, REJECTED):
        return STALE
    (store.take_dead if live is None else store.take_unleased)(record)
    _keep_cause(store, moment, row, worker)
    if verb == ACK:
        queue.outcomes.on_ack(moment.real_time_us, row.reason)
        store.forget(record, "done")
        _tell_schedules(queue, [record])
        queue.acked += 1
    elif verb == NACK:
        give_back(queue, _refused(record, moment), moment, row.argument_us)
    elif verb == RELEASE:
        _release(queue, record, moment, row.argument_us)
    elif verb == REJECTED:
        dead_letters.add(queue, record, moment, row.reason)
    elif verb == EXTEND:
        store.put_leased(replace(record, due_us=time_us + row.argument_us))
    else:
        store.put_leased(_begin(queue, record, time_us))
    _ensure_start(store, moment, row.id)
    return DONE


def _may_lease_again(queue: Queue, record: Record) -> bool:
    """Whether an expired lease may resume."""
    in_flight = queue.store.in_flight.get(record.row.group, 0)
    return queue.leases_left > 0 and in_flight < queue.store.group_concurrency


def _begin(queue: Queue, record: Record, time_us: int) -> Record:
    """Count a delivery, and return its record with the visibility timeout restarted."""
    due_us = time_us + queue.settings.visibility_us
    if record.begun:  # already counted before its lease expired
        return replace(record, due_us=due_us)
    queue.delivered += 1
    if record.deliveries:
        queue.redelivered += 1
    return replace(record, begun=True, deliveries=record.deliveries + 1, due_us=due_us)


def retry(queue: Queue, moment: Moment, operation: Retry) -> int:
    """Make a message wait again with a new row. Return DONE or STALE."""
    store, message = queue.store, operation.id
    record = store.leased.get(message) or store.unleased(message)
    if record is None or not operation.token or record.token != operation.token:
        return STALE
    if operation.own and user_of(record.client) != user_of(moment.client):
        return STALE
    if message not in store.leased:
        store.take_unleased(record)
    elif not _end_lease(store, record):
        return DONE
    if operation.reason:
        failure = Settlement(message, operation.token, NACK, reason=operation.reason)
        _keep_cause(store, moment, failure, clip(operation.worker, NAME_BYTES_MAX))
        queue.outcomes.on_failure(moment, message, queue.acked)
    old = record.row
    row = replace(operation.row, ttl_us=old.ttl_us, priority=old.priority, group=old.group)
    store.usage.drop_record(record)
    record = replace(
        _uncounted(_begin(queue, record, moment.time_us), moment),
        row=row,
        suspicion=NO_SUSPICION,
        is_retried=record.is_retried or record.is_redriven or operation.has_run,
        is_redriven=False,
        given_due_us=operation.given_due_us,
    )
    store.usage.add_record(record)
    give_back(queue, record, moment, row.delay_us)
    return DONE


def expire(queue: Queue, moment: Moment, record: Record, worker: str) -> None:
    """End a lease that has run out."""
    if not _end_lease(queue.store, record):
        return
    if record.begun and moment.supports(rules.FAILURE_CAUSES):
        queue.store.own_causes().set(record.id, Cause(EXPIRED, "", worker, moment.real_time_us))
    if record.begun:
        queue.outcomes.on_failure(moment, record.id, queue.acked)
    _fail_delivery(queue, record, moment, delay_us=0, why="its last lease ran out", expired=True)


def recall(queue: Queue, moment: Moment, operation: Recall) -> int:
    """Requeue a consumer's prefetched messages, and return how many."""
    store, fetched = queue.store, list[Record]()
    for token, message in store.holders.get((operation.client, operation.consumer), {}).items():
        record = store.leased[message]
        if token <= operation.up_to and not record.begun and len(fetched) < STEP:
            fetched.append(record)
    for record in fetched:
        if _end_lease(store, record):
            give_back(queue, without_lease(record, moment), moment)
    return len(fetched)


def _fail_delivery(
    queue: Queue, record: Record, moment: Moment, delay_us: int, why: str, *, expired: bool = False
) -> None:
    """After a failed delivery, requeue the message or dead-letter it."""
    over = record.deliveries - queue.settings.max_deliveries
    # Over a limit that was lowered, a message that never ran apart gets one more delivery.
    spared = (
        expired
        and over > 0
        and record.suspicion != SUSPECT
        and moment.supports(rules.POISON_ISOLATION)
    )
    if record.begun and over >= 0 and not spared:
        reason = f"delivered {record.deliveries} times; {why}"
        dead_letters.add(queue, record, moment, reason, token=record.token if expired else 0)
    elif not expired:
        give_back(queue, _refused(record, moment), moment, delay_us)
    elif _is_suspect(queue, record, moment):
        suspect = replace(record, suspicion=SPARED if spared else SUSPECT)
        seed = record.token + record.due_us
        give_back(queue, suspect, moment, backoff_us(record.deliveries, seed, queue.settings))
    else:
        give_back(queue, record, moment)


def _is_suspect(queue: Queue, expired: Record, moment: Moment) -> bool:
    least = min(2, queue.settings.max_deliveries - 1)
    return expired.begun and expired.deliveries >= least and moment.supports(rules.POISON_ISOLATION)


def backoff_us(deliveries: int, seed: int, settings: QueueSettings) -> int:
    """How long a suspect waits."""
    if deliveries < 2:
        return 0
    return (seed * _GOLDEN >> 32) % min(settings.visibility_us, BACKOFF_MAX_US)


def _refused(record: Record, moment: Moment) -> Record:
    """A nack ends a suspicion, but must not earn a spared message another extra delivery."""
    suspicion = SUSPECT if record.suspicion == SPARED else NO_SUSPICION
    return replace(without_lease(record, moment), suspicion=suspicion)


def _uncounted(record: Record, moment: Moment) -> Record:
    deliveries = record.deliveries - 1 if record.begun else record.deliveries
    return without_lease(replace(record, deliveries=deliveries), moment)
