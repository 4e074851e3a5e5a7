"""Lists the groups with the most ready messages, and says which limit holds each of them back."""

from __future__ import annotations

from heapq import nlargest
from itertools import islice

from ..messages import Backlog
from .store import MessageStore


def largest(store: MessageStore, count: int, time_us: int, real_us: int) -> list[Backlog]:
    """The groups that only have running jobs come last."""
    names = [store.waiting[first].row.group for first in islice(store.groups.by_size(), count)]
    if len(names) < count:
        busiest = nlargest(count, store.in_flight, store.in_flight.__getitem__)
        names = list(dict.fromkeys(names + busiest))[:count]
    return [backlog_of(store, name, time_us, real_us) for name in names]


def backlog_of(store: MessageStore, name: str, time_us: int, real_us: int) -> Backlog:
    group, running = store.groups.get(name), store.in_flight.get(name, 0)
    if group is None or not group.ready:
        return Backlog(name, 0, running)
    first = store.waiting[group.members.first[1]]
    oldest_us = max(0, real_us - (first.due_us or first.at_us))
    limit = "group_order" if group.is_delayed else _limit(store, name, time_us)
    return Backlog(name, group.ready, running, oldest_us, limit)


def _limit(store: MessageStore, name: str, time_us: int) -> str:
    """A group is often both full and throttled. Then its recent starts show which of them binds."""
    paces = store.paces
    if paces.rate and paces.is_pressing(name, time_us):
        return "group_rate"
    if store.in_flight.get(name, 0) >= store.group_concurrency:
        return "group_concurrency"
    return "group_rate" if paces.rate and name in paces.throttled else ""
