"""The client's retry policy: which failures are retried, and after what delay.

Each kind of request has a `RetryPolicy` in the table below. Whoever keeps the failed requests
resends them together when its `RetryTimer` expires.
"""

from __future__ import annotations

import math
import random
from typing import NamedTuple

from ...protocols.errors import Code

KEEPALIVE_S = 0.333
"""Interval of keepalives and of the checks for stalled requests."""

QUIET_S = 3.0
"""The interval of keepalives while nothing changes, and the nodes push what does
(`locating/leader_watch.py`). It bounds the delay after a notification that was lost on a live
connection."""

QUIET_MAX_S = 24.0
"""The longest such interval. It is below `LOG_TIME_AGE_S`."""

KEEPALIVES_MAX = 512
"""Unanswered keepalives to remember."""

SUSPECT_S = 0.2
"""A leader that has not responded for this long triggers leader discovery."""

RESEND_S = 1.0
"""A request with no response is resent after this long, even if the leader answers others."""

UNCOUNTED_BYTES_MAX = 4_096
"""A third party's larger request always counts towards a node's memory for requests."""

LINGER_US = 700_000
"""Long-poll time of a watch. Shorter than `RESEND_S`."""

NOT_AFTER_US = 60_000_000
"""A request without a session may be applied for this much log time after it is first sent."""

LOG_TIME_AGE_S = 30.0
"""A log time reported longer ago than this is too old to compute `not_after_us` from."""

NEVER = float("inf")
"""The value of a timer that is not set."""

LONG_AGO = float("-inf")
"""The time of an event that has not happened."""

DOUBLINGS_MAX = 32
"""Reaches every `max_s`, and keeps the power from overflowing."""


def next_keepalive(sent_at: float, within_s: float) -> float:
    """When to renew what was last renewed at `sent_at`, and must be again `within_s` later.

    Every interval is `QUIET_S` times a power of two, and ends on its multiple. So all that a client
    renews at a node leaves in one message. The clients of a host share a clock, so theirs also
    arrive together, and share the node's turns and log entries.
    """
    doublings = math.floor(math.log2(min(within_s, QUIET_MAX_S) / QUIET_S))
    interval_s = math.ldexp(QUIET_S, doublings)
    return (sent_at // interval_s + 1) * interval_s


class RetryPolicy(NamedTuple):
    """Retry after the failures in `codes`, with exponential backoff and jitter.

    The delay starts at `delay_s`. With `max_s`, it doubles with each attempt up to that limit.
    With `jitter_from_s`, a random time between that and the delay is used instead.
    """

    delay_s: float
    max_s: float | None = None
    jitter_from_s: float | None = None
    codes: tuple[Code, ...] = ()

    def delay(self, source: random.Random | None, attempt: int = 0) -> float:
        """Return the seconds to wait. Only jitter needs a `source`."""
        delay_s = min(self.delay_s * 2.0 ** min(attempt, DOUBLINGS_MAX), self.max_s or self.delay_s)
        if self.jitter_from_s is None:
            return delay_s
        assert source is not None
        return source.uniform(self.jitter_from_s, delay_s)


NOT_LEADING = (Code.NOT_LEADER, Code.LEADER_LOST, Code.UNKNOWN_GROUP)
RETRYABLE = (*NOT_LEADING, Code.BUSY, Code.DISK_FULL)
"""Failures after which a request to a leader is resent under the same sequence number."""

RETRIED_BY_CACHER = (*NOT_LEADING, Code.BUSY)
"""A near cache retries after these failures on its own schedule."""

REDIRECT = RetryPolicy(0.02, jitter_from_s=0.005, codes=RETRYABLE)
"""Applies unless the group's policy for a busy leader does."""
CONTROL_BUSY = RetryPolicy(0.1, jitter_from_s=0.005, codes=(Code.BUSY, Code.DISK_FULL))
PARTITION_BUSY = RetryPolicy(0.1, max_s=0.8, jitter_from_s=0.005, codes=(Code.BUSY,))
SESSION_KEEPALIVE = RetryPolicy(0.06, jitter_from_s=0.02, codes=NOT_LEADING)
NODE_READ = RetryPolicy(
    0.05, jitter_from_s=0.005, codes=(Code.BUSY, Code.NOT_LEADER, Code.UNSUPPORTED)
)
"""The last two codes come from a former home, or from a cluster that is partly upgraded."""
OVERLOADED_READ = RetryPolicy(0.1, max_s=0.8, jitter_from_s=0.005)
SETTLEMENT = RetryPolicy(KEEPALIVE_S, codes=(*RETRYABLE, Code.STALE_REQUEST))
"""A settlement is idempotent, so it is also submitted again after it has expired."""
HOME_SEARCH = RetryPolicy(0.02, max_s=2.0)
LEADER_SEARCH = RetryPolicy(0.15, jitter_from_s=0.05)
LEADER_SEARCH_SOON = RetryPolicy(0.06, jitter_from_s=0.02)
LEADER_WATCH = RetryPolicy(1.0, max_s=60.0)
DEADLOCK_VICTIM = RetryPolicy(0.01, max_s=1.0, jitter_from_s=0.0)


class RetryTimer:
    """When a batch of failed requests is due. `attempts` counts the backoff's doublings."""

    __slots__ = ("at", "attempts")

    def __init__(self) -> None:
        self.at = NEVER
        self.attempts = 0

    def start(self, policy: RetryPolicy, source: random.Random | None, now: float) -> None:
        """Start the timer unless it is running. Later failures join the batch."""
        if self.at == NEVER:
            self.at = now + policy.delay(source, self.attempts)
            if policy.max_s is not None:
                self.attempts += 1

    def advance(self, policy: RetryPolicy, source: random.Random, now: float) -> None:
        """Start the timer, or bring it forward if a new delay ends sooner."""
        self.at = min(self.at, now + policy.delay(source))

    def expire(self, now: float) -> bool:
        """Stop the timer and return True if it is due."""
        if now < self.at:
            return False
        self.at = NEVER
        return True

    def reset(self) -> None:
        self.at, self.attempts = NEVER, 0
