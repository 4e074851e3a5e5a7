"""Finds the messages that a query selects by an id, a key or a group.

The indexes have all live messages, whatever their state. So a search looks at a bounded number,
and returns the id after which to go on, or else 0.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from heapq import merge, nsmallest
from itertools import islice
from operator import attrgetter

from ...plugin import Moment
from ..messages import Peek, PeekMatches
from .records import STEP, Record
from .store import MessageStore

SCANNED_MAX = 2 * STEP


def found(store: MessageStore, query: Peek, moment: Moment) -> tuple[list[Record], int]:
    """Return the one message that the query names, if there is one."""
    is_named = bool(query.key or query.group)
    ids = store.names.newest_first(query.key, query.group, query.after) if is_named else [query.id]

    def matches(record: Record) -> bool:
        has_started = record.has_failed and is_named and not query.started
        return not has_started and _is_present(store, record, moment)

    scanned = list(islice(ids, SCANNED_MAX))
    records = list(islice(filter(matches, _records(store, scanned, query.group)), 1))
    return records, scanned[-1] if len(scanned) == SCANNED_MAX and not records else 0


def listed(
    store: MessageStore, query: PeekMatches, moment: Moment, count: int
) -> tuple[list[Record], int]:
    """Return up to `count` messages of the listing."""
    if query.state == "all":
        every = list(islice(_by_id(store, query.after, count), count))
        present = [record for record in every if _is_present(store, record, moment)]
        return present, every[-1].id if every and len(every) == count else 0
    if query.state == "delayed":
        ids, last = _soonest(store, query, count)
        return list(islice(_records(store, ids, query.group), count)), last

    def has_state(message: int) -> bool:
        if query.state == "ready":
            return message not in store.leased and message not in store.delayed
        return query.state == "dead" or message in store.causes.live or _has_failed(store, message)

    names = store.dead_names if query.state == "dead" else store.names
    scanned = list(islice(names.oldest_first(query.key, query.group, query.after), SCANNED_MAX))
    records = _records(store, filter(has_state, scanned), query.group)
    if query.state == "ready":
        records = (record for record in records if not record.is_overdue(moment))
    page = list(islice(records, count))
    return page, scanned[-1] if len(scanned) == SCANNED_MAX and len(page) < count else 0


def _is_present(store: MessageStore, record: Record, moment: Moment) -> bool:
    """A waiting message is gone once its ttl has ended, even before it is deleted."""
    return record.id in store.leased or record.id in store.dead or not record.is_overdue(moment)


def _by_id(store: MessageStore, after: int, count: int) -> Iterator[Record]:
    """Yield at least the next `count` messages. A message keeps its id in every state, so a reader
    that goes on after the last id misses none."""
    leased = map(store.leased.__getitem__, nsmallest(count, filter(after.__lt__, store.leased)))
    paged = [one.values_above(after, count) for one in (store.waiting, store.delayed, store.dead)]
    return merge(leased, *paged, *store.fresh.lanes_above(after), key=attrgetter("id"))


def _has_failed(store: MessageStore, message: int) -> bool:
    return (record := store.unleased(message)) is not None and record.has_failed


def _soonest(store: MessageStore, query: PeekMatches, count: int) -> tuple[Iterable[int], int]:
    last = store.delayed.get(query.after)
    due_us = query.after_due_us or (last.due_us if last else 0)
    if query.group:
        return store.group_delays.soonest(query.group, due_us, query.after), 0
    named = list(islice(store.names.oldest_first(query.key), SCANNED_MAX + 1))
    if len(named) > SCANNED_MAX:  # too many to sort, so look for them among all delays
        scanned = list(islice(delayed_after(store, due_us, query.after), SCANNED_MAX))
        ids = [message for message in scanned if store.key_of(message) == query.key]
        return ids, scanned[-1] if len(scanned) == SCANNED_MAX and len(ids) < count else 0
    records = filter(None, map(store.delayed.get, named))
    later = (pair for one in records if (pair := (one.due_us, one.id)) > (due_us, query.after))
    return [message for _, message in nsmallest(count, later)], 0


def delayed_after(store: MessageStore, due_us: int, message: int) -> Iterator[int]:
    """Yield the ids of the delayed messages that come due after this one."""
    both = store.delays, store.group_delays.schedule
    return (
        one for _, one in merge(*[one.entries.starting_at(due_us, message + 1) for one in both])
    )


def _records(store: MessageStore, ids: Iterable[int], group: str) -> Iterator[Record]:
    for message in ids:
        container = store.container_of(message)
        record = store.find_fresh(message) if container is None else container[message]
        is_job = container is not store.cancelled
        if is_job and record is not None and group in ("", record.row.group):
            yield record
