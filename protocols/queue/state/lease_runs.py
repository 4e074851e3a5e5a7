"""Starts or ends many leases of one holder, with no Python call for each.

The store ends up as if they had been settled one by one, so the replicated bytes are the same.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import groupby
from operator import attrgetter

from msgspec.structs import replace

from ..messages import Settlement
from .store import MessageStore

RUN_MIN = 4
"""Fewer settlements are quicker one by one."""

_id, _token = attrgetter("id"), attrgetter("token")


class LeaseRun:
    def __init__(self, store: MessageStore, ids: list[int]) -> None:
        self.records = list(map(store.leased.__getitem__, ids))
        self._ids = ids
        self._store = store

    def are_undelivered(self) -> bool:
        return not any(map(attrgetter("deliveries"), self.records))

    def begin(self, due_us: int, real_time_us: int) -> None:
        """Begin the first delivery of each."""
        store, ids = self._store, self._ids
        self._drop()
        begun = [replace(one, deliveries=1, begun=True, due_us=due_us) for one in self.records]
        store.leased.update(zip(ids, begun, strict=True))
        store.shared.due.add_all(due_us, ids, store)
        store.running.update(dict.fromkeys(ids, real_time_us))

    def take(self) -> None:
        """As `MessageStore.take_leased` for each."""
        store, (*others, last) = self._store, self.records
        holder, running = store.holders[last.client, last.consumer], store.running
        for record in others:
            del holder[record.token]
            if record.id in running:
                del running[record.id]
        store.clients[last.client] -= len(others)
        self._drop(len(others))
        store.take_leased(last)  # It forgets a holder that has no lease left.

    def _drop(self, count: int | None = None) -> None:
        leased, due = self._store.leased, self._store.shared.due
        for message in self._ids[:count]:
            del leased[message]
        for due_us, same in groupby(self.records[:count], attrgetter("due_us")):
            due.drop_all(due_us, map(_id, same))


def plain_run(store: MessageStore, rows: Sequence[Settlement]) -> LeaseRun | None:
    """None unless the rows name distinct and current leases of one holder, and the queue has leased
    no group, no suspect and no marked message."""
    first = store.leased.get(rows[0].id)
    if first is None or store.in_flight or store.suspects_held or store.marked:
        return None
    ids, holder = list(map(_id, rows)), store.holders[first.client, first.consumer]
    are_current = list(map(holder.get, map(_token, rows))) == ids
    return LeaseRun(store, ids) if are_current and len(set(ids)) == len(ids) else None
