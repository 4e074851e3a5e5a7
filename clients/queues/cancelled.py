"""Reads the jobs that a queue with `keep_cancelled` keeps for the workers of a task framework."""

from __future__ import annotations

from collections.abc import Sequence

from ...protocols.queue.messages import ClaimCancelled, Counted, Peek
from ..runtime.sync_api import blocking
from .queue import AsyncQueue, Queue
from .views import PeekedMessage

PAGE = 50


async def next_cancelled(queue: AsyncQueue, done: Sequence[PeekedMessage]) -> list[PeekedMessage]:
    """Forget those that are `done`, and return the next. Another client's claim leaves none.

    The `reason` of each is "cancelled" or "replaced". An idle queue gets no log entry.
    """
    if not done and not await queue._peeked(Peek(queue.name, cancelled=True)):
        return []
    claim = ClaimCancelled(queue.name, tuple(int(one.id) for one in done))
    if not (await queue._request(claim, Counted, Counted(0))).count:
        return []
    return await queue._peeked(Peek(queue.name, PAGE, cancelled=True))


class CancelledJobs:
    """`next_cancelled` for a sync client's queue."""

    def __init__(self, queue: Queue) -> None:
        self._impl = queue._impl

    next = blocking(next_cancelled)
