"""Recomputes the derived state of a partition's queues and compares it, for `check`."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection
from itertools import chain
from operator import attrgetter

from .deadlines import TICK_BITS, Deadlines
from .files import Files
from .notes import NOTE_BIT
from .queue import Queue
from .records import Record, SealedRow, rank, size, text_memory
from .schedule import Schedule
from .store import UNUSED, MessageStore, Shared
from .turns import suspect_key, turn_of
from .usage import Totals, Usage


def check_store(store: MessageStore) -> None:
    ready, later, dead = (dict(one.capture()) for one in (store.waiting, store.delayed, store.dead))
    containers = (ready, later, store.leased, dead, dict(store.cancelled.capture()))
    fresh = [message for message, _ in store.fresh_rows()]
    assert len(fresh) == store.fresh.count + store.aside.fresh_count
    ids = [*fresh, *(message for container in containers for message in container)]
    assert len(dict.fromkeys(ids)) == len(ids), f"{store.name}: a message is in two places"
    assert all(
        message == record.id for container in containers for message, record in container.items()
    )
    waiting = [record for container in (ready, later) for record in container.values()]
    rows = [row for _, row in store.fresh_rows()] + [record.row for record in waiting]
    assert store.bytes == sum(map(size, rows))
    offered = [h for h in ready.values() if not h.row.group] + _check_groups(store, ready, later)
    aside = {message for block in store.aside.blocks() for message in block.ids}
    assert aside <= {record.id for record in offered}
    for file, blocks in store.aside.files.items():
        assert blocks and blocks.keys() <= set(store.shared.unreadable[file])
    offered = [record for record in offered if record.id not in aside]
    throttled = [record for record in offered if record.row.group in store.paces.throttled]
    offered = [record for record in offered if record.row.group not in store.paces.throttled]
    store.paces.check()
    for order, ranked in (
        (store.order, [h for h in offered if not (h.suspicion or h.row.group)]),
        (store.heads, [h for h in offered if not h.suspicion and h.row.group]),
        (store.throttled_heads, throttled),
    ):
        ranks = [(max(h.rank, rank(h.row.priority, turn_of(store, h))), h.id) for h in ranked]
        assert [(level << 64 | place, one) for level, place, one in order] == sorted(ranks)
    assert store.names.keys.keys() <= {*fresh, *ready, *later, *store.leased}
    assert store.dead_names.keys.keys() <= dead.keys()
    store.batches.check([*fresh, *ready, *later, *store.leased])
    assert store.marked.keys() <= store.leased.keys()
    store.group_delays.check(record for record in later.values() if record.row.group)
    assert list(store.suspects) == sorted(suspect_key(h) for h in offered if h.suspicion)
    assert store.suspects_held == Counter(h.client for h in store.leased.values() if h.suspicion)
    assert store.retrying == sum(record.has_failed for record in waiting)
    assert store.returned == sum(record.was_leased for record in waiting)
    assert [message for message, _ in store.dead_order] == sorted(dead)
    leases = {token: i for holder in store.holders.values() for token, i in holder.items()}
    assert leases == {record.token: record.id for record in store.leased.values()}
    assert all(store.holders.values())
    assert store.clients == Counter(record.client for record in store.leased.values())
    assert store.streams.keys() <= store.holders.keys()
    assert store.running.keys() <= store.leased.keys()
    assert all(store.leased[message].begun for message in store.running)
    ready_times = [time_us for time_us, _ in store.ready_times]
    assert ready_times == sorted(r.due_us or r.at_us for r in ready.values())
    assert list(store.aside.put_times) == sorted(one.at_us for _, one in store.aside.batches())
    assert store.aside.count == store.aside.fresh_count + len(aside)
    causes = store.causes
    assert causes.live.keys() <= {*ready, *later, *store.leased}
    assert causes.dead.keys() <= dead.keys()
    assert all(note ^ NOTE_BIT in causes.dead for note in store.notes)
    assert dict(causes.labels) == Counter(cause.label for cause in causes.dead.values())


def _check_groups(
    store: MessageStore, ready: dict[int, Record], later: dict[int, Record]
) -> list[Record]:
    """Return the messages that the groups should offer."""
    in_flight = Counter(h.row.group for h in store.leased.values() if h.row.group)
    assert in_flight == store.in_flight
    pinned = [size(h.row) for h in ready.values() if h.row.group in in_flight]
    assert (store.pinned, store.pinned_bytes) == (len(pinned), sum(pinned))
    members: dict[str, list[Record]] = {}
    for record in chain(ready.values(), (h for h in later.values() if not h.is_apart)):
        if record.row.group:
            members.setdefault(record.row.group, []).append(record)
    assert sorted(store.groups) == sorted(members)
    offered, behind_delay, further = [], 0, 0
    for name, records in members.items():
        due = [record for record in records if record.id in ready]
        free = store.group_concurrency - in_flight[name]
        if due and free > 0:
            eligible = records if store.is_ordered else due
            first = min(eligible, key=attrgetter("position", "id"))
            if first.id in ready:
                offered.append(first)
                further += 0 if name in store.paces.throttled else min(free, len(due)) - 1
            else:
                behind_delay += len(due)
    assert (store.behind_delay, store.further) == (behind_delay, further)
    return offered


def check_unused() -> None:
    assert not (UNUSED.records or UNUSED.pairs or UNUSED.schedule.entries or UNUSED.order)
    assert not (UNUSED.suspects or list(UNUSED.groups) or UNUSED.aside.files)
    assert not (UNUSED.causes.live or UNUSED.causes.dead or UNUSED.names or UNUSED.marked)
    assert not (UNUSED.batches.unfinished or UNUSED.batches.finished)
    assert not (UNUSED.group_delays.memory or UNUSED.paces.groups or UNUSED.paces.rate)


def check_deadlines(queues: Collection[Queue], shared: Shared, garbage: bool) -> None:
    """Assert that the indexes hold every deadline, and otherwise only garbage."""
    due: dict[int, MessageStore] = dict(shared.due.due(1 << 62, 1 << 62))
    for store in (queue.store for queue in queues):
        for message in store.leased:
            assert due.pop(message) is store
        for delays, has_groups in ((store.delays, False), (store.group_delays.schedule, True)):
            delayed = [r for r in store.delayed.values() if bool(r.row.group) == has_groups]
            assert list(delays.entries) == sorted((r.due_us, r.id) for r in delayed)
        expiring = [(r.expires_us, r.id) for r in store.waiting.values() if r.row.ttl_us]
        assert list(store.ttls.entries) == sorted(expiring)
    of_groups = [queue.store.group_delays.schedule for queue in queues]
    _check_schedules([queue.store.delays for queue in queues] + of_groups, shared.delays)
    _check_schedules([queue.store.ttls for queue in queues], shared.ttl)
    retained = [q.store for q in queues if q.store.dead and q.store.dead_retention_us]
    timers = dict(shared.retention.due(1 << 62, 1 << 62))
    assert timers == {next(iter(store.dead)): store for store in retained}
    paced = Counter(paces for _, paces in shared.paces.due(1 << 62, 1 << 62))
    assert paced == Counter(queue.store.paces for queue in queues if queue.store.paces.groups)
    names = [name for _, name in shared.dedup.due(1 << 62, 1 << 62)]
    assert len(names) == len(dict.fromkeys(names)) or garbage
    assert all(queue.name in names for queue in queues if queue.dedup.entries)
    if not garbage:
        assert not due


def _check_schedules(schedules: list[Schedule], index: Deadlines[Schedule]) -> None:
    indexed = [schedule for _, schedule in index.due(1 << 62, 1 << 62)]
    assert Counter(indexed) == Counter(schedule for schedule in schedules if schedule.entries)
    ticks = [schedule.timer_us >> TICK_BITS for schedule in indexed]
    for tick, schedule in zip(ticks, indexed, strict=True):
        first_tick = schedule.entries.first[0] >> TICK_BITS
        assert first_tick <= tick if schedule.is_postponed else first_tick == tick
    assert ticks == sorted(ticks)
    assert not ticks or index.next_us() == (ticks[0] + 1) << TICK_BITS


def check_usage(queues: Collection[Queue], shared: Shared) -> None:
    """Assert that the running counts equal fresh ones. There must be no garbage."""
    totals, files = Totals(), Files()
    for number, use in shared.files.uses.items():
        files.restore(number, use.file, use.peak)
    for queue in queues:
        store, usage = queue.store, _recount(queue.store, totals)
        usage.add_fixed(queue.dedup.memory() + (queue.schedules.memory() if queue.schedules else 0))
        for field in ("resident", "fixed", "sealed", "unsealed"):
            assert getattr(usage, field) == getattr(store.usage, field), (queue.name, field)
        for row in chain((r.row for r in store.records()), (row for _, row in store.fresh_rows())):
            if type(row) is SealedRow:
                assert not files.is_used(row.file, row.block, row.position)
                files.claim(queue.name, row, 1, row.size)
    assert (totals.bytes, totals.resident) == (shared.bytes, shared.resident)
    assert totals.packed == shared.packed
    assert files.ledger.live == shared.files.ledger.live
    for number, use in shared.files.uses.items():
        counted = files.uses[number]
        assert use.bytes and (use.masks, use.bytes) == (counted.masks, counted.bytes), number
        blocks = range(len(use.masks))
        assert use.count_by_queue(blocks) == counted.count_by_queue(blocks), number


def _recount(store: MessageStore, totals: Totals) -> Usage:
    usage = Usage(totals)
    for container in store.packable:
        container.recount(usage)
    store.groups.recount(usage)
    live = chain(store.waiting.values(), store.delayed.values(), store.leased.values())
    store.names.recount(usage, live)
    store.dead_names.recount(usage, store.dead.values())
    usage.add_fixed(store.group_delays.memory + store.paces.memory + store.batches.memory())
    for record in store.records():
        usage.add_record(record)
    usage.add_fixed(sum(batch.memory for batch in store.sealed_batches()))
    for _, row in store.fresh_rows():
        if type(row) is SealedRow:
            usage.add_sealed(1, row.size)
        else:
            usage.add_rows((row,), size(row))
    usage.add_fixed(sum(text_memory(record.reason) for record in store.dead.values()))
    causes = store.causes
    usage.add_fixed(
        sum(cause.memory for cause in chain(causes.live.values(), causes.dead.values()))
    )
    causes.dead.recount(usage)
    causes.labels.recount(usage)
    return usage
