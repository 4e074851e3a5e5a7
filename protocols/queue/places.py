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
from .messages import Row
from .records import HELD_BYTES, MESSAGE_BYTES, Held, rank, size


class Shared:
    """Deadline indexes and memory accounting shared by the queues of a partition.

    `due` indexes leases and delays, `ttl` waiting messages, and `dedup` the queues that have
    `dedup_id`s to expire. `bytes` estimates the memory in use.
    """

    def __init__(self) -> None:
        self.due: Deadlines[Places] = Deadlines()
        self.ttl: Deadlines[Places] = Deadlines()
        self.names: Deadlines[Places] = Deadlines()
        self.bytes = 0


class Group(msgspec.Struct, gc=False):
    """A group's waiting and delayed messages. `offered` is the one in `order`, or 0."""

    ids: SortedKeys[int]
    offered: int = 0


class Places:
    """One queue's messages. `bytes` counts bodies and headers of the ready and delayed ones."""

    def __init__(self, name: str, shared: Shared) -> None:
        self.name = name
        self.shared = shared
        self.bytes = 0
        self.leased: dict[int, Held] = {}
        self.dead: dict[int, Held] = {}
        self.dead_order: SortedKeys[int] = SortedKeys()
        self.holders: dict[tuple[int, int], dict[int, int]] = {}
        """By (client, consumer): lease token to message id."""
        self.flying: dict[str, int] = {}
        """The leased message of each group."""
        self.clear()

    def clear(self) -> None:
        """Detach the ready and delayed messages."""
        self.fresh = Fresh()
        self.waiting: dict[int, Held] = {}
        self.order: SortedKeys[int] = SortedKeys()
        self.delayed: OrderedDict[int, Held] = OrderedDict()
        self.groups: dict[str, Group] = {}

    @property
    def ready(self) -> int:
        return self.fresh.count + len(self.waiting)

    @property
    def held(self) -> int:
        """Ready messages that wait behind another message of their group."""
        return len(self.waiting) - len(self.order)

    @property
    def open(self) -> int:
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

    def put_waiting(self, held: Held) -> None:
        self.waiting[held.id] = held
        row = held.row
        self.bytes += size(row)
        if row.ttl_us:
            self.shared.ttl.add(held.expires_us, held.id, self)
        if row.group:
            self._join_group(held)
        else:
            self.order.add(held.rank)

    def take_waiting(self, held: Held) -> None:
        del self.waiting[held.id]
        row = held.row
        self.bytes -= size(row)
        if row.ttl_us:
            self.shared.ttl.drop(held.expires_us, held.id)
        if row.group:
            self._leave_group(held)
        else:
            self.order.remove(held.rank)

    # --- delayed --------------------------------------------------------------------------------

    def put_delayed(self, held: Held) -> None:
        self.delayed[held.id] = held
        self.bytes += size(held.row)
        self.shared.due.add(held.due_us, held.id, self)
        if held.row.group:
            self._join_group(held)

    def take_delayed(self, held: Held) -> None:
        del self.delayed[held.id]
        self.bytes -= size(held.row)
        self.shared.due.drop(held.due_us, held.id)
        if held.row.group:
            self._leave_group(held)

    # --- leased ---------------------------------------------------------------------------------

    def put_leased(self, held: Held) -> None:
        self.leased[held.id] = held
        self.shared.due.add(held.due_us, held.id, self)
        self.holder(held.client, held.consumer)[held.token] = held.id
        if held.row.group:
            self.flying[held.row.group] = held.id
            self._offer(held.row.group)

    def take_leased(self, held: Held) -> None:
        del self.leased[held.id]
        self.shared.due.drop(held.due_us, held.id)
        holder = self.holders[held.client, held.consumer]
        del holder[held.token]
        if not holder:
            del self.holders[held.client, held.consumer]
        group = held.row.group
        if group and self.flying.get(group) == held.id:
            del self.flying[group]
            self._offer(group)

    def holder(self, client: int, consumer: int) -> dict[int, int]:
        key = (client, consumer)
        leases = self.holders.get(key)
        if leases is None:
            leases = self.holders[key] = {}
        return leases

    # --- dead -----------------------------------------------------------------------------------

    def put_dead(self, held: Held) -> None:
        self.dead[held.id] = held
        self.dead_order.add(held.id)

    def take_dead(self, held: Held) -> None:
        del self.dead[held.id]
        self.dead_order.remove(held.id)

    # --- memory ---------------------------------------------------------------------------------

    def charge(self, row: Row) -> None:
        """Account for the memory of a new record."""
        self.shared.bytes += size(row) + MESSAGE_BYTES + HELD_BYTES

    def forget(self, row: Row) -> None:
        """Account for a deleted record."""
        self.shared.bytes -= size(row) + MESSAGE_BYTES + HELD_BYTES

    # --- groups ---------------------------------------------------------------------------------

    def _join_group(self, held: Held) -> None:
        name = held.row.group
        group = self.groups.get(name)
        if group is None:
            group = self.groups[name] = Group(SortedKeys())
        group.ids.add(held.id)
        self._offer(name)

    def _leave_group(self, held: Held) -> None:
        name = held.row.group
        group = self.groups[name]
        group.ids.remove(held.id)
        if group.offered == held.id:
            self.order.remove(held.rank)
            group.offered = 0
        if group.ids:
            self._offer(name)
        else:
            del self.groups[name]

    def _offer(self, name: str) -> None:
        """Offer the first of the group, if it may be leased, and no other."""
        group = self.groups.get(name)
        if group is None:
            return
        first = group.ids.first
        wanted = first if name not in self.flying and first in self.waiting else 0
        if wanted == group.offered:
            return
        if group.offered:
            held = self.waiting[group.offered]
            self.order.remove(rank(held.row.priority, held.id))
        if wanted:
            self.order.add(self.waiting[wanted].rank)
        group.offered = wanted

    # --- inspection -----------------------------------------------------------------------------

    def oldest(self) -> tuple[int, int] | None:
        """(id, log time of its put) of the message with the lowest id that may be leased."""
        found = [self.fresh.oldest()] if self.fresh.count else []
        held = self.oldest_offered()
        if held is not None:
            found.append((held.id, held.at_us))
        return min(found) if found else None

    def oldest_offered(self) -> Held | None:
        """The record in `order` with the lowest id. Only each priority's first can be it."""
        found: Held | None = None
        key = self.order.first if self.order else None
        while key is not None:
            level, message = key >> 64, key & (1 << 64) - 1
            if found is None or message < found.id:
                found = self.waiting[message]
            key = self.order.first_from((level + 1) << 64)
        return found

    def check(self) -> None:
        """Assert the invariants."""
        places = (self.waiting, self.delayed, self.leased, self.dead)
        fresh = [message for message, _, _ in self.fresh]
        assert len(fresh) == self.fresh.count
        ids = [*fresh, *(message for place in places for message in place)]
        assert len(dict.fromkeys(ids)) == len(ids), f"{self.name}: a message is in two places"
        assert all(message == held.id for place in places for message, held in place.items())
        waiting = [held for place in (self.waiting, self.delayed) for held in place.values()]
        rows = [row for _, _, row in self.fresh] + [held.row for held in waiting]
        assert self.bytes == sum(map(size, rows))
        flying = {h.row.group: h.id for h in self.leased.values() if h.row.group}
        assert flying == self.flying, f"{self.name}: more than one of a group is under way"
        firsts: dict[str, int] = {}
        for held in waiting:
            if held.row.group:
                first = firsts.get(held.row.group, held.id)
                firsts[held.row.group] = min(first, held.id)
        offered = [h for h in self.waiting.values() if not h.row.group]
        for name, first in firsts.items():
            if name not in flying and first in self.waiting:
                offered.append(self.waiting[first])
        assert list(self.order) == sorted(held.rank for held in offered)
        assert list(self.dead_order) == sorted(self.dead)
        leases = {token: i for holder in self.holders.values() for token, i in holder.items()}
        assert leases == {held.token: held.id for held in self.leased.values()}
        assert all(self.holders.values())
