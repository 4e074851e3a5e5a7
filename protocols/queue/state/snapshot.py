"""Snapshot format of a partition's queues.

A restored table encodes to identical chunks and behaves identically. Dictionary order is therefore
preserved, and batches are split by content, not by their layout in memory. Body files are left
out: a `FilePart` describes each before the first message that refers to it.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from itertools import chain, groupby, islice, starmap
from operator import attrgetter, itemgetter
from typing import Any, TypeAlias

import msgspec
from msgspec.structs import astuple

from ...replica.body_files import BodyFile
from ..messages import QueueSettings, RunRow, ScheduleRow
from ..settings import Sources
from .causes import Cause
from .group_paces import Paced
from .job_batches import JobBatch
from .outcomes import Failures
from .packed.pages import PagedMap
from .queue import Queue
from .records import (
    BULK_MIN,
    FIRST_PRIORITY,
    Batch,
    DedupEntry,
    Record,
    SealedRecord,
    SealedRow,
    size,
)
from .sealed import SealedBatch
from .store import NO_CLAIM, MessageStore, Shared
from .stored_records import restored, stored, stored_reason
from .turns import set_turn

CHUNK_RECORDS, CHUNK_BYTES = 1_000, 64 * 1024
"""Approximate limits of one chunk."""

ENCODED_BYTES = 40
"""Approximate encoded size of a record without body and headers."""

PART_NAMES, NAME_COST = 100, CHUNK_BYTES // CHUNK_RECORDS
"""Keys or groups in one part, and the bytes for which each counts besides its text."""

WAITING, DELAYED, LEASED, DEAD, NOTES, CANCELLED = 0, 1, 2, 3, 4, 5


class QueuePart(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=0):
    """Starts a queue. The parts that follow belong to it."""

    name: str
    settings: QueueSettings
    paused: bool
    counts: tuple[int, ...]


class FreshPart(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=1):
    priority: int
    batches: list[Batch]


class RecordPart(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=2):
    place: int
    records: list[Record]


class DedupPart(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=3):
    records: list[DedupEntry]


class FilePart(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=4):
    number: int
    file: BodyFile
    peak: int


class SealedFreshPart(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=5):
    priority: int
    batches: list[SealedBatch]


class SealedRecordPart(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=6):
    place: int
    records: list[SealedRecord]


class RetentionPart(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=7):
    """Only for a queue that has a retention."""

    dead_retention_us: int


class UnreadablePart(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=8):
    """Precedes the queues."""

    file: int
    blocks: tuple[int, ...]


class AsidePart(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=9):
    """An `AsideBlock`. It follows the queue's records."""

    batches: list[tuple[int, SealedBatch]]
    ids: list[int]


class CausePart(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=10):
    """Follows the queue's records."""

    id: int
    cause: Cause


class OutcomesPart(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=11):
    """Only for a queue that has counted a failure."""

    failures: Failures


class StartPart(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=12):
    """An item of `MessageStore.running`."""

    id: int
    at_us: int


class SourcesPart(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=13):
    """Only for a queue that has `sources`."""

    sources: Sources


class KeysPart(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=14):
    """Ids and their keys."""

    keys: list[tuple[int, str]]


class TurnsPart(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=15):
    """Groups and their turns. It follows the queue's records, and precedes each `AsidePart`."""

    turns: list[tuple[str, int]]


class PacePart(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=16):
    """Only for a queue that has a `max_rate`. It follows the `SourcesPart`."""

    next_ns: int


class SchedulePart(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=17):
    schedule: ScheduleRow


class PlanPart(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=18):
    """Only for a schedule that has either."""

    name: str
    local_s: int
    failure: str


class MarkPart(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=19):
    """An item of `MessageStore.marked`."""

    id: int
    is_cancelled: bool


class UngroupedTurnsPart(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=20):
    """Only for a queue that has `MessageStore.turns`."""

    turns: dict[int, int]


class GroupPacesPart(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=21):
    """The state of a `group_rate`: each group's last planned lease, and whether it is throttled.
    It precedes the records."""

    groups: list[tuple[str, int, bool]]


class ClaimPart(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=22):
    """Only for a queue that has a `MessageStore.cancelled_claim`."""

    client: int
    until_us: int


class LastRunPart(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=23):
    """Only for a schedule that has had a run."""

    name: str
    run: RunRow


class BatchPart(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=24):
    """Follows the queue's records, which it must not count again."""

    batch: JobBatch


Part: TypeAlias = (
    QueuePart
    | FreshPart
    | RecordPart
    | DedupPart
    | FilePart
    | SealedFreshPart
    | SealedRecordPart
    | RetentionPart
    | UnreadablePart
    | AsidePart
    | CausePart
    | OutcomesPart
    | StartPart
    | SourcesPart
    | KeysPart
    | TurnsPart
    | PacePart
    | SchedulePart
    | PlanPart
    | LastRunPart
    | MarkPart
    | UngroupedTurnsPart
    | GroupPacesPart
    | ClaimPart
    | BatchPart
)

_decode = msgspec.msgpack.Decoder(list[Part]).decode


class Copy(msgspec.Struct, gc=False):
    """What a queue held when the snapshot was taken."""

    head: QueuePart
    fresh: list[tuple[int, list[SealedBatch], int, list[Batch]]]
    records: tuple[Iterable[Record], ...]
    dedup: list[DedupEntry]
    aside: list[AsidePart]
    failures: Failures
    running: dict[int, int]
    causes: tuple[Iterable[tuple[int, Cause]], ...]
    sources: Sources | None
    dead_retention_us: int
    keys: Iterable[tuple[int, str]]
    turns: Iterable[tuple[str, int]]
    pace: PacePart | None
    schedules: Iterable[ScheduleRow]
    local_times: dict[str, int]
    schedule_failures: dict[str, str]
    last_runs: dict[str, RunRow]
    marked: list[tuple[int, bool]]
    ungrouped_turns: Mapping[int, int]
    paced: dict[str, Paced]
    throttled: dict[str, None]
    cancelled_claim: tuple[int, int]
    batches: list[JobBatch]


def capture(queues: dict[str, Queue], shared: Shared) -> Iterator[bytes]:
    """Capture the queues now and encode them lazily."""
    files = {n: FilePart(n, use.file, use.peak) for n, use in shared.files.uses.items()}
    marks = [UnreadablePart(*mark) for mark in shared.unreadable.items()]
    return _encode(marks, [_copy(queue) for queue in queues.values()], _Chunks(files))


def _copy(queue: Queue) -> Copy:
    counts = (
        queue.put_count, queue.delivered, queue.redelivered, queue.acked, queue.dropped,
        queue.expired, queue.duplicates,
    )  # fmt: skip
    head = QueuePart(queue.name, queue.settings, queue.paused, counts)
    store = queue.store
    leased = list(store.leased.values())
    records = (
        _values(store.waiting),
        _values(store.delayed),
        leased,
        _values(store.dead),
        _values(store.notes),
        _values(store.cancelled),
    )
    return Copy(
        head=head,
        fresh=queue.store.fresh.copy(),
        records=records,
        failures=queue.outcomes.for_snapshot(),
        running=queue.store.running.copy(),
        # The dead first: each is restored as a live cause, which could displace another.
        causes=(store.causes.dead.capture(), store.causes.live.copy().items()),
        aside=[AsidePart(list(one.batches), list(one.ids)) for one in queue.store.aside.blocks()],
        dedup=list(queue.dedup.entries),
        sources=queue.sources,
        dead_retention_us=queue.store.dead_retention_us,
        keys=chain(store.names.keys.capture(), store.dead_names.keys.capture()),
        marked=list(store.marked.items()),
        batches=list(store.batches),
        cancelled_claim=store.cancelled_claim,
        ungrouped_turns=store.turns,
        paced=store.paces.groups.copy(),
        throttled=store.paces.throttled.copy(),
        turns=store.groups.capture_turns(),
        pace=PacePart(queue.pace.next_ns) if queue.pace else None,
        schedules=list(queue.schedules.by_name.values()) if queue.schedules else (),
        local_times=queue.schedules.local_times.copy() if queue.schedules else {},
        schedule_failures=queue.schedules.failures.copy() if queue.schedules else {},
        last_runs=queue.schedules.last_runs.by_schedule.copy() if queue.schedules else {},
    )


def _values(records: PagedMap[Record]) -> Iterable[Record]:
    return map(itemgetter(1), records.capture()) if records.count else ()


class _Chunks:
    """Collects parts into chunks. `records` and `bytes` include the part about to be added."""

    def __init__(self, files: dict[int, FilePart]) -> None:
        self._undescribed = files
        self._parts: list[Part] = []
        self.records = self.bytes = 0

    def add(self, part: Part) -> None:
        self._parts.append(part)

    def add_whole(self, part: Part, size: int) -> Iterator[bytes]:
        """Add a part that is never split, and yield the chunk if that fills it."""
        self.add(part)
        for _ in self.cut([size]):
            yield from self.take()

    def describe(self, number: int) -> None:
        """Add the part of a body file, unless that was done."""
        if number in self._undescribed:
            self.add(self._undescribed.pop(number))

    def take(self) -> Iterator[bytes]:
        """Yield the current chunk, unless it is empty."""
        if self._parts:
            yield msgspec.msgpack.encode(self._parts)
            self._parts, self.records, self.bytes = [], 0, 0

    def cut(self, sizes: Iterable[int]) -> Iterator[int]:
        """Yield each position at which a chunk is full. The caller must `add` and `take` before
        advancing the iterator."""
        records, bytes_ = self.records, self.bytes
        for place, one in enumerate(sizes, 1):
            records += 1
            bytes_ += ENCODED_BYTES + one
            if records >= CHUNK_RECORDS or bytes_ >= CHUNK_BYTES:
                yield place
                records = bytes_ = 0
        self.records, self.bytes = records, bytes_


def _encode(marks: list[UnreadablePart], copies: list[Copy], chunks: _Chunks) -> Iterator[bytes]:
    for mark in marks:
        yield from chunks.add_whole(mark, len(mark.blocks))
    copies.reverse()
    while copies:
        copy = copies.pop()
        chunks.records += 1
        chunks.bytes += ENCODED_BYTES + len(copy.head.name)
        chunks.add(copy.head)
        if copy.dead_retention_us:
            chunks.add(RetentionPart(copy.dead_retention_us))
        if copy.sources is not None:
            chunks.add(SourcesPart(copy.sources))
        if copy.pace is not None:
            chunks.add(copy.pace)
        yield from _group_paces(chunks, iter(copy.paced.items()), copy.throttled)
        for schedule in copy.schedules:
            yield from chunks.add_whole(SchedulePart(schedule), size(schedule.row))
            name = schedule.name
            plan = PlanPart(
                name, copy.local_times.get(name, 0), copy.schedule_failures.get(name, "")
            )
            if plan.local_s or plan.failure:
                yield from chunks.add_whole(plan, len(plan.failure))
            if (run := copy.last_runs.get(name)) is not None:
                yield from chunks.add_whole(LastRunPart(name, run), len(run.failure))
        for level, sealed, taken, batches in copy.fresh:
            yield from _sealed(chunks, FIRST_PRIORITY - level, sealed)
            yield from _fresh(chunks, FIRST_PRIORITY - level, taken, batches)
        for place, records in enumerate(copy.records):
            yield from _records(chunks, place, records)
        for causes in copy.causes:
            for message, cause in causes:
                yield from chunks.add_whole(CausePart(message, cause), cause.memory)
        if copy.failures.count:
            chunks.add(OutcomesPart(copy.failures))
        for start in copy.running.items():
            yield from chunks.add_whole(StartPart(*start), 0)
        for message, is_cancelled in copy.marked:
            yield from chunks.add_whole(MarkPart(message, is_cancelled), 0)
        for batch in copy.batches:
            yield from chunks.add_whole(BatchPart(batch), batch.memory)
        if copy.cancelled_claim != NO_CLAIM:
            chunks.add(ClaimPart(*copy.cancelled_claim))
        if copy.ungrouped_turns:
            chunks.add(UngroupedTurnsPart(dict(copy.ungrouped_turns)))
        yield from _keys(chunks, iter(copy.keys))
        yield from _turns(chunks, iter(copy.turns))
        yield from _aside(chunks, copy.aside)
        yield from _dedup(chunks, copy.dedup)
    yield from chunks.take()


def _fresh(chunks: _Chunks, priority: int, taken: int, batches: Iterable[Batch]) -> Iterator[bytes]:
    pieces: list[Batch] = []
    for batch in batches:
        rows = batch.rows if not taken else batch.rows[taken:]
        first, start = batch.first + taken, 0
        for stop in chunks.cut(map(size, rows)):
            pieces.append(Batch(first + start, batch.at_us, rows[start:stop]))
            chunks.add(FreshPart(priority, pieces))
            yield from chunks.take()
            pieces, start = [], stop
        if start < len(rows):
            pieces.append(Batch(first + start, batch.at_us, rows[start:]))
        taken = 0
    if pieces:
        chunks.add(FreshPart(priority, pieces))


def _sealed(chunks: _Chunks, priority: int, batches: list[SealedBatch]) -> Iterator[bytes]:
    def add(batches: list[SealedBatch]) -> None:
        for batch in batches:
            chunks.describe(batch.file)
        chunks.add(SealedFreshPart(priority, batches))

    start = 0
    for stop in chunks.cut(len(batch.index) for batch in batches):
        add(batches[start:stop])
        yield from chunks.take()
        start = stop
    if start < len(batches):
        add(batches[start:])


def _records(chunks: _Chunks, place: int, records: Iterable[Record]) -> Iterator[bytes]:
    def add(records: list[Record]) -> None:
        for kind, run in groupby(records, attrgetter("row.__class__")):
            alike: list[Any] = list(run)
            if kind is SealedRow:
                for file in dict.fromkeys([record.row.file for record in alike]):
                    chunks.describe(file)
            values: list[Any] = list(map(stored, alike))
            chunks.add((SealedRecordPart if kind is SealedRow else RecordPart)(place, values))

    def sizes() -> Iterator[int]:
        for record in records:
            pending.append(record)
            row = record.row
            resident = len(row.group) if type(row) is SealedRow else size(row)
            yield resident + len(stored_reason(record) if record.suspicion else record.reason)

    pending: list[Record] = []  # only one chunk's records are unpacked at a time
    for _ in chunks.cut(sizes()):
        add(pending)
        pending.clear()
        yield from chunks.take()
    add(pending)


def _keys(chunks: _Chunks, keys: Iterator[tuple[int, str]]) -> Iterator[bytes]:
    while some := list(islice(keys, PART_NAMES)):
        yield from chunks.add_whole(KeysPart(some), sum([NAME_COST + len(key) for _, key in some]))


def _turns(chunks: _Chunks, turns: Iterator[tuple[str, int]]) -> Iterator[bytes]:
    """The groups without a turn count too, so that a chunk takes a bounded time."""
    while some := list(islice(turns, PART_NAMES)):
        part = TurnsPart([(name, turn) for name, turn in some if turn])
        yield from chunks.add_whole(part, sum([NAME_COST + len(name) for name, _ in some]))


def _group_paces(
    chunks: _Chunks, paced: Iterator[tuple[str, Paced]], throttled: dict[str, None]
) -> Iterator[bytes]:
    while some := list(islice(paced, PART_NAMES)):
        part = GroupPacesPart([(name, one.planned_ns, name in throttled) for name, one in some])
        yield from chunks.add_whole(part, sum([NAME_COST + len(name) for name, _ in some]))


def _aside(chunks: _Chunks, parts: list[AsidePart]) -> Iterator[bytes]:
    for part in parts:
        total = ENCODED_BYTES * len(part.ids)
        for _, batch in part.batches:
            chunks.describe(batch.file)
            total += len(batch.index)
        yield from chunks.add_whole(part, total)


def _dedup(chunks: _Chunks, records: list[DedupEntry]) -> Iterator[bytes]:
    start = 0
    for stop in chunks.cut(len(record.dedup_id) for record in records):
        chunks.add(DedupPart(records[start:stop]))
        yield from chunks.take()
        start = stop
    if start < len(records):
        chunks.add(DedupPart(records[start:]))


def restore(queues: dict[str, Queue], shared: Shared, chunk: bytes) -> None:
    """Load the next chunk into `queues`.

    Each chunk goes straight into the indexes. Sorting them once at the end would be a little
    faster, but would stall the node and need a second copy of each.
    """
    for kind, run in groupby(_decode(chunk), type):
        parts: list[Any] = list(run)
        if kind is CausePart:
            _restore_causes(queues[next(reversed(queues))].store, parts)
        else:
            _restore_parts(queues, shared, parts)


def _restore_causes(store: MessageStore, parts: list[CausePart]) -> None:
    dead = []
    for part in parts:
        if part.id in store.dead:
            dead.append(part)
        else:
            store.own_causes().set(part.id, part.cause)
    store.own_causes().add_dead([part.id for part in dead], [part.cause for part in dead])


def _restore_parts(queues: dict[str, Queue], shared: Shared, parts: list[Part]) -> None:
    for part in parts:
        if type(part) is QueuePart:
            end_queue(queues)
            queue = Queue(part.name, shared, part.settings)
            queue.paused = part.paused
            (
                queue.put_count, queue.delivered, queue.redelivered, queue.acked, queue.dropped,
                queue.expired, queue.duplicates,
            ) = part.counts  # fmt: skip
            queue.outcomes.on_restore(queue.acked, queue.expired + queue.dropped)
            queues[queue.name] = queue
        elif type(part) is UnreadablePart:
            shared.unreadable[part.file] = part.blocks
        elif type(part) is FilePart:
            shared.files.restore(part.number, part.file, part.peak)
        else:
            _restore_messages(queues[next(reversed(queues))], part)


def end_queue(queues: dict[str, Queue]) -> None:
    """Finish the queue that was restored last."""
    if queues:
        queues[next(reversed(queues))].store.pack()


def _restore_messages(queue: Queue, part: Part) -> None:
    store, files = queue.store, queue.store.shared.files
    if type(part) is FreshPart:
        for batch in part.batches:
            store.put_fresh(batch, sum(map(size, batch.rows)))
    elif type(part) is SealedFreshPart:
        for sealed in part.batches:
            files.claim(queue.name, sealed, sealed.count, sealed.total)
            store.put_sealed(part.priority, sealed)
    elif type(part) is RecordPart:
        _restore_records(store, part.place, _completed(part.place, part.records))
    elif type(part) is SealedRecordPart:
        _restore_sealed(store, part.place, part.records)
    elif type(part) is AsidePart:
        for priority, sealed in part.batches:
            files.claim(queue.name, sealed, sealed.count, sealed.total)
            store.put_sealed(priority, sealed, aside=True)
        for message in part.ids:
            store.set_aside(store.waiting[message])
    elif type(part) is OutcomesPart:
        queue.outcomes.failures = part.failures
    elif type(part) is StartPart:
        store.running[part.id] = part.at_us
    elif type(part) is RetentionPart:
        store.set_dead_retention(part.dead_retention_us)
    elif type(part) is SourcesPart:
        queue.set_sources(part.sources)
    elif type(part) is KeysPart:
        for message, key in part.keys:
            names = store.own_dead_names() if message in store.dead else store.own_names()
            names.add_key(message, key)
    elif type(part) is MarkPart:
        store.mark(part.id, is_cancelled=part.is_cancelled)
    elif type(part) is BatchPart:
        store.own_batches().set(part.batch)
    elif type(part) is ClaimPart:
        store.cancelled_claim = part.client, part.until_us
    elif type(part) is UngroupedTurnsPart:
        store.turns = part.turns
    elif type(part) is TurnsPart:
        for name, turn in part.turns:
            set_turn(store, name, turn)
    elif type(part) is PacePart:
        assert queue.pace is not None
        queue.pace.next_ns = part.next_ns
    elif type(part) is GroupPacesPart:
        for name, planned_ns, is_throttled in part.groups:
            store.own_paces().set(name, Paced(planned_ns), is_throttled)
    elif type(part) is SchedulePart:
        queue.own_schedules().store(part.schedule)
    elif type(part) is PlanPart:
        queue.own_schedules().set_plan(part.name, part.local_s, part.failure)
    elif type(part) is LastRunPart:
        queue.own_schedules().last_runs.set(part.name, part.run)
    else:
        assert type(part) is DedupPart
        for entry in part.records:
            queue.dedup.add(entry, queue.settings.dedup_us)


def _completed(place: int, records: Iterable[Record]) -> list[Record]:
    is_dead = place in (DEAD, CANCELLED)
    return [
        restored(one, is_dead=is_dead) if one.reason or one.row.delay_us < 0 else one
        for one in records
    ]


def _restore_sealed(store: MessageStore, place: int, sealed: list[SealedRecord]) -> None:
    rows = [record.row for record in sealed]
    records = _completed(place, starmap(Record, map(astuple, sealed)))
    store.shared.files.claim_rows(store.name, rows)
    if len(records) < BULK_MIN or not _may_put_all(place, records):
        _restore_records(store, place, records)
        return
    total = store.usage.add_sealed_records(rows)
    if place == WAITING:
        store.put_all_waiting(records, total)
    elif place == DELAYED:
        store.put_all_delayed(records, total)
    elif place == DEAD:
        store.put_all_dead(records)
    else:
        store.put_all_notes(records)


def _may_put_all(place: int, records: list[Record]) -> bool:
    """Whether none of them needs an index of leases, groups or suspects."""
    if place in (WAITING, DELAYED):
        return not any(record.row.group or record.suspicion for record in records)
    return place in (DEAD, NOTES)


def _restore_records(store: MessageStore, place: int, records: list[Record]) -> None:
    puts = (
        store.put_waiting, store.put_delayed, store.put_leased, store.put_dead, store.put_note,
        store.put_cancelled,
    )  # fmt: skip
    add = store.usage.add_record if place == CANCELLED else store.add  # It has left its group.
    for record in records:
        add(record)
        puts[place](record)
