"""Times the jobs that a worker cannot run, and so leaves for another worker.

Such a job may be of a newer release, another alias or another framework. It returns to its queue
with a delay that grows with its wait, so it neither spins nor holds up the jobs behind it.

A message's age is not its wait: it may have been deferred, paused, in a backlog, or redriven. So a
header sums up the delays since a worker first left it.
"""

from __future__ import annotations

import math
import re
import time

from ....queues.jitter import with_jitter
from ....queues.message import Message
from .waiting import logger

HEADER, REDRIVEN_HEADER = "coterie-unclaimed", "coterie-redriven"
"""To the queue, a pass is a retry, which ends `is_redriven`. The second header carries that on."""
UNCLAIMED_S = 86_400.0
"""A job that no worker has taken for this long becomes a dead letter."""
DELAY_MIN_S, DELAY_MAX_S = 0.1, 300.0
DELAY_SHARE = 0.25
"""Of the wait so far. A small share gives many tries to a job that few workers can run."""
WARN_EVERY_S = 10.0


class Unclaimed:
    """The jobs that the workers of one framework have left in one queue."""

    def __init__(self) -> None:
        self._warned_at = -math.inf

    def next_pass(self, message: Message, reason: str) -> tuple[float, dict[str, str]] | None:
        """Return the job's next delay and headers, or None if it has waited for too long."""
        if (waited_s := _waited_s(message)) >= UNCLAIMED_S:
            return None
        if time.monotonic() >= self._warned_at + WARN_EVERY_S:
            self._warned_at = time.monotonic()
            logger.warning("Leaving %r for another worker: %s", message, reason)
        delay_s = min(max(waited_s * DELAY_SHARE, DELAY_MIN_S), DELAY_MAX_S)
        delay_s = with_jitter(delay_s, message.token)
        redriven = {REDRIVEN_HEADER: "yes"} if is_redriven(message) else {}
        return delay_s, message.headers | {HEADER: f"{waited_s + delay_s:.3f}"} | redriven


def is_redriven(message: Message) -> bool:
    """Whether a job was a dead letter since its last run."""
    return message._lease.delivery.is_redriven or REDRIVEN_HEADER in message.headers


def without_wait(message: Message) -> dict[str, str]:
    """The headers of a job that a worker has taken."""
    own = HEADER, REDRIVEN_HEADER
    return {name: value for name, value in message.headers.items() if name not in own}


def _waited_s(message: Message) -> float:
    text = message.headers.get(HEADER, "")
    is_current = re.fullmatch(r"[0-9]+\.[0-9]+", text) and not message._lease.delivery.is_redriven
    return float(text) if is_current else 0.0
