"""Applies a deadline that the leader saw pass."""

from __future__ import annotations

from ...migration import rules
from ...plugin import Moment
from . import dead_letters, settling
from .queue import Queue
from .requeueing import end_delay, expire_ttl


def expire(
    queue: Queue, moment: Moment, message: int, deadline_us: int, worker: str, earlier: int
) -> bool:
    """Return False if the deadline no longer holds. `earlier` is as for `end_delay`."""
    store = queue.store
    if deadline_us > moment.real_time_us:
        return False
    record = store.leased.get(message)
    if record is not None and record.due_us == deadline_us <= moment.time_us:
        settling.expire(queue, moment, record, worker)
        return True
    record = store.delayed.get(message)
    if record is not None and record.due_us == deadline_us:
        ready_us = deadline_us if moment.supports(rules.QUEUE_ACTIVITY) else 0
        end_delay(queue, record, moment, ready_us, earlier)
        return True
    record = store.waiting.get(message)
    if record is not None and record.row.ttl_us and record.expires_us == deadline_us:
        store.take_waiting(record)
        expire_ttl(queue, record, moment)
        return True
    if store.dead_timer == (deadline_us, message):
        dead_letters.expire(queue, moment)
        return True
    return False
