"""Keeps the jobs that were cancelled or replaced, until a worker has recorded their end.

A task framework must hear of each, or a result or a chord would wait for ever. They are not
delivered as messages, because a worker of an older release would run them, and because the queue's
limits and rates would hold them up. So they wait in a list that one client at a time reads.
"""

from __future__ import annotations

from msgspec.structs import replace

from ...plugin import Moment
from ..messages import ClaimCancelled, Counted
from .records import NO_SUSPICION, Record
from .store import MessageStore

CANCELLED, REPLACED = "cancelled", "replaced"

CLAIM_US = 20_000_000
"""How long the list stays with a client that has stopped reading it."""


def end(store: MessageStore, record: Record, reason: str) -> None:
    """Remove a job that will not run, after its `take_*`."""
    if not store.keeps_cancelled:
        store.forget(record)
        return
    store.causes.drop_live(record.id)
    store.names.remove(record)
    store.put_cancelled(replace(record, reason=reason, suspicion=NO_SUSPICION))


def claim(store: MessageStore, moment: Moment, operation: ClaimCancelled) -> Counted:
    """Forget the jobs that are done. Count the others, unless another client has claimed them."""
    for record in filter(None, map(store.cancelled.get, operation.done)):
        store.cancelled.remove(record.id, record)
        store.usage.drop_record(record)
    reader, until_us = store.cancelled_claim
    if not store.cancelled.count:
        store.clear_cancelled()
    elif reader == moment.client or until_us <= moment.time_us:
        store.cancelled_claim = moment.client, moment.time_us + CLAIM_US
        return Counted(store.cancelled.count)
    return Counted(0)
