"""Deletes the record of a task that was cancelled or replaced, which then has no result."""

from __future__ import annotations

from ...queues.views import PeekedMessage
from .._shared.workers.cancellations import Cause
from .finder import record_in
from .store import Store


def end_cancelled(store: Store, message: PeekedMessage, _cause: Cause) -> None:
    """Readers know it without this, but the record of an earlier attempt would stay for a week."""
    if (record := record_in(message)) is None or (stored := store.read(record.id)) is None:
        return
    # A task of the outbox may have had a second message, and the other one may run.
    if stored.message_id == message.id and not stored.is_finished:
        store.delete(record.id)
