"""Recomputes the derived state of a partition's queues and compares it, for `check`."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection
from itertools import chain

from .causes import label_memory
from .files import Files
from .queue import Queue
from .records import GROUP_BYTES, SealedRow, size, text_memory
from .store import MessageStore, Shared, suspect_key
from .usage import Totals, Usage


def check_store(store: MessageStore) -> None:
    containers = (store.waiting, store.delayed, store.leased, store.dead)
    fresh = [message for message, _ in store.fresh_rows()]
    assert len(fresh) == store.fresh.count + store.aside.fresh_count
    ids = [*fresh, *(message for container in containers for message in container)]
    assert len(dict.fromkeys(ids)) == len(ids), f"{store.name}: a message is in two places"
    assert all(
        message == record.id for container in containers for message, record in container.items()
    )
    waiting = [
        record for container in (store.waiting, store.delayed) for record in container.values()
    ]
    rows = [row for _, row in store.fresh_rows()] + [record.row for record in waiting]
    assert store.bytes == sum(map(size, rows))
    in_flight = {h.row.group: h.id for h in store.leased.values() if h.row.group}
    assert in_flight == store.in_flight, f"{store.name}: more than one of a group is under way"
    pinned = [size(h.row) for h in store.waiting.values() if h.row.group in in_flight]
    assert (store.pinned, store.pinned_bytes) == (len(pinned), sum(pinned))
    firsts: dict[str, int] = {}
    for record in waiting:
        if record.row.group:
            first = firsts.get(record.row.group, record.id)
            firsts[record.row.group] = min(first, record.id)
    delayed = {name for name in firsts if firsts[name] in store.delayed and name not in in_flight}
    assert store.behind_delay == sum(h.row.group in delayed for h in store.waiting.values())
    offered = [h for h in store.waiting.values() if not h.row.group]
    for name, first in firsts.items():
        if name not in in_flight and first in store.waiting:
            offered.append(store.waiting[first])
    aside = {message for block in store.aside.blocks() for message in block.ids}
    assert aside <= {record.id for record in offered}
    for file, blocks in store.aside.files.items():
        assert blocks and blocks.keys() <= set(store.shared.unreadable[file])
    offered = [record for record in offered if record.id not in aside]
    assert list(store.order) == sorted(record.rank for record in offered if not record.reason)
    assert list(store.suspects) == sorted(suspect_key(h) for h in offered if h.reason)
    assert store.suspects_held == Counter(h.client for h in store.leased.values() if h.reason)
    assert store.retrying == sum(record.deliveries > 0 for record in waiting)
    assert list(store.dead_order) == sorted(store.dead)
    leases = {token: i for holder in store.holders.values() for token, i in holder.items()}
    assert leases == {record.token: record.id for record in store.leased.values()}
    assert all(store.holders.values())
    assert store.clients == Counter(record.client for record in store.leased.values())
    assert store.streams.keys() <= store.holders.keys()
    assert store.running.keys() <= store.leased.keys()
    assert all(store.leased[message].begun for message in store.running)
    assert list(store.ready_times) == sorted(r.due_us or r.at_us for r in store.waiting.values())
    assert list(store.aside.put_times) == sorted(one.at_us for _, one in store.aside.batches())
    assert store.aside.count == store.aside.fresh_count + len(aside)
    causes = store.causes
    assert causes.live.keys() <= {*store.waiting, *store.delayed, *store.leased}
    assert causes.dead.keys() <= store.dead.keys()
    assert causes.counts == Counter(cause.label for cause in causes.dead.values())


def check_deadlines(queues: Collection[Queue], shared: Shared, garbage: bool) -> None:
    """Assert that the indexes hold every deadline, and otherwise only garbage."""
    due: dict[int, MessageStore] = dict(shared.due.due(1 << 62, 1 << 62))
    due.update(shared.delays.due(1 << 62, 1 << 62))
    ttl: dict[int, MessageStore] = dict(shared.ttl.due(1 << 62, 1 << 62))
    for queue in queues:
        for record in (*queue.store.leased.values(), *queue.store.delayed.values()):
            assert due.pop(record.id) is queue.store
        for record in queue.store.waiting.values():
            if record.row.ttl_us:
                assert ttl.pop(record.id) is queue.store
    retained = [q.store for q in queues if q.store.dead and q.store.dead_retention_us]
    timers = dict(shared.retention.due(1 << 62, 1 << 62))
    assert timers == {next(iter(store.dead)): store for store in retained}
    names = [name for _, name in shared.dedup.due(1 << 62, 1 << 62)]
    assert len(names) == len(dict.fromkeys(names)) or garbage
    assert all(queue.name in names for queue in queues if queue.dedup.entries)
    if not garbage:
        assert not due and not ttl


def check_usage(queues: Collection[Queue], shared: Shared) -> None:
    """Assert that the running counts equal fresh ones. There must be no garbage."""
    totals, files = Totals(), Files()
    for number, use in shared.files.uses.items():
        files.restore(number, use.file, use.peak)
    for queue in queues:
        store, usage = queue.store, _recount(queue.store, totals)
        usage.add_fixed(queue.dedup.memory())
        for field in ("resident", "fixed", "sealed", "unsealed"):
            assert getattr(usage, field) == getattr(store.usage, field), (queue.name, field)
        for row in chain((r.row for r in store.records()), (row for _, row in store.fresh_rows())):
            if type(row) is SealedRow:
                assert not files.is_used(row.file, row.block, row.position)
                files.claim(row.file, row.block, row.position, 1, row.size)
    assert (totals.bytes, totals.resident) == (shared.bytes, shared.resident)
    assert files.ledger.live == shared.files.ledger.live
    for number, use in shared.files.uses.items():
        counted = files.uses[number]
        assert use.bytes and (use.masks, use.bytes) == (counted.masks, counted.bytes), number


def _recount(store: MessageStore, totals: Totals) -> Usage:
    usage = Usage(totals)
    usage.add_fixed(GROUP_BYTES * len(store.groups))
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
    usage.add_fixed(sum(cause.memory for cause in (causes.live | causes.dead).values()))
    usage.add_fixed(sum(map(label_memory, causes.counts)))
    return usage
