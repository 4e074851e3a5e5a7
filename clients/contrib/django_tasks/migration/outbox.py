"""Sends the rows that release 0.9 wrote, by its rules, because its processes may send them too.

Such a row enqueues a task. It has no subject, and names no namespace.
"""

from __future__ import annotations

import json
import secrets
from typing import Any

from django.db.models import Q  # type: ignore[import-untyped]

from ..._shared.site import Site
from ..._shared.workers.jobs import DELAY_MAX_S
from .. import ids
from ..records import Record, timestamp
from .claims import CANCELLED, Claims


def earlier_rows(backend: str, subject: str = "") -> Any:
    """Return the condition that selects these rows, or those of one subject."""
    rows = Q(backend=backend, subject__isnull=True)
    return rows & Q(task_id__endswith=subject) if subject else rows


def send(site: Site, body: bytes, planned: Record | None) -> None:
    """Send a row's task as `planned`, which is None if a later row cancels it."""
    claims, record = Claims(site), planned or Record.decode(body)
    wait_s = min(record.seconds_until_due(), DELAY_MAX_S)
    queue, key = site.queue(record.queue_name), ids.message_key(record.id)
    if claims.read(record.id):
        return
    if planned is None:
        claims.add(record.id, CANCELLED, wait_s)
        if record.replaces:
            queue.cancel(key=key)
        return
    holder = queue.find(key=key)
    other = Record.decode_if_task(holder.body) if holder else None
    if holder and other and claims.is_void(holder.body):
        queue.cancel([holder.id])
    elif other and (other.id == record.id or _is_outdated(record, other)):
        return
    elif other and not record.replaces:
        claims.add(record.id, f"kept:{other.id}", other.seconds_until_due())
        return
    values = json.loads(body) | {"send_id": secrets.token_hex(6), "run_after": record.run_after}
    text = json.dumps(values, ensure_ascii=False, separators=(",", ":"))
    queue.put_nowait(
        text.encode(errors="surrogatepass"),
        delay=wait_s,
        priority=record.priority,
        dedup_id=record.id,
        group=record.group or None,
        key=key,
        if_exists="replace" if record.replaces else "keep",
    )


def _is_outdated(record: Record, waiting: Record) -> bool:
    times = [timestamp(one.times["enqueued_at"]) for one in (record, waiting)]
    return record.replaces and times[0] < times[1]
