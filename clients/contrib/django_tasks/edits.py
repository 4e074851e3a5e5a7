"""Cancels or moves a task, at once or with the caller's transaction."""

from __future__ import annotations

from . import ids
from .changes import Cancel, CancelKey, Edit, Move, subject_of
from .finder import WAITING, Finder, messages_with
from .records import Record
from .sender import Sender


def edit(finder: Finder, change: Edit) -> bool:
    """Make the change, or write its row. Return whether it has found a waiting task."""
    outbox, subject = finder.outbox, subject_of(change)
    transactions = outbox.databases.transactions()
    if not isinstance(change, CancelKey) and not ids.is_valid(change.id):
        return False
    needs_order = not isinstance(change, Cancel) or ids.may_have_row(change.id)
    if not transactions and not (needs_order and outbox.has_rows(subject)):
        return Sender(finder).edit(change)
    waiting = _waiting(finder, change)
    if waiting or isinstance(change, CancelKey):  # A task may get the key before the commit.
        outbox.add(change, transactions)
    if transactions or isinstance(change, Move):
        return bool(waiting)
    return any(finder.find(one) is None for one in waiting)  # Another sender may have been faster.


def _waiting(finder: Finder, change: Edit) -> list[str]:
    """Return the ids of tasks that the change would reach now. A test's own need no cluster."""
    subject = subject_of(change)
    plan = finder.outbox.plan(subject)
    if isinstance(change, CancelKey):
        if unsent := [one for one in plan.enqueued.values() if one.queue_name == change.queue_name]:
            return [one.id for one in unsent]
        messages = messages_with(finder.site.queue(change.queue_name), change.message_key)
        found = [Record.decode_if_task(one.body) for one in messages if one.state in WAITING]
        return [one.id for one in found if one and plan.applied_to(one)]
    if change.id in plan.enqueued and finder.is_uncommitted(change.id):
        return [change.id]
    if located := finder.message_of(change.id):
        is_waiting = located.message.state in WAITING and bool(plan.applied_to(located.record))
    else:  # The row of a task that has finished may still exist.
        is_waiting = change.id in plan.enqueued and not finder.store.read(change.id)
    return [change.id] if is_waiting else []
