"""Finds the delays that should end although their queue holds its delays back.

While memory is short, a queue with a backlog of records ends no more delays; see `rations.py`. But
groups take turns, so a group without a ready message must not wait for another group's backlog.
The deadlines have no index by group, so the leader goes through them a step at a time.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice

from .records import STEP
from .schedule import Search
from .store import MessageStore

GROUPS_MAX = 10_000
"""A search starts again once it has met this many groups."""


def of_idle_groups(store: MessageStore, real_us: int, most: int) -> Iterator[tuple[str, int, int]]:
    """Yield an `Expire` row for each idle group's first passed delay, in one step."""
    if most <= 0:
        return
    delays = store.delays
    search = delays.search = delays.search or Search()
    rows = list(islice(delays.passed(real_us, search.start), STEP))
    for row in rows:
        if most <= 0:
            return
        _, message, deadline_us = row
        search.start = deadline_us, message + 1
        name = store.delayed[message].row.group
        if name not in search.groups:
            if name:
                search.groups[name] = None
            group = store.groups.get(name)
            if group is None or not group.ready or group.is_delayed:
                most -= 1
                yield row
    if len(rows) < STEP or len(search.groups) >= GROUPS_MAX:
        delays.search = None
