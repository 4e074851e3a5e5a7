"""Leases a queue's next messages."""

from __future__ import annotations

from ... import features
from ...migration import rules
from ...plugin import Moment
from ..messages import IDS_PER_OPERATION, Lease
from . import turns
from .queue import Queue
from .records import LEASE_BYTES, NO_SUSPICION, STEP, SUSPECT, Record, size
from .requeueing import expire_ttl
from .store import MessageStore
from .turns import NO_RANK

LEASE_COUNT_MAX = STEP
"""Messages leased by one `Lease`."""

MASS_EXPIRY_SKIPS = 8
"""An entry can have a `Lease` for every worker. If each removed `STEP` expired messages, it would
take seconds. So during a mass expiry, each removes only this many more than it asks for."""

_NONE = (NO_RANK, 0)


def lease(queue: Queue, moment: Moment, request: Lease) -> int:
    """Lease messages under consecutive tokens and return how many."""
    store, shared = queue.store, queue.store.shared
    count = min(request.count, LEASE_COUNT_MAX, queue.leases_left)
    if queue.pace is not None:
        count = min(count, queue.pace.allowed(moment.time_us))
    token = moment.number * IDS_PER_OPERATION
    due_us = moment.time_us + queue.settings.visibility_us
    given = skipped = 0
    left = LEASE_BYTES
    while given < count and left > 0 and not queue.paused and skipped < STEP:
        fresh = store.fresh.first_rank if store.fresh.count and not request.no_fresh else NO_RANK
        record, below = _next(store, request.client, fresh) if store.waiting.count else (None, None)
        if record is None:
            if fresh == NO_RANK:
                break
            if shared.unreadable and store.set_fresh_aside():
                skipped += 1
                continue
            has_turn = _use_turn(store, moment, fresh, token + given)
            taken = store.fresh.take(
                1 if has_turn else count - given, left, None if has_turn else below
            )
            store.lease_fresh(request, token + given, due_us, taken)
            given += taken.number
            left -= taken.total
        elif shared.unreadable and shared.is_unreadable(record.row):
            store.set_aside(record)
            skipped += 1
        elif record.is_overdue(moment):
            store.take_waiting(record)
            expire_ttl(queue, record, moment)
            skipped += 1
            if skipped == count + MASS_EXPIRY_SKIPS and _is_mass_expiry(store, moment):
                break
        else:
            _lease_record(queue, moment, record, request, token + given, due_us)
            given += 1
            left -= size(record.row)
    if given:
        _on_leased(queue, moment, request, range(token, token + given))
    return given


def _next(store: MessageStore, client: int, fresh: int) -> tuple[Record | None, int | None]:
    """Return the record that is next for this client. If the rank `fresh` is next instead, return
    None and the first rank of a record."""
    ungrouped = store.order.first if store.order.count else _NONE
    head = store.heads.first if store.heads.count else _NONE
    may_have_suspect = store.suspects and client not in store.suspects_held
    suspect = next(turns.suspects_in_order(store)) if may_have_suspect else _NONE
    if (lowest := min(ungrouped[0], head[0], suspect[0])) == NO_RANK:
        return None, None
    kind = turns.choose(store.turns, min(fresh, ungrouped[0]), head[0], suspect[0])
    if kind == turns.UNGROUPED and fresh < ungrouped[0]:
        return None, lowest
    return store.waiting[(ungrouped, head, suspect)[kind][1]], None


def _use_turn(store: MessageStore, moment: Moment, rank: int, token: int) -> bool:
    """If a group waits beside this message, send the other ungrouped ones behind it."""
    is_contested = store.heads.count > 0 and store.heads.first[0] >> 64 == rank >> 64
    if is_contested and moment.supports(features.WHOLE_JOBS):
        store.turns = {**store.turns, rank >> 64: token}
        return True
    return False


def _is_mass_expiry(store: MessageStore, moment: Moment) -> bool:
    is_supported = moment.supports(rules.MASS_EXPIRY)
    return is_supported and store.ttls.has_more_due_than(STEP, moment.real_time_us)


def _on_leased(queue: Queue, moment: Moment, request: Lease, tokens: range) -> None:
    store, key = queue.store, (request.client, request.consumer)
    if queue.pace is not None:
        queue.pace.on_leased(moment.time_us, len(tokens))
    if not moment.client:  # the leader's own proposal, and so not a `Take`
        store.streams[key] = None
    if request.begun:
        queue.delivered += len(tokens)
        if moment.supports(rules.QUEUE_ACTIVITY):
            holder, time_us = store.holders[key], moment.real_time_us
            for token in tokens:
                store.running[holder[token]] = time_us


def _lease_record(
    queue: Queue, moment: Moment, record: Record, request: Lease, token: int, due_us: int
) -> None:
    store, begun, group = queue.store, request.begun, record.row.group
    if begun and record.deliveries:
        queue.redelivered += 1
    if store.heads.count and not (group or record.suspicion):
        _use_turn(store, moment, record.rank, token)
    leased = Record(
        record.id,
        record.row,
        record.at_us,
        record.deliveries + begun,
        token,
        request.client,
        request.consumer,
        begun,
        due_us,
        "",
        record.given_due_us,
        record.is_retried,
        record.is_redriven,
        SUSPECT if record.suspicion else NO_SUSPICION,
        record.moved_to,
        record.is_apart,
    )
    store.lease_waiting(record, leased, token if group and moment.supports(rules.TURNS) else 0)
    if group and store.paces.rate:
        turns.set_pace(store, group, *store.paces.after_lease(group, moment.time_us))
