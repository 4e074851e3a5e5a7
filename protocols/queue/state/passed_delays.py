"""Chooses which of a queue's passed delays its leader ends next.

While memory is short, a queue with a backlog of records ends no more delays; see `rations.py`. But
groups take turns, so a group without a ready message must not wait for another group's backlog.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice
from typing import TypeAlias

from .records import STEP
from .schedule import Schedule
from .store import MessageStore

POSTPONED_US = 100_000
"""Delays that a queue holds back are reported again after this time."""

Rows: TypeAlias = Iterator[tuple[str, int, int]]
"""Those of an `Expire`."""


def sources(
    store: MessageStore, delays: Schedule, real_us: int, limit: int, ration: int | None
) -> list[Rows]:
    """The rows of one of a store's schedules, to be read in turn. They may overlap.

    A `ration` is the most messages that may become ready beside those that the groups offer.
    """
    has_groups = delays is store.group_delays.schedule
    if ration is None:
        in_order = delays.passed(real_us)
        is_behind = has_groups and delays.has_more_due_than(limit, real_us)
        return [in_order, _of_each_group(store, real_us)] if is_behind else [in_order]
    delays.postpone(real_us + POSTPONED_US)
    if not has_groups:
        return [islice(delays.passed(real_us), max(0, ration - store.order.count))]
    met = islice(_of_each_group(store, real_us), STEP)
    return [islice((row for row in met if _is_idle(store, row[1])), max(0, ration))]


def _of_each_group(store: MessageStore, real_us: int) -> Rows:
    for message in store.group_delays.go_round(real_us):
        yield store.name, message, store.delayed[message].due_us


def _is_idle(store: MessageStore, message: int) -> bool:
    group = store.groups.get(store.delayed[message].row.group)
    return group is None or not group.ready or group.is_delayed
