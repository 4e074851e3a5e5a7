"""Keeps kombu's retry loops from waiting for one timeout after another.

| kombu's loop | What ends it |
|---|---|
| A publish with a retry policy | The policy. After a timeout, the breaker fails each attempt |
| A transient message, which has no limit | `OperationalError` when kombu reconnects |
| Opening the default channel | `max_retries`, which defaults to 0 after a failure |
| `ensure_connection` | The caller, who wants to wait |

A worker's loops are not cut short, because it would exit on `OperationalError`.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Any

from kombu.exceptions import OperationalError

from ....errors import NO_RESPONSE_ERRORS
from ..._shared.breaker import Breaker
from ..retries import in_worker


class RetryGuard:
    """Its state is kept on the kombu connection, which gets a new transport when it reconnects."""

    def __init__(self, connection: Any, breaker: Breaker) -> None:
        self._connection = connection
        self._breaker = breaker

    @contextlib.contextmanager
    def connecting(self) -> Iterator[None]:
        state = vars(self._connection)
        final = state.pop("_coterie_last_attempt", False)
        try:
            # A new connection waits in full: after a quick failure, kombu would sleep for longer.
            with self.calling(probe="_coterie_has_failed" in state):
                yield
        except NO_RESPONSE_ERRORS as error:
            if final:
                raise OperationalError(str(error)) from error
            raise

    @contextlib.contextmanager
    def calling(self, *, transient: bool = False, probe: bool = True) -> Iterator[None]:
        """Wrap calls to the cluster. Control commands, events and Socket.IO are `transient`."""
        try:
            if probe:
                self._breaker.check()
            with self._breaker.watch():
                yield
        except NO_RESPONSE_ERRORS:
            self._connection._coterie_has_failed = True
            if not in_worker():
                self._connection._coterie_last_attempt = transient
                self._connection.transport_options.setdefault("max_retries", 0)
            raise
