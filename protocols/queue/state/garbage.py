"""Frees purged and deleted messages in steps; a million at once would stall the turn.

Garbage is invisible to operations and snapshots, so each node frees it at its own pace.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from ...common.sorted_keys import SortedKeys
from .aside import Aside
from .fresh import UNLIMITED, Fresh
from .packed.pages import PagedMap
from .records import STEP, Record, text_memory
from .store import MessageStore
from .usage import Usage


def free_ready(store: MessageStore) -> Iterator[None]:
    """Detach the ready, delayed and cancelled messages now, and return the steps that free them."""
    steps = (
        _fresh(store.fresh, store.usage),
        _aside(store.aside, store.usage),
        _records(store.waiting, store.usage),
        _records(store.delayed, store.usage),
        _records(store.cancelled, store.usage),
        _keys(store.suspects),
        store.groups.free(),
        _take_names(store, keep=store.leased.values()),
        store.causes.free_live(keep=store.leased),
        _trim(store),
    )
    store.delays.stop_timer()
    store.group_delays.schedule.stop_timer()
    store.usage.add_fixed(-store.group_delays.memory)
    store.ttls.stop_timer()
    store.clear()
    store.clear_cancelled()
    store.bytes = 0
    return _chain(steps)


def free_dead(store: MessageStore) -> Iterator[None]:
    """Detach the dead letters now, and return the steps that free them."""
    steps = (
        _records(store.dead, store.usage, are_dead=True),
        _records(store.notes, store.usage),
        store.causes.free_dead(),
        store.dead_names.free() if store.dead_names else iter(()),
        _trim(store),
    )
    store.clear_dead()
    return _chain(steps)


def free_all(store: MessageStore) -> Iterator[None]:
    """Return the steps that free a store that is no longer used."""
    return _chain((
        store.causes.free_live(),
        _take_names(store, keep=()),
        store.paces.free(),
        free_ready(store),
        _leases(store),
        free_dead(store),
    ))  # fmt: skip


def _chain(steps: tuple[Iterator[None], ...]) -> Iterator[None]:
    for step in steps:
        yield from step


def _take_names(store: MessageStore, keep: Iterable[Record]) -> Iterator[None]:
    if not (names := store.names):
        return iter(())
    store.names = names.copy_of(keep)
    return names.free()


def _trim(store: MessageStore) -> Iterator[None]:
    store.trim()
    yield from ()


def _fresh(fresh: Fresh, usage: Usage) -> Iterator[None]:
    work = 0
    for lane in fresh.lanes.values():
        while lane.sealed or lane.batches:
            if lane.sealed:
                sealed = lane.sealed.popleft()
                usage.add_fixed(-sealed.memory)
                usage.drop_sealed(sealed, sealed.count, sealed.total)
                work += 1
            else:
                batch, total = lane.take(STEP, UNLIMITED)
                usage.add_rows(batch.rows, total, -1)
                work += len(batch.rows)
            if work >= STEP:
                work = 0
                yield


def _aside(aside: Aside, usage: Usage) -> Iterator[None]:
    while aside.files:
        _, blocks = aside.files.popitem()
        for block in blocks.values():
            for _, sealed in block.batches:
                usage.add_fixed(-sealed.memory)
                usage.drop_sealed(sealed, sealed.count, sealed.total)
        yield


def _records(records: PagedMap[Record], usage: Usage, *, are_dead: bool = False) -> Iterator[None]:
    for count, record in enumerate(records.drain(), 1):
        if are_dead:
            usage.add_fixed(-text_memory(record.reason))
        usage.drop_record(record)
        if count % STEP == 0:
            yield


def _leases(store: MessageStore) -> Iterator[None]:
    while store.leased:
        for _ in range(min(STEP, len(store.leased))):
            _, record = store.leased.popitem()
            store.shared.due.drop(record.due_us, record.id)
            store.usage.drop_record(record)
        yield


def _keys(keys: SortedKeys[int]) -> Iterator[None]:
    while keys.clear_step():
        yield
