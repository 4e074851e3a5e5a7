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

from ...plugin import Moment
from ..messages import CAUSE_BYTES_MAX, FailureRow, Peek, Peeked, PeekedRow, Row
from . import notes
from .causes import EXPIRED, REFUSED, REJECTION
from .edits import find
from .records import STEP, Record, size
from .store import ID_MASK, MessageStore

PEEK_BYTES = 1 << 20
"""Limit on bodies, headers and causes per peek. The first message is always returned."""

PEEK_SCAN_MAX = 20 * STEP
"""Messages that a peek looks at, including the unreadable ones that it leaves out."""


class _Facts(NamedTuple):
    state: str
    key: str
    failure: FailureRow | None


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
        row, (state, key, failure) = whole or record.row, self.facts[record.id]
        if state == "dead" and failure is not None:
            record, failure = notes.join(record, failure, note)
        reason = _full_reason(record, failure) if state == "dead" else ""
        due_us = record.due_us if state == "delayed" else 0
        return PeekedRow(
            record.id, record.deliveries, row.body, row.headers, row.wall_us, row.priority,
            row.group, reason, failure, state, key, due_us, due_us and due_us - self.now_us,
        )  # fmt: skip


def peek(store: MessageStore, query: Peek, moment: Moment, now_us: int) -> Selected:
    """`now_us` is the real time, which may be later than the last entry's."""
    names_one = bool(query.id or query.key)
    if names_one:
        records, next_delayed = list(find(store, query, moment)), 0
    else:
        records, next_delayed = _page(store, query, moment)
    facts = {record.id: _facts(store, record.id, now_us) for record in records}
    found = filter(None, map(store.note_of, records)) if store.notes.count else ()
    records += [note for note in found if not store.shared.is_unreadable(note.row)]
    return Selected(records, facts, next_delayed, now_us, shows_all=query.dead or names_one)


def _page(store: MessageStore, query: Peek, moment: Moment) -> tuple[list[Record], int]:
    """Return the messages of a listing, and `Peeked.next_delayed`."""
    records: list[Record] = []
    total = scanned = 0
    count = min(query.count, STEP)
    soonest: list[Record] = []
    live = _next(store, moment)
    if query.retrying:
        live = _retrying(store)
    elif query.soonest:
        soonest = _soonest(store, query, count + 1)
        live = islice(soonest, count)
    elif query.delayed:
        live = _delayed(store, query.delayed)
    elif query.leases:
        live = _leased(store, query.leases)
    for record in islice(_dead(store, query) if query.dead else live, PEEK_SCAN_MAX):
        if len(records) >= count:
            break
        if not store.shared.is_unreadable(record.row):
            total += size(record.row) + _cause_bytes(store, record)
            if total > PEEK_BYTES and records:
                break
            records.append(record)
        scanned += 1
    if query.soonest:
        return records, soonest[scanned - 1].id if 0 < scanned < len(soonest) else 0
    if query.newest:
        return records, max(0, min(query.newest, len(store.dead)) - scanned)
    return records, max(0, min(query.delayed, len(store.delayed)) - scanned)


def _facts(store: MessageStore, message: int, now_us: int) -> _Facts:
    states = ("leased", store.leased), ("delayed", store.delayed), ("dead", store.dead)
    state = next((name for name, ids in states if message in ids), "ready")
    failure = None
    if cause := store.causes.get(message):
        age_us = max(0, now_us - cause.at_us)
        failure = FailureRow(cause.type, cause.text, cause.worker, age_us, state)
    return _Facts(state, store.keys.by_id.get(message) or "", failure)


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
    start = due_us, query.delayed + 1
    entries = islice(store.delays.entries.starting_at(*start), count)
    return [store.delayed[message] for _, message in entries]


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
    """Yield the available messages in delivery order."""
    fresh = (Record(message, row, at_us) for message, at_us, row in store.fresh)
    suspects = (store.waiting[key & ID_MASK] for key in store.suspects)
    order = store.order.live_at(moment.real_time_us)
    ranked = heapq.merge(
        ((record.rank, record) for record in fresh),
        ((level << 64 | position, store.waiting[message]) for level, position, message in order),
        zip(store.suspect_ranks(), suspects, strict=True),
        key=itemgetter(0),
    )
    return (record for _, record in islice(ranked, PEEK_SCAN_MAX) if not record.is_overdue(moment))
