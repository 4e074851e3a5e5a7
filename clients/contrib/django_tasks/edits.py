"""Cancels and moves the tasks that wait in the outbox or in a queue."""

from __future__ import annotations

import dataclasses
from datetime import datetime

from .finder import Finder, Located
from .sender import put_of

WAITING = ("ready", "delayed")


def cancel(finder: Finder, task_id: str) -> bool:
    """Delete a waiting task. Return False if it does not wait."""
    if finder.outbox.find_uncommitted(task_id):
        finder.outbox.remove(task_id)
        return True
    row = finder.outbox.find(task_id)
    # Another process may have read the row, so deleting it is not enough.
    if is_cancelled := row is not None and finder.claims.cancel(row):
        finder.outbox.remove(task_id)
    located = _waiting(finder, task_id)
    if located is None or not located.queue.cancel([located.message.id]):
        return is_cancelled
    finder.store.delete(located.record.id)
    return True


def cancel_key(finder: Finder, queue_name: str, message_key: str) -> bool:
    """Cancel the tasks with this key: those of the outbox, and the one that waits in the queue."""
    task_ids = finder.outbox.ids_with_key(queue_name, message_key)
    count = sum(cancel(finder, task_id) for task_id in task_ids)
    return bool(count + finder.site.queue(queue_name).cancel(key=message_key))


def reschedule(finder: Finder, task_id: str, run_after: datetime) -> bool:
    """Give a waiting task a new time. Return False if it does not wait."""
    uncommitted = finder.outbox.find_uncommitted(task_id)
    if row := uncommitted or finder.outbox.find(task_id):
        finder.outbox.update(dataclasses.replace(row, run_after=run_after.isoformat()))
    if uncommitted:
        return True
    return move_message(finder, task_id, run_after.isoformat()) or (
        row is not None and not finder.claims.is_decided(task_id)
    )


def move_message(finder: Finder, task_id: str, run_after: str | None) -> bool:
    if (located := _waiting(finder, task_id)) is None:
        return False
    queue, message, old = located
    new = dataclasses.replace(old, run_after=run_after)
    is_long = old.is_beyond_longest_delay or new.is_beyond_longest_delay
    if is_long and message.key and not message.deliveries:
        # Workers extend such a delay by the time in the body, so the body must change too.
        put_of(new, new.seconds_until_due(), message.key, replaces=True).to(queue, False)()
        return True
    return bool(queue.reschedule([message.id], delay=new.seconds_until_due()))


def _waiting(finder: Finder, task_id: str) -> Located | None:
    task_id = finder.claims.kept_for(task_id) or task_id
    located = finder.locate(task_id, finder.store.read(task_id))
    return located if located and located.message.state in WAITING else None
