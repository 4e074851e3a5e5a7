"""The message of an ETA task has its task's id as a key, so that a revocation finds it."""

from __future__ import annotations

from ....queues.requests import NAME_BYTES_MAX
from ..._shared.names import valid_name


def key_for(task_id: object) -> str:
    """Return the id, or a hash of one that cannot be a key."""
    text = str(task_id)
    return text if text.isascii() and 0 < len(text) <= NAME_BYTES_MAX else valid_name(text)
