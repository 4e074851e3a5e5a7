"""Lock workload. A client relies on a lock until it releases it or its session may have expired."""

from __future__ import annotations

import random

from .....clients.core.core import Call
from .....protocols.lock.messages import Acquire, Granted, Release
from ..checkers.locks import Hold
from ..scenario import Scenario
from .base import Workload

NAMES = ("a", "b", "c")
LONG_S = 3.0
"""Some locks are held for about a session TTL."""


class LockWorkload(Workload):
    plugin = "lock"

    @classmethod
    def draw(cls, scenario: Scenario, source: random.Random) -> int:
        return source.choice((1, 1, 2, 0))

    def begin(self) -> None:
        """Acquire, hold and release a lock. Some acquires are cancelled."""
        if self.client.finishing:
            self.client.ended()
            return
        draw = self.random.random
        wait = draw() < 0.8
        operation = Acquire(self.random.choice(NAMES), shared=draw() < 0.3, wait=wait)
        deadline = self.client.now() + draw() * 2.0 if wait and draw() < 0.4 else None
        call = self.client.submit("lock", operation, self._acquired, waits=wait, deadline=deadline)
        if draw() < 0.1:
            self.client.later(self._cancel, call)

    def _cancel(self, call: Call) -> None:
        """Cancel the request, as a cancelled task would."""
        if not call.completed:
            call.future = None
            self.client.core.cancel(call, self.client.now())
            self.client.later(self.begin)

    def _acquired(self, call: Call) -> None:
        result, session = call.result, call.session
        if type(result) is not Granted or session is None or not self.client.session_valid(session):
            self.client.later(self.begin)
            return
        operation = call.operation
        assert isinstance(operation, Acquire)
        hold = Hold(self.client, operation.name, operation.shared, result.token, session)
        self.checkers.locks.granted(hold)
        if self.random.random() < 0.15:
            self.client.after(self.random.random() * LONG_S, self._release, call, hold)
        else:
            self.client.later(self._release, call, hold)

    def _release(self, call: Call, hold: Hold) -> None:
        hold.ended = True
        operation = Release(hold.name, call.result.grant)
        self.client.submit("lock", operation, self._released, waits=True, session=call.session)

    def _released(self, call: Call) -> None:
        self.client.later(self.begin)
