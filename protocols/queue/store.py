"""Stores one queue's messages by state: ready, delayed, leased or dead.

Each message is in exactly one container, and moves by a `take_*` followed by a `put_*`. Ready
messages are in `fresh` (batches) or `waiting` (individual records); `order` ranks the waiting ones
that may be leased now. A message group offers only its first message, and only while none of the
group is leased, so groups are delivered in order, one at a time.

`fresh`, `waiting`, `delayed`, `leased` and `dead` are replicated state, including their order.
Everything else is derived.
"""

from __future__ import annotations

from collections import OrderedDict

import msgspec

from ..sorted_keys import SortedKeys
from .deadlines import Deadlines
from .fresh import Fresh
from .messages import Lease, Row
from .records import MESSAGE_BYTES, RECORD_BYTES, Batch, Record, rank, size


class Shared:
    """Deadline indexes and memory accounting shared by the queues of a partition.

    In log time, `due` indexes leases and `dedup` the queues that have `dedup_id`s to expire. In
    real time, `delays` indexes delayed messages and `ttl` waiting ones.
    `bytes` estimates the memory in use.
    """

    def __init__(self) -> None:
        self.due: Deadlines[MessageStore] = Deadlines()
        self.delays: Deadlines[MessageStore] = Deadlines()
        self.ttl: Deadlines[MessageStore] = Deadlines()
        self.dedup: Deadlines[str] = Deadlines()
        self.bytes = 0


class Group(msgspec.Struct, gc=False):
    """A group's waiting and delayed messages. `offered` is the one in `order`, or 0. `ready` and
    `ready_bytes` measure the waiting ones."""

    ids: SortedKeys[int]
    offered: int = 0
    ready: int = 0
    ready_bytes: int = 0


class MessageStore:
    """One queue's messages. `bytes` counts bodies and headers of the ready and delayed ones."""

    def __init__(self, name: str, shared: Shared) -> None:
        self.name = name
        self.shared = shared
        self.bytes = 0
        self.leased: dict[int, Record] = {}
        self.dead: dict[int, Record] = {}
        self.dead_order: SortedKeys[int] = SortedKeys()
        self.holders: dict[tuple[int, int], dict[int, int]] = {}
        """By (client, consumer): lease token to message id."""
        self.in_flight: dict[str, int] = {}
        """The leased message of each group."""
        self.clear()

    def clear(self) -> None:
        """Detach the ready and delayed messages."""
        self.fresh = Fresh()
        self.waiting: dict[int, Record] = {}
        self.order: SortedKeys[int] = SortedKeys()
        self.delayed: OrderedDict[int, Record] = OrderedDict()
        self.groups: dict[str, Group] = {}
        self.pinned = self.pinned_bytes = 0
        """Ready messages behind a leased message of their group. They are never dropped."""

    @property
    def ready(self) -> int:
        return self.fresh.count + len(self.waiting)

    @property
    def blocked(self) -> int:
        """Ready messages that wait behind another message of their group."""
        return len(self.waiting) - len(self.order)

    @property
    def available(self) -> int:
        """Ready messages that may be leased now."""
        return self.fresh.count + len(self.order)

    @property
    def length(self) -> int:
        """What `max_length` bounds."""
        return self.fresh.count + len(self.waiting) + len(self.delayed)

    @property
    def count(self) -> int:
        """All messages."""
        return self.length + len(self.leased) + len(self.dead)

    # --- ready ----------------------------------------------------------------------------------

    def put_fresh(self, batch: Batch, total: int) -> None:
        """Append a batch of one priority, with `total` bytes of bodies and headers."""
        self.fresh.put(batch.rows[0].priority, batch)
        self.bytes += total
        self.shared.bytes += total + len(batch.rows) * MESSAGE_BYTES

    def put_waiting(self, record: Record) -> None:
        self.waiting[record.id] = record
        row = record.row
        self.bytes += size(row)
        if row.ttl_us:
            self.shared.ttl.add(record.expires_us, record.id, self)
        if row.group:
            self._join_group(record)
            self._count_ready(row, 1)
        else:
            self.order.add(record.rank)

    def take_waiting(self, record: Record) -> None:
        del self.waiting[record.id]
        row = record.row
        self.bytes -= size(row)
        if row.ttl_us:
            self.shared.ttl.drop(record.expires_us, record.id)
        if row.group:
            self._count_ready(row, -1)
            self._leave_group(record)
        else:
            self.order.remove(record.rank)

    # --- delayed --------------------------------------------------------------------------------

    def put_delayed(self, record: Record) -> None:
        self.delayed[record.id] = record
        self.bytes += size(record.row)
        self.shared.delays.add(record.due_us, record.id, self)
        if record.row.group:
            self._join_group(record)

    def take_delayed(self, record: Record) -> None:
        del self.delayed[record.id]
        self.bytes -= size(record.row)
        self.shared.delays.drop(record.due_us, record.id)
        if record.row.group:
            self._leave_group(record)

    # --- leased ---------------------------------------------------------------------------------

    def lease_fresh(
        self, lease: Lease, token: int, due_us: int, limit: int, left: int
    ) -> tuple[int, int]:
        """Lease messages from one batch in bulk. Return their count and size."""
        batch, total = self.fresh.take(limit, left)
        first, at_us, count = batch.first, batch.at_us, len(batch.rows)
        client, consumer, begun = lease.client, lease.consumer, lease.begun
        deliveries = int(begun)
        records = [
            Record(first + n, row, at_us, deliveries, token + n, client, consumer, begun, due_us)
            for n, row in enumerate(batch.rows)
        ]
        ids = range(first, first + count)
        self.leased.update(zip(ids, records, strict=True))
        self._holder(client, consumer).update(zip(range(token, token + count), ids, strict=True))
        self.shared.due.add_all(due_us, ids, self)
        self.shared.bytes += count * RECORD_BYTES
        self.bytes -= total
        return count, total

    def put_leased(self, record: Record) -> None:
        self.leased[record.id] = record
        self.shared.due.add(record.due_us, record.id, self)
        self._holder(record.client, record.consumer)[record.token] = record.id
        if record.row.group:
            self.in_flight[record.row.group] = record.id
            self._pin(record.row.group, 1)
            self._offer(record.row.group)

    def take_leased(self, record: Record) -> None:
        del self.leased[record.id]
        self.shared.due.drop(record.due_us, record.id)
        holder = self.holders[record.client, record.consumer]
        del holder[record.token]
        if not holder:
            del self.holders[record.client, record.consumer]
        group = record.row.group
        if group and self.in_flight.get(group) == record.id:
            del self.in_flight[group]
            self._pin(group, -1)
            self._offer(group)

    def _holder(self, client: int, consumer: int) -> dict[int, int]:
        key = (client, consumer)
        leases = self.holders.get(key)
        if leases is None:
            leases = self.holders[key] = {}
        return leases

    # --- dead -----------------------------------------------------------------------------------

    def put_dead(self, record: Record) -> None:
        self.dead[record.id] = record
        self.dead_order.add(record.id)

    def take_dead(self, record: Record) -> None:
        del self.dead[record.id]
        self.dead_order.remove(record.id)

    # --- memory ---------------------------------------------------------------------------------

    def drop_oldest_ready(self) -> bool:
        """Drop the oldest message that could be leased; False if there is none."""
        offered = self.oldest_offered()
        if self.fresh.count and (offered is None or self.fresh.oldest()[0] < offered.id):
            _, total = self.fresh.take_oldest()
            self.bytes -= total
            self.shared.bytes -= total + MESSAGE_BYTES
        elif offered is not None:
            self.take_waiting(offered)
            self.uncharge(offered.row)
        else:
            return False
        return True

    def drop_delayed(self) -> bool:
        """Drop the message that was delayed first; False if there is none. Ready messages blocked
        behind their group are never dropped."""
        record = next(iter(self.delayed.values()), None)
        if record is None:
            return False
        self.take_delayed(record)
        self.uncharge(record.row)
        return True

    def memory(self) -> int:
        """Recompute this store's share of `Shared.bytes`, for checks."""
        containers = (self.waiting, self.delayed, self.leased, self.dead)
        rows = [record.row for container in containers for record in container.values()]
        overhead = self.count * MESSAGE_BYTES + len(rows) * RECORD_BYTES
        return overhead + sum(map(size, rows)) + sum(size(row) for _, _, row in self.fresh)

    def charge(self, row: Row) -> None:
        """Account for the memory of a new record."""
        self.shared.bytes += size(row) + MESSAGE_BYTES + RECORD_BYTES

    def uncharge(self, row: Row) -> None:
        """Account for a deleted record."""
        self.shared.bytes -= size(row) + MESSAGE_BYTES + RECORD_BYTES

    # --- groups ---------------------------------------------------------------------------------

    def _join_group(self, record: Record) -> None:
        name = record.row.group
        group = self.groups.get(name)
        if group is None:
            group = self.groups[name] = Group(SortedKeys())
        group.ids.add(record.id)
        self._offer(name)

    def _leave_group(self, record: Record) -> None:
        name = record.row.group
        group = self.groups[name]
        group.ids.remove(record.id)
        if group.offered == record.id:
            self.order.remove(record.rank)
            group.offered = 0
        if group.ids:
            self._offer(name)
        else:
            del self.groups[name]

    def _count_ready(self, row: Row, sign: int) -> None:
        group, total = self.groups[row.group], sign * size(row)
        group.ready += sign
        group.ready_bytes += total
        if row.group in self.in_flight:
            self.pinned += sign
            self.pinned_bytes += total

    def _pin(self, name: str, sign: int) -> None:
        if (group := self.groups.get(name)) is not None:
            self.pinned += sign * group.ready
            self.pinned_bytes += sign * group.ready_bytes

    def _offer(self, name: str) -> None:
        """Offer the first of the group, if it may be leased, and no other."""
        group = self.groups.get(name)
        if group is None:
            return
        first = group.ids.first
        wanted = first if name not in self.in_flight and first in self.waiting else 0
        if wanted == group.offered:
            return
        if group.offered:
            record = self.waiting[group.offered]
            self.order.remove(rank(record.row.priority, record.id))
        if wanted:
            self.order.add(self.waiting[wanted].rank)
        group.offered = wanted

    # --- inspection -----------------------------------------------------------------------------

    def oldest(self) -> tuple[int, int] | None:
        """(id, real time of its put) of the message with the lowest id that may be leased."""
        found = [self.fresh.oldest()] if self.fresh.count else []
        record = self.oldest_offered()
        if record is not None:
            found.append((record.id, record.at_us))
        return min(found) if found else None

    def oldest_offered(self) -> Record | None:
        """The record in `order` with the lowest id. Only each priority's first can be it."""
        found: Record | None = None
        key = self.order.first if self.order else None
        while key is not None:
            level, message = key >> 64, key & (1 << 64) - 1
            if found is None or message < found.id:
                found = self.waiting[message]
            key = self.order.first_from((level + 1) << 64)
        return found

    def check(self) -> None:
        """Assert the invariants."""
        containers = (self.waiting, self.delayed, self.leased, self.dead)
        fresh = [message for message, _, _ in self.fresh]
        assert len(fresh) == self.fresh.count
        ids = [*fresh, *(message for container in containers for message in container)]
        assert len(dict.fromkeys(ids)) == len(ids), f"{self.name}: a message is in two places"
        assert all(
            message == record.id
            for container in containers
            for message, record in container.items()
        )
        waiting = [
            record for container in (self.waiting, self.delayed) for record in container.values()
        ]
        rows = [row for _, _, row in self.fresh] + [record.row for record in waiting]
        assert self.bytes == sum(map(size, rows))
        in_flight = {h.row.group: h.id for h in self.leased.values() if h.row.group}
        assert in_flight == self.in_flight, f"{self.name}: more than one of a group is under way"
        pinned = [size(h.row) for h in self.waiting.values() if h.row.group in in_flight]
        assert (self.pinned, self.pinned_bytes) == (len(pinned), sum(pinned))
        firsts: dict[str, int] = {}
        for record in waiting:
            if record.row.group:
                first = firsts.get(record.row.group, record.id)
                firsts[record.row.group] = min(first, record.id)
        offered = [h for h in self.waiting.values() if not h.row.group]
        for name, first in firsts.items():
            if name not in in_flight and first in self.waiting:
                offered.append(self.waiting[first])
        assert list(self.order) == sorted(record.rank for record in offered)
        assert list(self.dead_order) == sorted(self.dead)
        leases = {token: i for holder in self.holders.values() for token, i in holder.items()}
        assert leases == {record.token: record.id for record in self.leased.values()}
        assert all(self.holders.values())
