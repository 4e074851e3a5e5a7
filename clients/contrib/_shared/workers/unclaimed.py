"""Times the jobs that a worker cannot run, and so leaves for another worker.

Such a job may be of a newer release, another alias or another framework. It returns to its queue
with a delay that grows with its wait, so it neither spins nor holds up the jobs behind it.

A message's age is not its wait: it may have been deferred, in a backlog, or redriven. So a cache
notes when a worker first left it. A young message needs no note, which keeps a shared queue cheap.
"""

from __future__ import annotations

import contextlib
import math
import time

from ....cache.cache import Cache
from ....cache.keys import key
from ....errors import Full
from ....queues.jitter import with_jitter
from ....queues.message import Message
from .waiting import WORKER, logger

UNCLAIMED_S = 86_400.0
"""A job that no worker has taken for this long becomes a dead letter."""
DELAY_MIN_S, DELAY_MAX_S = 0.1, 300.0
DELAY_SHARE = 0.25
"""Of the wait so far. A small share gives many tries to a job that few workers can run."""
YOUNG_S = 10.0
NOTE_TTL_S = 3_600.0
"""If no worker sees the job for this long, as in a paused queue, its wait starts again."""
WARN_EVERY_S = 10.0


class Unclaimed:
    """The jobs that the workers of one framework have left in one queue."""

    def __init__(self, notes: Cache, label: str) -> None:
        self._notes = notes
        self._label = label
        self._warned_at = -math.inf

    def next_delay_s(self, message: Message, reason: str) -> float | None:
        """Return when to offer the job again, or None if it has waited for too long."""
        waited_s = time.time() - message.enqueued_at
        if not 0 <= waited_s < YOUNG_S:
            with contextlib.suppress(Full):  # Its age then gives the delay, but cannot end it.
                if (waited_s := WORKER.call(lambda: self._note(message))) >= UNCLAIMED_S:
                    return None
        if time.monotonic() >= self._warned_at + WARN_EVERY_S:
            self._warned_at = time.monotonic()
            logger.warning("Leaving %r for another worker: %s", message, reason)
        delay_s = min(max(waited_s * DELAY_SHARE, DELAY_MIN_S), DELAY_MAX_S)
        return with_jitter(delay_s, message.token)

    def _note(self, message: Message) -> float:
        """Return the job's wait. A worker that takes the job raises its count of deliveries."""
        name = key(self._label, message.id, message.enqueued_at, message.deliveries)
        now = time.time()
        since = float(self._notes.get(name) or now)
        if now - since >= UNCLAIMED_S:
            self._notes.delete(name)  # A redrive gets a new wait.
        else:
            self._notes.set(name, str(since).encode(), ttl=NOTE_TTL_S)
        return now - since
