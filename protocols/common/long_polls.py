"""Queries that wait at the leader until their result is new, such as lock watches.

One change can end every poll, and a response can be large. So a turn checks only a few polls, and
the others keep their place. Nothing is replicated: a client can repeat its query at any leader.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Any, NamedTuple

from ..plugin import FOREVER, Failure, Port, Query, Request, Result

LINGER_MAX_US = 2_000_000

POLLS_MAX = 1_000
"""Further requests are answered immediately."""

CHECKS_PER_TURN = 16
CHECKS_PER_RESPONSE = 8
"""What a response counts. One with 1,000 lock events takes about 2 ms."""


class _Poll(NamedTuple):
    request: Request
    query: Query
    until_s: float


class LongPolls:
    """`check` returns a query's result and, unless that is new, the query to repeat.

    `revision` returns a number that changes whenever a result may have changed. Changes within
    `pause_s` of each other share one check of each poll. Each poll adds `pause_per_poll_s`.
    """

    def __init__(
        self,
        check: Callable[[Any], tuple[Result, Query | None]],
        revision: Callable[[], int],
        pause_s: float = 0.0,
        pause_per_poll_s: float = 0.0,
    ) -> None:
        self._check = check
        self._revision = revision
        self._pause_s = pause_s
        self._pause_per_poll_s = pause_per_poll_s
        self._due: deque[_Poll] = deque()
        self._parked: list[_Poll] = []
        """They had no new result at `_seen_revision`, or later."""
        self._seen_revision = 0
        self._paused_until_s = 0.0
        self._first_timeout_s = FOREVER

    def add(self, port: Port, request: Request, query: Query, linger_us: int) -> None:
        if len(self._due) + len(self._parked) >= POLLS_MAX:
            port.reply(request, [self._check(query)[0]])
        else:
            until_s = port.now() + min(linger_us, LINGER_MAX_US) / 1e6
            self._due.append(_Poll(request, query, until_s))

    def deadline(self, now: float) -> float | None:
        """When to call `serve`."""
        if self._due:
            return now
        if not self._parked:
            return None
        if self._revision() == self._seen_revision:
            return self._first_timeout_s
        return min(self._first_timeout_s, max(self._paused_until_s, now))

    def serve(self, port: Port) -> None:
        now = port.now()
        if not self._parked:
            self._seen_revision = self._revision()
        elif self._revision() != self._seen_revision and now >= self._paused_until_s:
            self._seen_revision = self._revision()
            self._paused_until_s = now + self._pause_s + self._pause_per_poll_s * len(self._parked)
            self._unpark(FOREVER)
        elif now >= self._first_timeout_s:
            self._unpark(now)
        checks = 0
        while self._due and checks < CHECKS_PER_TURN:
            request, query, until_s = self._due.popleft()
            result, repeated = self._check(query)
            if repeated is None or now >= until_s:
                checks += CHECKS_PER_RESPONSE
                port.reply(request, [result])
            else:
                checks += 1
                self._parked.append(_Poll(request, repeated, until_s))
                self._first_timeout_s = min(self._first_timeout_s, until_s)

    def fail(self, port: Port, failure: Failure) -> None:
        self._unpark(FOREVER)
        while self._due:
            port.reply(self._due.popleft().request, [failure])

    def _unpark(self, ending_by_s: float) -> None:
        self._due += [poll for poll in self._parked if poll.until_s <= ending_by_s]
        self._parked = [poll for poll in self._parked if poll.until_s > ending_by_s]
        self._first_timeout_s = min([poll.until_s for poll in self._parked], default=FOREVER)
