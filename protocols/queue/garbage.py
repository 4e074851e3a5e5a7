"""Frees purged and deleted messages in steps; a million at once would stall the turn.

Garbage is invisible to operations and snapshots, so each node frees it at its own pace.
"""

from __future__ import annotations

from collections.abc import Iterator, MutableMapping

from ..sorted_keys import SortedKeys
from .deadlines import Deadlines
from .fresh import Fresh
from .places import Group, Places, Shared
from .records import MESSAGE_BYTES, STEP, Held


def free_ready(places: Places) -> Iterator[None]:
    """Detach the ready and delayed messages now, and return the steps that free them."""
    steps = (
        _fresh(places.fresh, places.shared),
        _held(places, places.waiting, places.shared.ttl),
        _held(places, places.delayed, places.shared.due),
        _keys(places.order),
        _groups(places.groups),
    )
    places.clear()
    places.bytes = 0
    return _chain(steps)


def free_all(places: Places) -> Iterator[None]:
    """Return the steps that free a store that is no longer used."""
    return _chain((
        free_ready(places),
        _held(places, places.leased, places.shared.due),
        _held(places, places.dead, None),
        _keys(places.dead_order),
    ))  # fmt: skip


def _chain(steps: tuple[Iterator[None], ...]) -> Iterator[None]:
    for step in steps:
        yield from step


def _fresh(fresh: Fresh, shared: Shared) -> Iterator[None]:
    freed = 0
    while fresh.lanes:
        batch, total = fresh.take_batch()
        shared.bytes -= total + len(batch.rows) * MESSAGE_BYTES
        freed += len(batch.rows)
        if freed >= STEP:
            freed = 0
            yield


def _held(
    places: Places, messages: MutableMapping[int, Held], index: Deadlines[Places] | None
) -> Iterator[None]:
    while messages:
        for _ in range(min(STEP, len(messages))):
            _, held = messages.popitem()
            deadline_us = held.due_us or (held.expires_us if held.row.ttl_us else 0)
            if index is not None and deadline_us:
                index.drop(deadline_us, held.id)
            places.forget(held.row)
        yield


def _keys(keys: SortedKeys[int]) -> Iterator[None]:
    while keys.clear_step():
        yield


def _groups(groups: dict[str, Group]) -> Iterator[None]:
    while groups:
        for _ in range(min(STEP, len(groups))):
            _, group = groups.popitem()
            if group.ids.clear_step():
                yield from _keys(group.ids)
        yield
