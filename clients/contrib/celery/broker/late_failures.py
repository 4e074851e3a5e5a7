# mypy: allow-untyped-calls
"""Tells a queue of the failure of a task that was acked before it ran, as is Celery's default.

A queue learns of a failure only from a lease, and keeping each task's lease would slow all tasks
(worker/outcomes.py). So the task is put again, with its failure in a header of the message. The
worker that receives this does not run it, but settles it with that failure.

| Header | The message | Its settlement |
|---|---|---|
| `FAILED` | A copy of a task that has no retry left | A reject. After a redrive, it runs |
| `RETRIED` | Celery's own copy for a retry, without a delay | A retry, due at the task's ETA |
"""

from __future__ import annotations

from typing import Any

from kombu.utils import json
from msgspec.structs import replace

from .....protocols.queue.messages import Row
from ....queues.requests import make_row
from ..options import PRIORITY_MAX

FAILED, RETRIED = "coterie-failed", "coterie-retried"
ROUTE = "route"
"""Replaces a failed task's `delivery_info`. Without that, a worker of 0.9 rejects the copy too."""


def failed_row(body: bytes, failure: str) -> Row:
    """It goes first, so that a backlog hides no failure."""
    payload = json.loads(body)
    properties = payload["properties"]
    properties[ROUTE] = properties.pop("delivery_info")
    return make_row(json.dumps(payload).encode(), priority=PRIORITY_MAX, headers={FAILED: failure})


def restore(properties: dict[str, Any]) -> None:
    """Make the copy of a failed task fit to run."""
    properties["delivery_info"] = properties.pop(ROUTE)


def retried_row(row: Row, failure: str) -> Row:
    return replace(row, delay_us=0, headers=((RETRIED, failure),))
