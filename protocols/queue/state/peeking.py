"""Selects the messages of a `Peek`, and describes them.

Their bodies may have to come from disk, by which time the queue has changed. So `peek` notes all
else at once, and `Selected.result` adds the rows.
"""

from __future__ import annotations

import heapq
from collections.abc import Iterable, Iterator
from itertools import islice
from operator import itemgetter
from typing import NamedTuple

from ... import features
from ...plugin import Moment
from ..messages import CAUSE_BYTES_MAX, FailureRow, Peek, Peeked, PeekedRow, PeekMatches, Row
from . import matching, notes, turns
from .causes import EXPIRED, REFUSED, REJECTION
from .order import Order
from .records import PEEK_SCAN_MAX, STEP, Record, size
from .store import MessageStore

PEEK_BYTES = 1 << 20
"""Limit on bodies, headers and causes per peek. The first message is always returned."""

_END = (turns.NO_RANK, None)


class _Facts(NamedTuple):
    state: str
    key: str
    failure: FailureRow | None
    is_marked: bool


class Selected(NamedTuple):
    """`records` are the messages followed by their notes, as of the real time `now_us`."""

    records: list[Record]
    facts: dict[int, _Facts]
    next_delayed: int
    now_us: int
    shows_all: bool

    def result(self, rows: Iterable[Row | None]) -> Peeked:
        """`rows` are the records' whole rows. Without one, a message is left out, or else empty."""
        read = dict(zip([record.id for record in self.records], rows, strict=True))
        shown = [record for record in self.records if record.id in self.facts]
        messages = [
            self._describe(record, read[record.id], read.get(record.id | notes.NOTE_BIT))
            for record in shown
            if read[record.id] is not None or self.shows_all
        ]
        return Peeked(tuple(messages), self.next_delayed)

    def _describe(self, record: Record, whole: Row | None, note: Row | None) -> PeekedRow:
        row, (state, key, failure, is_marked) = whole or record.row, self.facts[record.id]
        if state == "dead" and failure is not None:
            record, failure = notes.join(record, failure, note)
        reason = _full_reason(record, failure) if state in ("dead", "cancelled") else ""
        due_us = record.due_us if state == "delayed" else 0
        return PeekedRow(
            record.id, record.deliveries, row.body, row.headers, row.wall_us, row.priority,
            row.group, reason, failure, state, key, due_us, due_us and due_us - self.now_us,
            record.given_due_us, bool(record.given_due_us and not record.was_leased), is_marked,
        )  # fmt: skip


def peek(store: MessageStore, query: Peek | PeekMatches, moment: Moment, now_us: int) -> Selected:
    """`now_us` is the real time, which may be later than the last entry's."""
    if isinstance(query, PeekMatches):
        matches, next_delayed = matching.listed(store, query, moment, min(query.count, STEP))
        records, scanned = _within_bounds(store, matches, len(matches))
        if scanned < len(matches) or (matches and not records):
            next_delayed = matches[scanned - 1].id
        shows_all = query.state == "dead"
    elif query.id or query.key or query.group:
        (records, next_delayed), shows_all = matching.found(store, query, moment), True
    else:
        (records, next_delayed), shows_all = (
            _page(store, query, moment),
            query.dead or query.cancelled,
        )
    facts = {record.id: _facts(store, record.id, now_us) for record in records}
    found = filter(None, map(store.note_of, records)) if store.notes.count else ()
    records += [note for note in found if not store.shared.is_unreadable(note.row)]
    return Selected(records, facts, next_delayed, now_us, shows_all)


def _page(store: MessageStore, query: Peek, moment: Moment) -> tuple[list[Record], int]:
    """Return the messages of a listing, and `Peeked.next_delayed`."""
    count = min(query.count, STEP)
    soonest: list[Record] = []
    live = _next(store, moment)
    if query.cancelled:
        live = iter(store.cancelled.values())
    elif query.retrying:
        live = _retrying(store)
    elif query.soonest:
        soonest = _soonest(store, query, count + 1)
        live = islice(soonest, count)
    elif query.delayed:
        live = _delayed(store, query.delayed)
    elif query.leases:
        live = _leased(store, query.leases)
    records, scanned = _within_bounds(store, _dead(store, query) if query.dead else live, count)
    if query.soonest:
        return records, soonest[scanned - 1].id if 0 < scanned < len(soonest) else 0
    if query.newest:
        return records, max(0, min(query.newest, len(store.dead)) - scanned)
    return records, max(0, min(query.delayed, len(store.delayed)) - scanned)


def _within_bounds(
    store: MessageStore, found: Iterable[Record], count: int
) -> tuple[list[Record], int]:
    """Return the readable records that fit into a response, and how many were looked at."""
    records: list[Record] = []
    total = scanned = 0
    for record in islice(found, PEEK_SCAN_MAX):
        if len(records) >= count:
            break
        if not store.shared.is_unreadable(record.row):
            total += size(record.row) + _cause_bytes(store, record)
            if total > PEEK_BYTES and records:
                break
            records.append(record)
        scanned += 1
    return records, scanned


def _facts(store: MessageStore, message: int, now_us: int) -> _Facts:
    states = (
        ("leased", store.leased), ("delayed", store.delayed), ("dead", store.dead),
        ("cancelled", store.cancelled),
    )  # fmt: skip
    state = next((name for name, ids in states if message in ids), "ready")
    failure = None
    if cause := store.causes.get(message):
        age_us = max(0, now_us - cause.at_us)
        failure = FailureRow(cause.type, cause.text, cause.worker, age_us, state)
    return _Facts(state, store.key_of(message), failure, message in store.marked)


def _cause_bytes(store: MessageStore, record: Record) -> int:
    if (cause := store.causes.get(record.id)) is None:
        return 0
    note = store.note_of(record)
    text_bytes = len(cause.text.encode()) if note is None else min(size(note.row), CAUSE_BYTES_MAX)
    return len(f"{cause.type}{cause.worker}".encode()) + text_bytes


def _full_reason(dead: Record, failure: FailureRow | None) -> str:
    """Add what the last nack said."""
    if failure is None or failure.type in (EXPIRED, REJECTION):
        return dead.reason
    kind = "" if failure.type == REFUSED else failure.type
    return ": ".join(filter(None, (dead.reason, kind, failure.text)))


def _retrying(store: MessageStore) -> Iterator[Record]:
    for message in reversed(store.causes.live):
        yield store.delayed.get(message) or store.leased.get(message) or store.waiting[message]


def _delayed(store: MessageStore, position: int) -> Iterator[Record]:
    return store.delayed.latest_first(skip=max(0, store.delayed.count - position))


def _soonest(store: MessageStore, query: Peek, count: int) -> list[Record]:
    """The delayed messages that come due next after the message `query.delayed`."""
    last = store.delayed.get(query.delayed)
    due_us = query.after or (last.due_us if last else 0)
    ids = islice(matching.delayed_after(store, due_us, query.delayed), count)
    return [store.delayed[message] for message in ids]


def _leased(store: MessageStore, leases: Iterable[tuple[int, int]]) -> Iterator[Record]:
    for message, token in leases:
        record = store.leased.get(message)
        if record is not None and record.token == token:
            yield record


def _dead(store: MessageStore, query: Peek) -> Iterator[Record]:
    if query.newest:
        return store.dead.latest_first(skip=max(0, store.dead.count - query.newest))
    return (store.dead[message] for message, _ in store.dead_order.starting_at(query.after + 1))


def _next(store: MessageStore, moment: Moment) -> Iterator[Record]:
    """Yield the available messages in delivery order, and then each throttled group's first."""
    ranked = islice(_in_turn(store, moment), PEEK_SCAN_MAX)
    return (record for record in ranked if not record.is_overdue(moment))


def _in_turn(store: MessageStore, moment: Moment) -> Iterator[Record]:
    def live(order: Order) -> Iterator[tuple[int, Record]]:
        for level, position, message in order.live_at(moment.real_time_us):
            yield level << 64 | position, store.waiting[message]

    fresh = (Record(message, row, at_us) for message, at_us, row in store.fresh)
    kinds = (
        heapq.merge(((one.rank, one) for one in fresh), live(store.order), key=itemgetter(0)),
        live(store.heads),
        ((rank, store.waiting[message]) for rank, message in turns.suspects_in_order(store)),
    )
    firsts, own_turns = [next(kind, _END) for kind in kinds], dict(store.turns)
    while min(ranks := [rank for rank, _ in firsts]) < turns.NO_RANK:
        kind = turns.choose(own_turns, *ranks)
        rank, record = firsts[kind]
        assert record is not None
        yield record
        if kind == turns.UNGROUPED and moment.supports(features.WHOLE_JOBS):
            own_turns[rank >> 64] = turns.ID_MASK
        firsts[kind] = next(kinds[kind], _END)
    yield from map(itemgetter(1), live(store.throttled_heads))
