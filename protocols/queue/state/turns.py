"""Decides which of a store's ready records may be leased, and whose turn it is.

A group offers only its first message, and only while fewer than `group_concurrency` of its messages
are leased. That message is in `heads`. It ranks behind the group's last lease, so groups take
turns without any list of them. While its `group_rate` throttles a group, that message is in
`throttled_heads`, where only `drop_oldest` takes it.

The messages without a group are in `order` and `fresh`. Those of one priority take their turns as
one group. A suspect (see `settling.py`) is in `suspects`, and goes once nothing ranks before it.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from typing import Protocol

from ...common.sorted_keys import SortedKeys
from ..messages import LeaseRow, Row
from . import group_paces
from .aside import Aside
from .groups import Group, Groups
from .order import Order
from .packed.pages import PagedMap
from .records import Record, rank
from .usage import Usage

ID_MASK = (1 << 64) - 1

FRONT, NO_RANK = -1, 1 << 80
"""A rank ahead of every other, and one behind every other."""

UNGROUPED, HEAD, SUSPECTED = range(3)


class Store(Protocol):
    """The part of a `MessageStore` that turns depend on. That class describes the fields."""

    waiting: PagedMap[Record]
    leased: dict[int, Record]
    aside: Aside
    order: Order
    heads: Order
    throttled_heads: Order
    paces: group_paces.GroupPaces
    suspects: SortedKeys[int]
    groups: Groups
    in_flight: dict[str, int]
    usage: Usage
    group_concurrency: int
    group_order: bool
    is_ordered: bool
    further: int
    behind_delay: int
    pinned: int
    pinned_bytes: int

    @property
    def excess_suspects(self) -> int: ...
    def own_groups(self) -> Groups: ...


def choose(turns: Mapping[int, int], ungrouped: int, head: int, suspect: int) -> int:
    """Return which goes next, given the first rank of each kind. One of them must have one."""
    if suspect < ungrouped and suspect < head:
        return SUSPECTED
    level = ungrouped >> 64
    return UNGROUPED if max(ungrouped, level << 64 | turns.get(level, 0)) < head else HEAD


def suspect_key(record: Record) -> int:
    """Its rank, then its id. After its first redelivery, a suspect ranks as if it had been put
    when it was last leased; tokens and ids are on one scale."""
    position = record.token if record.deliveries > 1 and record.token else record.position
    return rank(record.row.priority, position) << 64 | record.id


def suspects_in_order(store: Store) -> Iterator[tuple[int, int]]:
    """Yield the rank and the id of each."""
    excess = store.excess_suspects
    for number, key in enumerate(store.suspects):
        yield FRONT if number < excess else key >> 64, key & ID_MASK


def add_rank(store: Store, record: Record, turn: int = 0) -> None:
    if record.row.group in store.paces.throttled:
        store.throttled_heads.add(record, turn)
    elif record.suspicion:
        store.suspects.add(suspect_key(record))
    else:
        (store.heads if record.row.group else store.order).add(record, turn)


def remove_rank(store: Store, record: Record, turn: int = 0) -> None:
    if store.aside.files and store.aside.discard_record(record):
        return
    if record.row.group in store.paces.throttled:
        store.throttled_heads.remove(record, turn)
    elif record.suspicion:
        store.suspects.remove(suspect_key(record))
    else:
        (store.heads if record.row.group else store.order).remove(record, turn)


def turn_of(store: Store, record: Record) -> int:
    return store.groups[record.row.group].turn if record.row.group else 0


def set_group_rules(store: Store, concurrency: int, group_order: bool) -> None:
    """A change visits the groups that have leases, and those that a delay may hold up."""
    is_ordered = group_order and concurrency == 1
    store.group_order = group_order
    if (concurrency, is_ordered) != (store.group_concurrency, store.is_ordered):
        held_up = store.groups.partly_delayed() if is_ordered != store.is_ordered else []
        store.group_concurrency, store.is_ordered = concurrency, is_ordered
        store.further = store.groups.sum_behind(concurrency - 1)
        for name in dict.fromkeys([*store.in_flight, *held_up]):
            if (group := store.groups.open(name)) is not None:
                _on_changed(store, group, name)


def count_freed_by(store: Store, acks: Iterable[LeaseRow]) -> int:
    """How many more messages would be `available` after these acks. It may count one that a delay
    holds up."""
    acked: Counter[str] = Counter()
    for message, token in acks:
        if (record := store.leased.get(message)) is not None and record.token == token:
            acked[record.row.group] += 1
    freed = 0
    for name, count in acked.items():
        if (group := store.groups.get(name)) is not None and name not in store.paces.throttled:
            freed += min(count, group.ready - group.behind - bool(group.offered))
    return freed


def set_turn(store: Store, name: str, turn: int) -> None:
    """Let a group's next message rank no earlier than `turn`."""
    if (group := store.groups.open(name)) is not None:
        _set_turn(store, group, turn)
        _on_changed(store, group, name)


def _set_turn(store: Store, group: Group, turn: int) -> None:
    if group.offered:
        remove_rank(store, store.waiting[group.offered], group.turn)
        group.offered = 0
    store.groups.set_turn(group, turn)


def set_pace(store: Store, name: str, paced: group_paces.Paced, is_throttled: bool) -> None:
    is_changed = is_throttled != (name in store.paces.throttled)
    group = store.groups.open(name) if is_changed else None
    if group is not None:
        _set_turn(store, group, group.turn)
    store.paces.set(name, paced, is_throttled)
    if group is not None:
        _on_changed(store, group, name)


def resume_groups(store: Store, time_us: int) -> None:
    """Let the next throttled groups go on, if their time has come."""
    paces = store.paces
    for _ in range(group_paces.STEP):
        if not (name := paces.first_to_resume(time_us)):
            break
        set_pace(store, name, paces.groups[name], is_throttled=False)
    paces.forget(time_us)


def join_group(store: Store, record: Record, ready: int = 0, ready_bytes: int = 0) -> None:
    group = store.own_groups().join(record, is_delayed=not ready)
    _count_ready(store, group, record.row, ready, ready_bytes)
    _on_changed(store, group, record.row.group)


def leave_group(
    store: Store, record: Record, ready: int = 0, ready_bytes: int = 0, turn: int = 0
) -> None:
    group = store.groups.leave(record, is_delayed=not ready)
    _count_ready(store, group, record.row, -ready, -ready_bytes)
    if group.offered == record.id:
        remove_rank(store, record, group.turn)
        group.offered = 0
    if group.members.count:
        if turn:
            _set_turn(store, group, turn)
        _on_changed(store, group, record.row.group)


def _count_ready(store: Store, group: Group, row: Row, count: int, total: int) -> None:
    group.ready += count
    group.ready_bytes += total
    if group.is_delayed:
        store.behind_delay += count
    if row.group in store.in_flight:
        store.pinned += count
        store.pinned_bytes += total


def count_in_flight(store: Store, name: str, change: int) -> None:
    before = store.in_flight.pop(name, 0)
    if after := before + change:
        store.in_flight[name] = after
    if (group := store.groups.open(name)) is not None:
        if not (before and after):
            store.pinned += change * group.ready
            store.pinned_bytes += change * group.ready_bytes
        _on_changed(store, group, name)


def _on_changed(store: Store, group: Group, name: str) -> None:
    _offer(store, group, name)
    if store.usage.sealed and name not in store.in_flight:
        store.groups.pack(name)


def _offer(store: Store, group: Group, name: str) -> None:
    """Offer the first of the group, if it may be leased, and no other."""
    free = store.group_concurrency - store.in_flight.get(name, 0)
    head, is_delayed = group.head(store.is_ordered) if free > 0 else (0, False)
    if is_delayed != group.is_delayed:
        group.is_delayed = is_delayed
        store.behind_delay += group.ready if is_delayed else -group.ready
    wanted = 0 if is_delayed else head
    most = free if name in store.in_flight else group.ready
    may_start = wanted and name not in store.paces.throttled
    if (behind := min(most, group.ready) - 1 if may_start else 0) != group.behind:
        places = store.group_concurrency - 1
        store.further += min(behind, places) - min(group.behind, places)
        store.groups.set_behind(group, behind)
    if wanted == group.offered:
        return
    if group.offered:
        remove_rank(store, store.waiting[group.offered], group.turn)
    if wanted:
        add_rank(store, store.waiting[wanted], group.turn)
    group.offered = wanted
