"""Converts the rows that release 0.9 wrote, which its own processes may send too.

Such a row enqueues a task. It has no subject, and names no namespace.
"""

from __future__ import annotations

import secrets
from typing import Any

from django.db.models import Q  # type: ignore[import-untyped]

from ..._shared.site import Site
from .. import ids
from ..records import Record, timestamp
from .claims import CANCELLED, TTL_S, Claims


def earlier_rows(backend: str, subject: str = "") -> Any:
    """Return the condition that selects these rows, or those of one subject."""
    rows = Q(backend=backend, subject__isnull=True)
    return rows & Q(task_id__endswith=subject) if subject else rows


def adopt(site: Site, record: Record, planned: Record | None) -> bool:
    """Let the task's claim decide among the messages of both releases. See `Sender.send_row`.

    Return False if the row needs no message: the task has a claim, or 0.9 has replaced it.
    """
    claims = Claims(site)
    if claims.read(record.id).removeprefix(CANCELLED):
        return False
    if planned is None:
        claims.add(record.id, CANCELLED, record.seconds_until_due() + TTL_S)
    else:
        planned.send_id = secrets.token_hex(6)
    holder = site.queue(record.queue_name).find(key=ids.message_key(record.id))
    other = Record.decode_if_task(holder.body) if holder else None
    return not (other and _is_outdated(record, other))


def _is_outdated(record: Record, waiting: Record) -> bool:
    times = [timestamp(one.times["enqueued_at"]) for one in (record, waiting)]
    return record.replaces and times[0] < times[1]
