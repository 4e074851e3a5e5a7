"""Stores one queue's messages by state: ready, delayed, leased or dead.

Each message is in exactly one container, and moves by a `take_*` followed by a `put_*`. Ready
messages are in `fresh` (batches) or `waiting` (individual records); `order` ranks the waiting ones
that may be leased now. A suspect (see `queue.py`) is ranked in `suspects` instead. Ready messages
whose bodies cannot be read wait in `aside`.

A message group offers only its first message, and only while fewer than `group_concurrency` of its
messages are leased. That message ranks behind the group's last lease, so groups take turns.

`fresh`, `waiting`, `aside`, `delayed`, `leased`, `dead`, `notes`, `causes` and `keys` are
replicated state, including their order, and so are the groups' turns. Everything else is derived.
So is which records are packed: replicas may differ in that, and no outcome depends on it.

Most queues never need most containers, which take 8 KiB even when empty. So a store shares the
`UNUSED` ones until it first adds to one, and again after `trim`. Readers need no test for that.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from typing import cast

from msgspec.structs import replace

from ...common.sorted_keys import SortedKeys
from ...replica.idempotency import KeyedResults
from ..messages import Lease, LeaseRow, Row
from .aside import Aside
from .causes import Causes
from .deadlines import TICK_BITS, Deadlines
from .files import FileBuilder
from .fresh import UNLIMITED, Fresh, Taken
from .groups import Group, Groups
from .keys import Keys
from .notes import NOTE_BIT, split
from .order import Order
from .packed.pages import PagedMap
from .packed.pairs import SortedPairs
from .packed.records import DEAD, DELAYED, NOTES, WAITING
from .records import (
    APART,
    MESSAGE_BYTES,
    RECORD_BYTES,
    TICK_BYTES,
    Batch,
    Record,
    SealedRow,
    rank,
    size,
    text_memory,
)
from .schedule import Schedule
from .sealed import SealedBatch
from .usage import Totals, Usage

ID_MASK = (1 << 64) - 1

SUSPECTS_MAX = 10_000
"""Suspects that may wait behind other messages. An excess goes first, so that it can shrink while
the backlog stays on disk."""

FRONT = -1
"""A rank ahead of every other."""


class Shared(Totals):
    """The deadline indexes and totals that the queues of a partition share.

    In log time, `due` indexes leases and `dedup` the queues that have `dedup_id`s to expire. In
    real time, `delays` and `ttl` index the queues' schedules, and `retention` the first dead
    letter of each queue that has a retention.
    """

    def __init__(self) -> None:
        super().__init__()
        self.due: Deadlines[MessageStore] = Deadlines()
        self.delays: Deadlines[Schedule] = Deadlines()
        self.ttl: Deadlines[Schedule] = Deadlines()
        self.retention: Deadlines[MessageStore] = Deadlines()
        self.dedup: Deadlines[str] = Deadlines()
        self.keyed = KeyedResults()
        """The replica replaces it with its own."""
        self.unreadable: dict[int, tuple[int, ...]] = {}
        """Replicated state: by file, the blocks that leases pass over."""

    def is_unreadable(self, body: Row | SealedBatch) -> bool:
        if not isinstance(body, SealedRow | SealedBatch):
            return False
        return body.block in self.unreadable.get(body.file, ())

    @property
    def memory(self) -> int:
        """`bytes`, and the indexes of delays and ttls."""
        return self.bytes + (self.delays.ticks + self.ttl.ticks) * TICK_BYTES


class Unused:
    """The empty containers that stores share. Nothing may be added to them."""

    def __init__(self) -> None:
        usage = Usage(Totals())
        self.records = PagedMap(WAITING, usage)
        self.pairs = SortedPairs("QB")
        self.schedule = Schedule("", Deadlines())
        self.order = Order()
        self.suspects: SortedKeys[int] = SortedKeys()
        self.groups = Groups(usage)
        self.aside = Aside()
        self.causes = Causes(usage)
        self.keys = Keys(usage)


UNUSED = Unused()


class MessageStore:
    """One queue's messages. `bytes` counts bodies and headers of the ready and delayed ones."""

    __slots__ = (
        "aside", "behind_delay", "bytes", "causes", "clients", "dead", "dead_order",
        "dead_retention_us", "dead_timer", "delayed", "delays", "fresh", "further",
        "group_concurrency", "groups", "holders", "in_flight", "keys", "leased", "name", "notes",
        "order", "pinned", "pinned_bytes", "ready_times", "retrying", "returned", "running",
        "shared", "streams", "suspects", "suspects_held", "ttls", "usage", "waiting",
    )  # fmt: skip

    def __init__(self, name: str, shared: Shared) -> None:
        self.name = name
        self.shared = shared
        self.usage = Usage(shared)
        self.causes = UNUSED.causes
        self.keys = UNUSED.keys
        self.group_concurrency = 1
        self.bytes = 0
        self.leased: dict[int, Record] = {}
        self.dead = self.notes = UNUSED.records
        self.dead_order = UNUSED.pairs
        """The id of each dead letter. As in `ready_times`, the second number is unused."""
        self.dead_retention_us = 0
        self.dead_timer: tuple[int, int] | None = None
        """The (deadline, id) in `Shared.retention`."""
        self.holders: dict[tuple[int, int], dict[int, int]] = {}
        """By (client, consumer): lease token to message id."""
        self.clients: dict[int, int] = {}
        """By client: the number of its leases."""
        self.streams: dict[tuple[int, int], None] = {}
        """The `holders` that are known not to be a `Take`. A snapshot omits this."""
        self.running: dict[int, int] = {}
        """Replicated state: the real time at which each leased message began, earliest first."""
        self.in_flight: dict[str, int] = {}
        """By group: the number of its leased messages."""
        self.suspects_held: dict[int, int] = {}
        """By client: the number of suspects leased to it."""
        self.clear()

    def clear(self) -> None:
        """Detach the ready and delayed messages."""
        self.fresh = Fresh()
        self.aside = UNUSED.aside
        self.waiting = self.delayed = UNUSED.records
        self.ttls = self.delays = UNUSED.schedule
        self.ready_times = UNUSED.pairs
        """When each waiting record was put or came due. `order` need not start with the oldest."""
        self.order = UNUSED.order
        self.suspects = UNUSED.suspects
        self.retrying = 0
        """Waiting and delayed messages that have been delivered before."""
        self.returned = 0
        """Those that have come back from a lease in any way."""
        self.groups = UNUSED.groups
        self.further = 0
        """How many more messages of their groups could be leased after those that they offer."""
        self.pinned = self.pinned_bytes = 0
        """Ready messages behind a leased message of their group. They are never dropped."""
        self.behind_delay = 0
        """The other ready messages whose group starts with a delayed one."""

    @property
    def ready(self) -> int:
        return self.fresh.count + self.aside.fresh_count + self.waiting.count

    @property
    def blocked(self) -> int:
        """Ready messages that wait behind another message of their group, or for their bodies."""
        return self.ready - self.available - len(self.suspects)

    @property
    def available(self) -> int:
        """Ready messages that may be leased to any consumer now."""
        ranked = self.order.count
        return self.fresh.count + (ranked and ranked + self.further)

    @property
    def excess_suspects(self) -> int:
        return max(0, len(self.suspects) - SUSPECTS_MAX) if self.suspects else 0

    @property
    def length(self) -> int:
        """What `max_length` bounds."""
        return self.ready + self.delayed.count

    @property
    def count(self) -> int:
        """All messages."""
        return self.length + len(self.leased) + self.dead.count

    # --- containers -----------------------------------------------------------------------------

    def _build_waiting(self) -> None:
        self.waiting = PagedMap(WAITING, self.usage)
        self.ttls = Schedule(self.name, self.shared.ttl)
        self.ready_times = SortedPairs("QB")
        self.order = Order()
        self.suspects = SortedKeys()

    def _build_delayed(self) -> None:
        self.delayed = PagedMap(DELAYED, self.usage)
        self.delays = Schedule(self.name, self.shared.delays)

    def _build_dead(self) -> None:
        self.dead = PagedMap(DEAD, self.usage)
        self.dead_order = SortedPairs("QB")

    def _own_notes(self) -> PagedMap[Record]:
        if self.notes is UNUSED.records:
            self.notes = PagedMap(NOTES, self.usage)
        return self.notes

    def _own_aside(self) -> Aside:
        if self.aside is UNUSED.aside:
            self.aside = Aside()
        return self.aside

    def own_causes(self) -> Causes:
        """`causes`, for adding to them."""
        if self.causes is UNUSED.causes:
            self.causes = Causes(self.usage)
        return self.causes

    def own_keys(self) -> Keys:
        """`keys`, for adding to them."""
        if self.keys is UNUSED.keys:
            self.keys = Keys(self.usage)
        return self.keys

    def trim(self) -> None:
        """Give up the memory of the containers that are empty."""
        if not self.waiting.count:
            self.waiting, self.ready_times = UNUSED.records, UNUSED.pairs
            self.ttls, self.order, self.suspects = UNUSED.schedule, UNUSED.order, UNUSED.suspects
        if not self.delayed.count:
            self.delayed, self.delays = UNUSED.records, UNUSED.schedule
        if not self.waiting.count and not self.delayed.count:
            self.groups = UNUSED.groups
        if not self.dead.count:
            self.clear_dead()
        if not self.aside.count:
            self.aside = UNUSED.aside
        if not self.keys.by_id.count:
            self.keys = UNUSED.keys
        if not self.causes.live and not self.causes.dead.count:
            self.causes = UNUSED.causes
        for table in (
            self.usage.unsealed, self.fresh.lanes, self.leased, self.holders, self.clients,
            self.streams, self.running, self.in_flight, self.suspects_held,
        ):  # fmt: skip
            if not table:
                table.clear()  # an emptied dict keeps its table

    # --- ready ----------------------------------------------------------------------------------

    def put_fresh(self, batch: Batch, total: int) -> None:
        """Append a batch of one priority, with `total` bytes of bodies and headers."""
        self.fresh.put(batch.rows[0].priority, batch)
        self.bytes += total
        self.usage.add_rows(batch.rows, total)

    def put_sealed(self, priority: int, batch: SealedBatch, *, aside: bool = False) -> None:
        """Append a batch from a snapshot."""
        if aside:
            self._own_aside().add_batch(priority, batch)
        else:
            self.fresh.put_sealed(priority, batch)
        self.bytes += batch.total
        self.usage.add_fixed(batch.memory)
        self.usage.add_sealed(batch.count, batch.total)

    def find_fresh(self, message: int) -> Record | None:
        """Return a message that has no record as one, and leave it where it is."""
        return self.fresh.find(message) or self.aside.find(message)

    def give_record(self, message: int) -> Record | None:
        """Move a message from its batch to `waiting`, and return it. None if no batch has it."""
        if (record := self.aside.find(message)) is not None:
            row = cast(SealedRow, record.row)
            self.bring_back(row.file, row.block)
        if (record := self.fresh.find(message)) is not None:
            self.fresh.remove(record, self.usage)
            self.bytes -= size(record.row)
            self.usage.add_record(record)
            self.put_waiting(record)
        return record

    def unleased(self, message: int) -> Record | None:
        """The record of a ready or delayed message."""
        return self.waiting.get(message) or self.delayed.get(message)

    def take_unleased(self, record: Record) -> None:
        """Take a ready or delayed record."""
        if record.id in self.delayed:
            self.take_delayed(record)
        else:
            self.take_waiting(record)

    def put_waiting(self, record: Record) -> None:
        if self.waiting is UNUSED.records:
            self._build_waiting()
        self.waiting.add(record.id, record)
        self.ready_times.add(record.due_us or record.at_us)
        self.retrying += record.deliveries > 0
        self.returned += record.was_leased
        row = record.row
        self.bytes += (total := size(row))
        if row.ttl_us:
            self.ttls.add(record.expires_us, record.id)
        if row.group:
            self._join_group(record, 1, total)
        else:
            self._rank(record)

    def put_all_waiting(self, records: Sequence[Record], total: int) -> None:
        """As `put_waiting` for sealed records of `total` bytes, without groups or suspects."""
        if self.waiting is UNUSED.records:
            self._build_waiting()
        self.waiting.extend([record.id for record in records], records)
        self.ready_times.add_all([(record.due_us or record.at_us, 0) for record in records])
        self.retrying += sum([record.deliveries > 0 for record in records])
        self.returned += sum([record.was_leased for record in records])
        self.bytes += total
        self.ttls.add_all([(one.expires_us, one.id) for one in records if one.row.ttl_us])
        self.order.add_all(records)

    def take_waiting(self, record: Record, turn: int = 0) -> None:
        """With a `turn`, the rest of its group waits for that."""
        self.waiting.remove(record.id, record)
        self.ready_times.remove(record.due_us or record.at_us)
        self.retrying -= record.deliveries > 0
        self.returned -= record.was_leased
        row = record.row
        self.bytes -= (total := size(row))
        if row.ttl_us:
            self.ttls.drop(record.expires_us, record.id)
        if row.group:
            self._leave_group(record, 1, total, turn)
        else:
            self._unrank(record)

    def lease_waiting(self, record: Record, leased: Record, turn: int) -> None:
        """In this order, the next of its group is not unpacked and offered in between."""
        self.put_leased(leased)
        self.take_waiting(record, turn)

    def _rank(self, record: Record, turn: int = 0) -> None:
        if record.reason:
            self.suspects.add(suspect_key(record))
        else:
            self.order.add(record, turn)

    def _unrank(self, record: Record, turn: int = 0) -> None:
        if self.aside.files and self.aside.discard_record(record):
            return
        if record.reason:
            self.suspects.remove(suspect_key(record))
        else:
            self.order.remove(record, turn)

    def turn_of(self, record: Record) -> int:
        return self.groups[record.row.group].turn if record.row.group else 0

    def next_waiting(self, client: int) -> tuple[int, Record] | None:
        """The first record that may be leased to this client, and its rank."""
        first = self.order.first if self.order.count else None
        if self.suspects and client not in self.suspects_held:
            key = self.suspects.first
            position = FRONT if self.excess_suspects else key >> 64
            if first is None or position < first[0]:
                return position, self.waiting[key & ID_MASK]
        return None if first is None else (first[0], self.waiting[first[1]])

    def suspect_ranks(self) -> Iterator[int]:
        excess = self.excess_suspects
        return (FRONT if n < excess else key >> 64 for n, key in enumerate(self.suspects))

    # --- unreadable -----------------------------------------------------------------------------

    def set_aside(self, record: Record) -> None:
        """Stop offering a ranked record."""
        self._unrank(record, self.turn_of(record))
        self._own_aside().add_record(record)

    def set_fresh_aside(self) -> bool:
        """Set the next fresh batch aside if it is unreadable, and return whether it was."""
        taken = self.fresh.take_sealed_if(self.shared.is_unreadable)
        if taken is not None:
            self._own_aside().add_batch(*taken)
        return taken is not None

    def bring_back(self, file: int, block: int) -> None:
        """Return a block's messages from `aside` to their places."""
        taken = self.aside.take(file, block)
        for priority, batch in taken.batches:
            self.fresh.put_sealed(priority, batch)
        for record in map(self.waiting.__getitem__, taken.ids):
            self._rank(record, self.turn_of(record))

    # --- delayed --------------------------------------------------------------------------------

    def put_delayed(self, record: Record) -> None:
        if self.delayed is UNUSED.records:
            self._build_delayed()
        self.delayed.add(record.id, record)
        self.retrying += record.deliveries > 0
        self.returned += record.was_leased
        self.bytes += size(record.row)
        self.delays.add(record.due_us, record.id)
        if record.row.group and record.row.delay_us != APART:
            self._join_group(record)

    def put_all_delayed(self, records: Sequence[Record], total: int) -> None:
        """As `put_delayed` for records of `total` bytes, without groups. Either all of them are
        sealed, or none is."""
        if self.delayed is UNUSED.records:
            self._build_delayed()
        self.delayed.extend([record.id for record in records], records)
        self.retrying += sum([record.deliveries > 0 for record in records])
        self.returned += sum([record.was_leased for record in records])
        self.bytes += total
        self.delays.add_all([(record.due_us, record.id) for record in records])

    def take_delayed(self, record: Record) -> None:
        self.delayed.remove(record.id, record)
        self.retrying -= record.deliveries > 0
        self.returned -= record.was_leased
        self.bytes -= size(record.row)
        self.delays.drop(record.due_us, record.id)
        if record.row.group and record.row.delay_us != APART:
            self._leave_group(record)

    # --- leased ---------------------------------------------------------------------------------

    def lease_fresh(self, lease: Lease, token: int, due_us: int, taken: Taken) -> None:
        """Lease messages that were taken from `fresh`, in bulk."""
        client, consumer, begun = lease.client, lease.consumer, lease.begun
        deliveries, holder, usage = int(begun), self._holder(client, consumer), self.usage
        self.clients[client] = self.clients.get(client, 0) + taken.number
        for batch in taken.batches:
            first, at_us, count = batch.first, batch.at_us, len(batch.rows)
            records = [
                Record(
                    first + n, row, at_us, deliveries, token + n, client, consumer, begun, due_us
                )
                for n, row in enumerate(batch.rows)
            ]
            ids = list(range(first, first + count))
            self.leased.update(zip(ids, records, strict=True))
            holder.update(zip(range(token, token + count), ids, strict=True))
            self.shared.due.add_all(due_us, ids, self)
            token += count
            if taken.index_bytes is None:
                usage.unsealed.update(dict.fromkeys(ids))
        if taken.index_bytes is None:
            usage.add_fixed(taken.number * RECORD_BYTES)
        else:
            usage.add_fixed(taken.number * (RECORD_BYTES + MESSAGE_BYTES) - taken.index_bytes)
        self.bytes -= taken.total

    def put_leased(self, record: Record) -> None:
        self.leased[record.id] = record
        self.shared.due.add(record.due_us, record.id, self)
        self._holder(record.client, record.consumer)[record.token] = record.id
        self.clients[record.client] = self.clients.get(record.client, 0) + 1
        if record.reason:
            self.suspects_held[record.client] = self.suspects_held.get(record.client, 0) + 1
        if record.row.group:
            self._count_in_flight(record.row.group, 1)

    def renew_leased(self, record: Record, renewed: Record) -> None:
        """Replace a lease by one with the same holder and token."""
        message, due = record.id, self.shared.due
        del self.leased[message]  # it moves to the end, as snapshots of all releases have it
        self.leased[message] = renewed
        if record.due_us >> TICK_BITS != renewed.due_us >> TICK_BITS:
            due.drop(record.due_us, message)
            due.add(renewed.due_us, message, self)

    def extend_leased(self, record: Record, due_us: int) -> None:
        self.renew_leased(record, replace(record, due_us=due_us))
        holder = self.holders[record.client, record.consumer]
        holder[record.token] = holder.pop(record.token)  # all releases recall in this order

    def take_leased(self, record: Record) -> None:
        del self.leased[record.id]
        self.shared.due.drop(record.due_us, record.id)
        holder = self.holders[key := (record.client, record.consumer)]
        del holder[record.token]
        if not holder:
            del self.holders[key]
            self.streams.pop(key, None)
        self.running.pop(record.id, None)
        if left := self.clients[record.client] - 1:
            self.clients[record.client] = left
        else:
            del self.clients[record.client]
        if record.reason and (held := self.suspects_held.pop(record.client) - 1):
            self.suspects_held[record.client] = held
        if record.row.group:
            self._count_in_flight(record.row.group, -1)

    def _holder(self, client: int, consumer: int) -> dict[int, int]:
        key = (client, consumer)
        leases = self.holders.get(key)
        if leases is None:
            leases = self.holders[key] = {}
        return leases

    # --- dead -----------------------------------------------------------------------------------

    def put_dead(self, record: Record) -> None:
        if self.dead is UNUSED.records:
            self._build_dead()
        self.dead.add(record.id, record)
        self.dead_order.add(record.id)
        self.keys.discard(record.id)
        self.causes.mark_dead(record.id)
        self.usage.add_fixed(text_memory(record.reason))
        self._reset_dead_timer()

    def put_all_dead(self, records: Sequence[Record]) -> None:
        """As `put_dead` for sealed records that have no cause yet."""
        if self.dead is UNUSED.records:
            self._build_dead()
        self.dead.extend([record.id for record in records], records)
        self.dead_order.add_all([(record.id, 0) for record in records])
        self.usage.add_fixed(sum([text_memory(record.reason) for record in records]))
        self._reset_dead_timer()

    def split_off_note(self, record: Record) -> Record:
        """Move the long text of a record that is about to die into a note, and return the rest."""
        if (cause := self.causes.live.get(record.id)) is not None:
            record, cause, note = split(record, cause)
            if note is not None:
                self.causes.set(record.id, cause)
                self.usage.add_record(note)
                self.put_note(note)
        return record

    def put_note(self, note: Record) -> None:
        self._own_notes().add(note.id, note)

    def put_all_notes(self, notes: Sequence[Record]) -> None:
        self._own_notes().extend([note.id for note in notes], notes)

    def note_of(self, record: Record) -> Record | None:
        return self.notes.get(record.id | NOTE_BIT)

    def take_dead(self, record: Record) -> None:
        if (note := self.note_of(record)) is not None:
            self.notes.remove(note.id, note)
            self.usage.drop_record(note)
        self.dead.remove(record.id, record)
        self.dead_order.remove(record.id)
        self.causes.drop(record.id)
        self.usage.add_fixed(-text_memory(record.reason))
        self._reset_dead_timer()

    def clear_dead(self) -> None:
        """Detach the dead letters."""
        self.dead = self.notes = UNUSED.records
        self.dead_order = UNUSED.pairs
        self._reset_dead_timer()

    def set_dead_retention(self, retention_us: int) -> None:
        self.dead_retention_us = retention_us
        self._reset_dead_timer()

    def _reset_dead_timer(self) -> None:
        """Dead letters expire in the order in which they died, so only the first needs a timer."""
        if self.dead_timer is not None:
            self.shared.retention.drop(*self.dead_timer)
            self.dead_timer = None
        if self.dead_retention_us and self.dead:
            first = next(iter(self.dead.values()))
            died_us = first.due_us or first.at_us
            self.dead_timer = (died_us + self.dead_retention_us, first.id)
            self.shared.retention.add(*self.dead_timer, self)

    # --- sealing --------------------------------------------------------------------------------

    def seal(self, builder: FileBuilder, ids: Sequence[int]) -> None:
        """Move the rows of these records, and then fresh ones, into the file until it is full."""
        usage = self.usage
        builder.begin_queue(self.name)
        moved: list[Record] = []
        sealed_rows: list[SealedRow] = []
        container: dict[int, Record] | PagedMap[Record] = self.leased
        for message in ids:
            if builder.full:
                break
            record = container.get(message)  # Neighbours are usually in the same state.
            if record is None:
                other = self.container_of(message)
                if other is None:
                    continue
                container = other
                record = container[message]
            row = record.row
            if type(row) is SealedRow:
                continue
            sealed = builder.seal(row)
            container[message] = replace(record, row=sealed)
            moved.append(record)
            sealed_rows.append(sealed)
            if row.group:
                self.groups.pack(row.group)
        usage.drop_records(moved)
        usage.add_sealed_records(sealed_rows)
        self.fresh.seal(builder, usage)
        self.pack(len(ids))

    def pack(self, sealed: int = 0) -> None:
        """Pack the records that were just `sealed`, and those too few to have filled a page."""
        for container in (self.waiting, self.delayed, self.dead, self.notes, self.causes.dead):
            container.pack(sealed)
        self.keys.by_id.pack()
        self.trim()

    def container_of(self, message: int) -> dict[int, Record] | PagedMap[Record] | None:
        for container in (self.leased, self.waiting, self.delayed, self.dead, self.notes):
            if message in container:
                return container
        return None

    def may_hold(self, ids: Sequence[int]) -> tuple[int, ...]:
        """Batches have no index by id, so every id from their lowest on may be in one."""
        lowest = self.fresh.oldest()[0] if self.fresh.count else UNLIMITED
        if self.aside.fresh_count:
            lowest = 0
        return tuple(one for one in ids if one >= lowest or self.container_of(one) is not None)

    # --- dropping -------------------------------------------------------------------------------

    def forget(self, record: Record) -> None:
        """Remove a record for good, after its `take_*`."""
        self.usage.drop_record(record)
        if self.causes.live:
            self.causes.drop_live(record.id)
        if self.keys.by_id.count:
            self.keys.discard(record.id)

    def drop_oldest_ready(self, count: int, bytes_max: int) -> int:
        """Drop some of the oldest messages that could be leased: at most `count`, stopping once
        `bytes_max` is reached. Return how many, which is 0 only if there is none."""
        if self.aside.files:  # or they could fill the queue for good
            file = min(self.aside.files)
            self.bring_back(file, min(self.aside.files[file]))
        below, offered = self.oldest_offered()
        if self.fresh.count and self.fresh.oldest()[0] < below:
            if (block := self.fresh.take_block(count, bytes_max, below)) is not None:
                self.bytes -= block.total
                self.usage.add_fixed(-block.memory)
                self.usage.drop_sealed(block, block.count, block.total)
                return block.count
            taken = self.fresh.take_oldest(count, bytes_max, below)
            self.bytes -= taken.total
            if taken.index_bytes is None:
                self.usage.add_rows(taken.batches[0].rows, taken.total, -1)
            else:
                self.usage.add_fixed(-taken.index_bytes)
                first = cast(SealedRow, taken.batches[0].rows[0])
                self.usage.drop_sealed(first, taken.number, taken.total)
            return taken.number
        if offered is None:
            return 0
        self.take_waiting(offered)
        self.forget(offered)
        return 1

    def drop_delayed(self) -> bool:
        """Drop the message that was delayed first; False if there is none. Ready messages blocked
        behind their group are never dropped."""
        record = next(iter(self.delayed.values()), None)
        if record is None:
            return False
        self.take_delayed(record)
        self.forget(record)
        return True

    # --- groups ---------------------------------------------------------------------------------

    def set_group_concurrency(self, concurrency: int) -> None:
        """A change visits the groups that have leases, and those that a delay may hold up."""
        if concurrency != self.group_concurrency:
            changes_order = 1 in (concurrency, self.group_concurrency)
            held_up = self.groups.partly_delayed() if changes_order else []
            self.group_concurrency = concurrency
            self.further = self.groups.sum_behind(concurrency - 1)
            for name in dict.fromkeys([*self.in_flight, *held_up]):
                if (group := self.groups.open(name)) is not None:
                    self._on_group_changed(group, name)

    def count_freed_by(self, acks: Iterable[LeaseRow]) -> int:
        """How many more messages would be `available` after these acks. It may count one that a
        delay holds up."""
        acked: Counter[str] = Counter()
        for message, token in acks:
            if (record := self.leased.get(message)) is not None and record.token == token:
                acked[record.row.group] += 1
        freed = 0
        for name, count in acked.items():
            if (group := self.groups.get(name)) is not None:
                freed += min(count, group.ready - group.behind - bool(group.offered))
        return freed

    def set_turn(self, name: str, turn: int) -> None:
        """Let a group's next message rank no earlier than `turn`."""
        if (group := self.groups.open(name)) is not None:
            self._set_turn(group, turn)
            self._on_group_changed(group, name)

    def _set_turn(self, group: Group, turn: int) -> None:
        if group.offered:
            self._unrank(self.waiting[group.offered], group.turn)
            group.offered = 0
        self.groups.set_turn(group, turn)

    def _join_group(self, record: Record, ready: int = 0, ready_bytes: int = 0) -> None:
        if self.groups is UNUSED.groups:
            self.groups = Groups(self.usage)
        group = self.groups.join(record, is_delayed=not ready)
        self._count_ready(group, record.row, ready, ready_bytes)
        self._on_group_changed(group, record.row.group)

    def _leave_group(
        self, record: Record, ready: int = 0, ready_bytes: int = 0, turn: int = 0
    ) -> None:
        group = self.groups.leave(record, is_delayed=not ready)
        self._count_ready(group, record.row, -ready, -ready_bytes)
        if group.offered == record.id:
            self._unrank(record, group.turn)
            group.offered = 0
        if group.members.count:
            if turn:
                self._set_turn(group, turn)
            self._on_group_changed(group, record.row.group)

    def _count_ready(self, group: Group, row: Row, count: int, total: int) -> None:
        group.ready += count
        group.ready_bytes += total
        if group.is_delayed:
            self.behind_delay += count
        if row.group in self.in_flight:
            self.pinned += count
            self.pinned_bytes += total

    def _count_in_flight(self, name: str, change: int) -> None:
        before = self.in_flight.pop(name, 0)
        if after := before + change:
            self.in_flight[name] = after
        if (group := self.groups.open(name)) is not None:
            if not (before and after):
                self.pinned += change * group.ready
                self.pinned_bytes += change * group.ready_bytes
            self._on_group_changed(group, name)

    def _on_group_changed(self, group: Group, name: str) -> None:
        self._offer(group, name)
        if self.usage.sealed and name not in self.in_flight:
            self.groups.pack(name)

    def _offer(self, group: Group, name: str) -> None:
        """Offer the first of the group, if it may be leased, and no other."""
        free = self.group_concurrency - self.in_flight.get(name, 0)
        head, is_delayed = group.head(self.group_concurrency == 1) if free > 0 else (0, False)
        if is_delayed != group.is_delayed:
            group.is_delayed = is_delayed
            self.behind_delay += group.ready if is_delayed else -group.ready
        wanted = 0 if is_delayed else head
        most = free if name in self.in_flight else group.ready
        if (behind := min(most, group.ready) - 1 if wanted else 0) != group.behind:
            places = self.group_concurrency - 1
            self.further += min(behind, places) - min(group.behind, places)
            self.groups.set_behind(group, behind)
        if wanted == group.offered:
            return
        if group.offered:
            self._unrank(self.waiting[group.offered], group.turn)
        if wanted:
            self._rank(self.waiting[wanted], group.turn)
        group.offered = wanted

    # --- inspection -----------------------------------------------------------------------------

    def oldest_ready_us(self) -> int | None:
        """The real time at which the oldest ready message was put, redriven or came due."""
        found = [self.ready_times.first[0]] if self.ready_times.count else []
        if self.aside.put_times:
            found.append(self.aside.put_times.first)
        if self.fresh.count:
            found.append(self.fresh.oldest()[1])
        return min(found) if found else None

    def oldest_offered(self) -> tuple[int, Record | None]:
        """The lowest position in `order` and its record, or the next suspect if that is older. Only
        each priority's first can be it."""
        heads = self.order.heads()
        if self.suspects:
            heads.append((suspect := self.suspects.first & ID_MASK, suspect))
        position, message = min(heads, default=(UNLIMITED, 0))
        return position, self.waiting.get(message)

    def sealed_batches(self) -> Iterator[SealedBatch]:
        for lane in self.fresh.lanes.values():
            yield from lane.sealed
        for _, batch in self.aside.batches():
            yield batch

    def fresh_rows(self) -> Iterator[tuple[int, Row]]:
        """The id and row of each message that has no record. Slow, so only for checks."""
        for message, _, row in self.fresh:
            yield message, row
        for priority, sealed in self.aside.batches():
            for batch in sealed.split(priority, sealed.count, UNLIMITED, UNLIMITED)[0]:
                yield from enumerate(batch.rows, batch.first)

    def records(self) -> Iterator[Record]:
        for container in (self.waiting, self.delayed, self.leased, self.dead, self.notes):
            yield from container.values()


def suspect_key(record: Record) -> int:
    """Its rank, then its id. After its first redelivery, a suspect ranks as if it had been put
    when it was last leased; tokens and ids are on one scale."""
    position = record.token if record.deliveries > 1 and record.token else record.position
    return rank(record.row.priority, position) << 64 | record.id
