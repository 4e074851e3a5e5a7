"""Decides what becomes of a task of the outbox, whose row any process may send at any time.

A queue drops a repeated `dedup_id` for five minutes only, and an outage can last longer. So the
first to write the task's key in a cache decides:

| Writer | Value | Effect |
|---|---|---|
| a worker | the `send_id` of its message | only that message runs |
| `cancel` | `cancelled:` and a random text | no message runs |
| a sender | `kept:` and the id of the task that held the key | that task stands for this one |
"""

from __future__ import annotations

import contextlib
import secrets

from ...cache.cache import Cache
from ...cache.keys import key
from ...errors import Full
from .._shared.workers.jobs import DELAY_MAX_S
from . import ids
from .records import Record

TTL_MIN_S = 3_600
_CANCELLED, _KEPT = "cancelled:", "kept:"


class Claims:
    """No call waits out an outage."""

    def __init__(self, cache: Cache, result_ttl_s: float) -> None:
        self._cache = cache
        self._ttl_s = max(result_ttl_s, TTL_MIN_S)

    def is_decided(self, task_id: str) -> bool:
        return key(task_id) in self._cache

    def is_duplicate(self, record: Record) -> bool:
        """Claim a task for this message, and return True if it has another claim."""
        with contextlib.suppress(Full):  # A full cache must not stop the tasks that need none.
            if self._cache.add(key(record.id), record.send_id.encode(), ttl=self._ttl_s):
                return False
        return self._read(record.id) not in ("", record.send_id)

    def cancel(self, record: Record) -> bool:
        """Return True if no message of the task will ever run."""
        value = _CANCELLED + secrets.token_hex(6)
        return self._cache.add(key(record.id), value.encode(), ttl=_wait_s(record) + 7 * 86_400)

    def is_cancelled(self, task_id: str) -> bool:
        return ids.may_have_row(task_id) and self._read(task_id).startswith(_CANCELLED)

    def keep(self, task_id: str, kept: Record) -> None:
        with contextlib.suppress(Full):
            value = _KEPT + kept.id
            self._cache.add(key(task_id), value.encode(), ttl=_wait_s(kept) + self._ttl_s)

    def kept_for(self, task_id: str) -> str | None:
        """The id of the task that stands for this one."""
        value = self._read(task_id) if ids.may_have_row(task_id) and ids.has_key(task_id) else ""
        return value.removeprefix(_KEPT) if value.startswith(_KEPT) else None

    def _read(self, task_id: str) -> str:
        return str(self._cache.get(key(task_id), b"").decode())


def _wait_s(record: Record) -> float:
    return min(record.seconds_until_due(), 7 * DELAY_MAX_S)
