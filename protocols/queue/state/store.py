"""Stores one queue's messages by state: ready, delayed, leased or dead.

Each message is in exactly one container, and moves by a `take_*` followed by a `put_*`. Ready
messages are in `fresh` (batches) or `waiting` (individual records), and `turns.py` ranks the
records. Ready messages whose bodies cannot be read wait in `aside`. Those that will never run may
wait in `cancelled`.

`fresh`, `waiting`, `aside`, `delayed`, `leased`, `marked`, `dead`, `notes`, `causes`, `cancelled`
and the keys are replicated state, in their order, and so are the turns. The rest is derived.
So is which records are packed: replicas may differ in that, and no outcome depends on it.

Most queues never need most containers, which take 8 KiB even when empty. So a store shares the
`UNUSED` ones until it first adds to one, and again after `trim`. Readers need no test for that.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from types import MappingProxyType
from typing import Any, cast

from msgspec.structs import replace

from ...common.sorted_keys import SortedKeys
from ...replica.idempotency import KeyedResults
from ..messages import Lease, Row
from . import turns
from .aside import Aside
from .causes import Causes
from .deadlines import TICK_BITS, Deadlines
from .files import FileBuilder
from .fresh import UNLIMITED, Fresh, Taken
from .group_delays import GroupDelays
from .group_paces import GroupPaces
from .groups import Groups
from .job_batches import JobBatches, Outcome
from .names import Names
from .notes import NOTE_BIT, split
from .order import Order
from .packed.pages import PagedMap
from .packed.pairs import SortedPairs
from .packed.records import DEAD, DELAYED, NOTES, WAITING
from .records import (
    MESSAGE_BYTES,
    RECORD_BYTES,
    TICK_BYTES,
    Batch,
    Record,
    SealedRow,
    size,
    text_memory,
)
from .schedule import Schedule
from .sealed import SealedBatch
from .stored_records import stored_row
from .usage import Totals, Usage

SUSPECTS_MAX = 10_000
"""Suspects that may wait behind other messages. An excess goes first, so that it can shrink while
the backlog stays on disk."""

NO_CLAIM = (0, 0)

_EMPTY: Mapping[int, Any] = MappingProxyType({})


class Shared(Totals):
    """The deadline indexes and totals that the queues of a partition share.

    In log time, `due` indexes leases, `dedup` the queues that have `dedup_id`s to expire, and
    `paces` those with a `group_rate`. In real time, `delays` and `ttl` index the queues' schedules,
    and `retention` the first dead letter of each queue that has a retention.
    """

    def __init__(self) -> None:
        super().__init__()
        self.due: Deadlines[MessageStore] = Deadlines()
        self.delays: Deadlines[Schedule] = Deadlines()
        self.ttl: Deadlines[Schedule] = Deadlines()
        self.retention: Deadlines[MessageStore] = Deadlines()
        self.dedup: Deadlines[str] = Deadlines()
        self.paces: Deadlines[GroupPaces] = Deadlines()
        self.paces_made = 0
        self.newly_marked: dict[str, list[int]] = {}
        """By queue: the messages that were marked since the plugin last looked."""
        self.with_ending_batches: dict[str, None] = {}
        """The queues in which the present operation may have finished a batch."""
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
        self.names = Names(usage)
        self.batches = JobBatches("", {}, usage)
        self.group_delays = GroupDelays("", Deadlines(), usage)
        self.marked: dict[int, bool] = {}
        self.paces = GroupPaces("", 0, Deadlines(), usage)


UNUSED = Unused()


class MessageStore:
    """One queue's messages. `bytes` counts bodies and headers of the ready and delayed ones."""

    __slots__ = (
        "aside", "batches", "behind_delay", "bytes", "cancelled", "cancelled_claim", "causes",
        "clients", "dead", "dead_names", "dead_order", "dead_retention_us", "dead_timer", "delayed",
        "delays", "fresh", "further", "group_concurrency", "group_delays", "group_order", "groups",
        "heads", "holders", "in_flight", "is_ordered", "keeps_cancelled", "leased", "marked",
        "name", "names", "notes", "order", "paces", "pinned", "pinned_bytes", "ready_times",
        "retrying", "returned", "running", "shared", "streams", "suspects", "suspects_held",
        "throttled_heads", "ttls", "turns", "usage", "waiting",
    )  # fmt: skip

    def __init__(self, name: str, shared: Shared) -> None:
        self.name = name
        self.shared = shared
        self.usage = Usage(shared)
        self.batches = UNUSED.batches
        self.causes = UNUSED.causes
        self.names = self.dead_names = UNUSED.names
        self.group_concurrency = 1
        self.group_order = self.is_ordered = True
        """The setting, and whether a delayed member then holds up its group."""
        self.paces = UNUSED.paces
        self.bytes = 0
        self.leased: dict[int, Record] = {}
        self.marked = UNUSED.marked
        """The leased messages that never start again. True if cancelled, and False if replaced."""
        self.keeps_cancelled = False
        self.dead = self.notes = self.cancelled = UNUSED.records
        self.cancelled_claim = NO_CLAIM
        """The client that reads `cancelled`, and until which log time no other may."""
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
        self.group_delays = UNUSED.group_delays
        """`delays` has only those of the messages without a group."""
        self.ready_times = UNUSED.pairs
        """When each waiting record was put or came due. `order` need not start with the oldest."""
        self.order = self.heads = self.throttled_heads = UNUSED.order
        self.turns: Mapping[int, int] = _EMPTY
        """By level of priority: the turn of the messages without a group."""
        self.suspects = UNUSED.suspects
        self.retrying = 0
        """Waiting and delayed messages that have failed before."""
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
        ranked = self.order.count + self.heads.count
        return self.fresh.count + (ranked and ranked + self.further)

    @property
    def ranked(self) -> int:
        """The records that may be leased next, besides suspects."""
        return self.order.count + self.heads.count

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
        return self.length + len(self.leased) + self.dead.count + self.cancelled.count

    # --- containers -----------------------------------------------------------------------------

    def _build_waiting(self) -> None:
        self.waiting = PagedMap(WAITING, self.usage)
        self.ttls = Schedule(self.name, self.shared.ttl)
        self.ready_times = SortedPairs("QB")
        self.order, self.heads, self.throttled_heads = Order(), Order(), Order()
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

    def own_batches(self) -> JobBatches:
        if self.batches is UNUSED.batches:
            self.batches = JobBatches(self.name, self.shared.with_ending_batches, self.usage)
        return self.batches

    def own_names(self) -> Names:
        """`names`, for adding to them."""
        if self.names is UNUSED.names:
            self.names = Names(self.usage)
        return self.names

    def own_dead_names(self) -> Names:
        if self.dead_names is UNUSED.names:
            self.dead_names = Names(self.usage)
        return self.dead_names

    def own_groups(self) -> Groups:
        if self.groups is UNUSED.groups:
            self.groups = Groups(self.usage)
        return self.groups

    def own_paces(self) -> GroupPaces:
        if self.paces is UNUSED.paces:
            shared = self.shared
            shared.paces_made += 1
            self.paces = GroupPaces(self.name, shared.paces_made, shared.paces, self.usage)
        return self.paces

    def _own_group_delays(self) -> GroupDelays:
        if self.group_delays is UNUSED.group_delays:
            self.group_delays = GroupDelays(self.name, self.shared.delays, self.usage)
        return self.group_delays

    def trim(self) -> None:
        """Give up the memory of the containers that are empty."""
        if not self.waiting.count:
            self.waiting, self.ready_times = UNUSED.records, UNUSED.pairs
            self.ttls, self.order, self.suspects = UNUSED.schedule, UNUSED.order, UNUSED.suspects
            self.heads = self.throttled_heads = UNUSED.order
        if not self.delayed.count:
            self.delayed, self.delays = UNUSED.records, UNUSED.schedule
            self.group_delays = UNUSED.group_delays
        if not self.waiting.count and not self.delayed.count:
            self.groups = UNUSED.groups
        if not self.dead.count:
            self.clear_dead()
        if not self.aside.count:
            self.aside = UNUSED.aside
        if not self.names:
            self.names = UNUSED.names
        if not self.marked:
            self.marked = UNUSED.marked
        if not self.causes.live and not self.causes.dead.count:
            self.causes = UNUSED.causes
        for table in (
            self.usage.unsealed, self.fresh.lanes, self.leased, self.holders, self.clients,
            self.streams, self.running, self.in_flight, self.suspects_held,
        ):  # fmt: skip
            if not table:
                table.clear()  # an emptied dict keeps its table

    def add(self, record: Record) -> None:
        """Count a new record, before its `put_*`."""
        self.usage.add_record(record)
        if record.row.group:
            self.own_names().add_group(record)

    def key_of(self, message: int) -> str:
        return self.names.keys.get(message) or self.dead_names.keys.get(message) or ""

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

    def find_unleased(self, message: int) -> Record | None:
        """Return a ready or delayed message as a record, even if it is still in its batch."""
        return (
            None if message in self.leased else self.unleased(message) or self.find_fresh(message)
        )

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
        self.retrying += record.has_failed
        self.returned += record.was_leased
        row = record.row
        self.bytes += (total := size(row))
        if row.ttl_us:
            self.ttls.add(record.expires_us, record.id)
        if row.group:
            turns.join_group(self, record, 1, total)
        else:
            turns.add_rank(self, record)

    def put_all_waiting(self, records: Sequence[Record], total: int) -> None:
        """As `put_waiting` for sealed records of `total` bytes, without groups or suspects."""
        if self.waiting is UNUSED.records:
            self._build_waiting()
        self.waiting.extend([record.id for record in records], records)
        self.ready_times.add_all([(record.due_us or record.at_us, 0) for record in records])
        self.retrying += sum([record.has_failed for record in records])
        self.returned += sum([record.was_leased for record in records])
        self.bytes += total
        self.ttls.add_all([(one.expires_us, one.id) for one in records if one.row.ttl_us])
        self.order.add_all(records)

    def take_waiting(self, record: Record, turn: int = 0) -> None:
        """With a `turn`, the rest of its group waits for that."""
        self.waiting.remove(record.id, record)
        self.ready_times.remove(record.due_us or record.at_us)
        self.retrying -= record.has_failed
        self.returned -= record.was_leased
        row = record.row
        self.bytes -= (total := size(row))
        if row.ttl_us:
            self.ttls.drop(record.expires_us, record.id)
        if row.group:
            turns.leave_group(self, record, 1, total, turn)
        else:
            turns.remove_rank(self, record)

    def lease_waiting(self, record: Record, leased: Record, turn: int) -> None:
        """In this order, the next of its group is not unpacked and offered in between."""
        self.put_leased(leased)
        self.take_waiting(record, turn)

    # --- unreadable -----------------------------------------------------------------------------

    def set_aside(self, record: Record) -> None:
        """Stop offering a ranked record."""
        turns.remove_rank(self, record, turns.turn_of(self, record))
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
            turns.add_rank(self, record, turns.turn_of(self, record))

    # --- delayed --------------------------------------------------------------------------------

    def put_delayed(self, record: Record) -> None:
        if self.delayed is UNUSED.records:
            self._build_delayed()
        self.delayed.add(record.id, record)
        self.retrying += record.has_failed
        self.returned += record.was_leased
        self.bytes += size(record.row)
        if not record.row.group:
            self.delays.add(record.due_us, record.id)
            return
        self._own_group_delays().add(record)
        if not record.is_apart:
            turns.join_group(self, record)

    def put_all_delayed(self, records: Sequence[Record], total: int) -> None:
        """As `put_delayed` for records of `total` bytes, without groups. Either all of them are
        sealed, or none is."""
        if self.delayed is UNUSED.records:
            self._build_delayed()
        self.delayed.extend([record.id for record in records], records)
        self.retrying += sum([record.has_failed for record in records])
        self.returned += sum([record.was_leased for record in records])
        self.bytes += total
        self.delays.add_all([(record.due_us, record.id) for record in records])

    def take_delayed(self, record: Record) -> None:
        self.delayed.remove(record.id, record)
        self.retrying -= record.has_failed
        self.returned -= record.was_leased
        self.bytes -= size(record.row)
        if not record.row.group:
            self.delays.drop(record.due_us, record.id)
            return
        self.group_delays.drop(record)
        if not record.is_apart:
            turns.leave_group(self, record)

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
        if record.suspicion:
            self.suspects_held[record.client] = self.suspects_held.get(record.client, 0) + 1
        if record.row.group:
            turns.count_in_flight(self, record.row.group, 1)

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
        if self.marked:
            self.marked.pop(record.id, None)
        if left := self.clients[record.client] - 1:
            self.clients[record.client] = left
        else:
            del self.clients[record.client]
        if record.suspicion and (held := self.suspects_held.pop(record.client) - 1):
            self.suspects_held[record.client] = held
        if record.row.group:
            turns.count_in_flight(self, record.row.group, -1)

    def mark(self, message: int, *, is_cancelled: bool) -> None:
        """Have a leased message deleted when its lease ends."""
        if self.marked is UNUSED.marked:
            self.marked = {}
        self.marked[message] = is_cancelled
        self.shared.newly_marked.setdefault(self.name, []).append(message)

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
        if (key := self.names.remove(record)) or record.row.group:
            self.own_dead_names().add(record, key)
        self.causes.mark_dead(record.id)
        self.batches.on_ended((record.id,), "dead")
        self.usage.add_fixed(text_memory(record.reason))
        self._reset_dead_timer()

    def put_all_dead(self, records: Sequence[Record]) -> None:
        """As `put_dead` for sealed records that have no cause yet."""
        if self.dead is UNUSED.records:
            self._build_dead()
        self.dead.extend([record.id for record in records], records)
        self.dead_order.add_all([(record.id, 0) for record in records])
        for record in records:
            if record.row.group:
                self.own_dead_names().add_group(record)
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
        if (key := self.dead_names.remove(record)) or record.row.group:
            self.own_names().add(record, key)
        self.causes.drop(record.id)
        self.batches.on_ended((record.id,), "dead", -1)
        self.usage.add_fixed(-text_memory(record.reason))
        self._reset_dead_timer()

    def clear_dead(self) -> None:
        """Detach the dead letters."""
        self.dead = self.notes = UNUSED.records
        self.dead_order, self.dead_names = UNUSED.pairs, UNUSED.names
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

    # --- cancelled ------------------------------------------------------------------------------

    def put_cancelled(self, record: Record) -> None:
        if self.cancelled is UNUSED.records:
            self.cancelled = PagedMap(NOTES, self.usage)
        self.cancelled.add(record.id, record)
        self.batches.on_ended((record.id,), "cancelled")

    def clear_cancelled(self) -> None:
        """Detach the cancelled messages."""
        self.cancelled, self.cancelled_claim = UNUSED.records, NO_CLAIM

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
            sealed = builder.seal(stored_row(record))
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
        for container in self.packable:
            container.pack(sealed)
        self.causes.dead.pack(sealed)
        self.names.keys.pack()
        self.dead_names.keys.pack()
        self.trim()

    @property
    def packable(self) -> tuple[PagedMap[Record], ...]:
        """The containers of all records but the leased ones."""
        return self.waiting, self.delayed, self.dead, self.notes, self.cancelled

    def container_of(self, message: int) -> dict[int, Record] | PagedMap[Record] | None:
        if message in self.leased:
            return self.leased
        for container in self.packable:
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

    def forget(self, record: Record, outcome: Outcome = "cancelled") -> None:
        """Remove a record for good, after its `take_*`. Its batch counts the `outcome`."""
        self.forget_all((record,), outcome)

    def forget_all(self, records: Sequence[Record], outcome: Outcome) -> None:
        self.usage.drop_records(records)
        if self.batches.unfinished:
            self.batches.on_ended([record.id for record in records], outcome)
        if self.causes.live:
            for record in records:
                self.causes.drop_live(record.id)
        if self.names is not UNUSED.names:
            for record in records:
                self.names.remove(record)

    def drop_oldest_ready(self, count: int, bytes_max: int) -> int:
        """Drop some of the oldest messages that could be leased: at most `count`, stopping once
        `bytes_max` is reached. Return how many, which is 0 only if there is none."""
        if self.aside.files:  # or they could fill the queue for good
            file = min(self.aside.files)
            self.bring_back(file, min(self.aside.files[file]))
        below, offered = self.oldest_offered()
        if self.fresh.count and self.fresh.oldest()[0] < below:
            needs_ids = self.names.keys.count or self.batches.unfinished
            if not needs_ids and (block := self.fresh.take_block(count, bytes_max, below)):
                self.bytes -= block.total
                self.usage.add_fixed(-block.memory)
                self.usage.drop_sealed(block, block.count, block.total)
                return block.count
            taken = self.fresh.take_oldest(count, bytes_max, below)
            self.bytes -= taken.total
            for batch in taken.batches if needs_ids else ():
                ids = range(batch.first, batch.first + len(batch.rows))
                self.batches.on_ended(ids, "cancelled")
                for message in ids:
                    self.names.remove_key(message)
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
        heads = self.order.heads() + self.heads.heads() + self.throttled_heads.heads()
        if self.suspects:
            heads.append((suspect := self.suspects.first & turns.ID_MASK, suspect))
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
        yield from self.leased.values()
        for container in self.packable:
            yield from container.values()
