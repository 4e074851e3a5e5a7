"""Frees purged and deleted messages in steps; a million at once would stall the turn.

Garbage is invisible to operations and snapshots, so each node frees it at its own pace.
"""

from __future__ import annotations

from collections.abc import Iterator, MutableMapping

from ...sorted_keys import SortedKeys
from .aside import Aside
from .deadlines import Deadlines
from .fresh import UNLIMITED, Fresh
from .records import GROUP_BYTES, STEP, Record, text_memory
from .store import Group, MessageStore
from .usage import Usage


def free_ready(store: MessageStore) -> Iterator[None]:
    """Detach the ready and delayed messages now, and return the steps that free them."""
    steps = (
        _fresh(store.fresh, store.usage),
        _aside(store.aside, store.usage),
        _records(store, store.waiting, store.shared.ttl),
        _records(store, store.delayed, store.shared.delays),
        _keys(store.ready_times),
        _keys(store.order),
        _keys(store.suspects),
        _groups(store.groups, store.usage),
        store.causes.free_live(keep=store.leased),
    )
    store.clear()
    store.bytes = 0
    return _chain(steps)


def free_dead(store: MessageStore) -> Iterator[None]:
    """Detach the dead letters now, and return the steps that free them."""
    steps = (_records(store, store.dead, None), _keys(store.dead_order), store.causes.free_dead())
    store.clear_dead()
    return _chain(steps)


def free_all(store: MessageStore) -> Iterator[None]:
    """Return the steps that free a store that is no longer used."""
    return _chain((
        store.causes.free_live(),
        free_ready(store),
        _records(store, store.leased, store.shared.due),
        free_dead(store),
    ))  # fmt: skip


def _chain(steps: tuple[Iterator[None], ...]) -> Iterator[None]:
    for step in steps:
        yield from step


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


def _records(
    store: MessageStore,
    messages: MutableMapping[int, Record],
    index: Deadlines[MessageStore] | None,
) -> Iterator[None]:
    while messages:
        for _ in range(min(STEP, len(messages))):
            _, record = messages.popitem()
            if index is None:  # a dead letter
                store.usage.add_fixed(-text_memory(record.reason))
            elif index is not store.shared.ttl:
                index.drop(record.due_us, record.id)
            elif record.row.ttl_us:
                index.drop(record.expires_us, record.id)
            store.usage.drop_record(record)
        yield


def _keys(keys: SortedKeys[int]) -> Iterator[None]:
    while keys.clear_step():
        yield


def _groups(groups: dict[str, Group], usage: Usage) -> Iterator[None]:
    while groups:
        for _ in range(min(STEP, len(groups))):
            _, group = groups.popitem()
            usage.add_fixed(-GROUP_BYTES)
            if group.ids.clear_step():
                yield from _keys(group.ids)
        yield
