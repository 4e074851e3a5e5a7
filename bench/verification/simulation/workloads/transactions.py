"""Transaction workload: takes locks in random order, which causes deadlocks.

A waiting transaction relies on no lock, since it may already be a victim. When it resumes it holds
everything it was granted. A victim holds nothing.
"""

from __future__ import annotations

import random
from typing import Any

from .....protocols.errors import Code
from .....protocols.lock.messages import (
    Abort,
    Acquire,
    AcquireAll,
    BeginTransaction,
    Begun,
    Commit,
    Converted,
    Downgrade,
    Granted,
    GrantedAll,
    Upgrade,
)
from .....protocols.plugin import Failure
from ..checkers.locks import Hold
from ..checkers.suite import Checkers
from ..client import SimulatedClient
from ..scenario import Scenario
from .base import Workload

NAMES = ("x", "y", "z")


class TransactionWorkload(Workload):
    plugin = "lock"

    def __init__(self, client: SimulatedClient, source: random.Random, checkers: Checkers) -> None:
        super().__init__(client, source, checkers)
        self.checker = checkers.locks
        self.first = 0
        """The id of the aborted transaction that this one retries."""
        self.owner = 0
        self.session: Any = None
        self.grants: dict[str, int] = {}
        self.holds: dict[str, Hold] = {}
        self.steps = 0

    @classmethod
    def draw(cls, scenario: Scenario, source: random.Random) -> int:
        return 2 if scenario.drawn.detection else 0

    def begin(self) -> None:
        client = self.client
        if client.finishing:
            client.ended()
            return
        operation = BeginTransaction(self.first)
        client.submit("lock", operation, self._begun, waits=True)

    def _begun(self, call: Any) -> None:
        result = call.result
        if type(result) is not Begun:
            self._over()
            return
        self.checker.transactions += 1
        self.owner, self.session = result.transaction, call.session
        self.steps = self.random.randint(1, 5)
        self.client.later(self._step)

    def _step(self) -> None:
        """Send the next request. Held locks are suspended until the response."""
        if self._is_lost():
            self._over()
            return
        self.steps -= 1
        if self.steps < 0:
            self._end()
            return
        operation = self._draw()
        self._suspend(True)
        # A downgrade cannot be undone, so it has no deadline.
        timed = self.random.random() < 0.2 and type(operation) is not Downgrade
        deadline = self.client.now() + self.random.random() * 2.0 if timed else None
        call = self.client.submit(
            "lock",
            operation,
            self._on_response,
            waits=True,
            deadline=deadline,
            session=self.session,
        )
        if self.random.random() < 0.1:
            self.client.later(self._cancel, call)

    def _cancel(self, call: Any) -> None:
        """Cancel the request and continue. Held locks stay suspended until the next response, which
        the core delays until the cancellation is confirmed."""
        if not call.completed:
            call.future = None
            self.client.core.cancel(call, self.client.now())
            self._step()

    def _is_lost(self) -> bool:
        """Whether the client knows that the session expired or the transaction was aborted."""
        return not self.client.session_valid(self.session) or self.owner in self.session.aborted

    def _draw(self) -> Any:
        draw = self.random.random
        missing = [name for name in NAMES if name not in self.grants]
        shared = draw() < 0.4
        if missing and (not self.grants or draw() < 0.7):
            if len(missing) > 1 and draw() < 0.3:
                names = self.random.sample(missing, 2)
                return AcquireAll(tuple(names), shared, owner=self.owner)
            return Acquire(self.random.choice(missing), shared, owner=self.owner)
        name = self.random.choice(sorted(self.grants))
        if self.holds[name].shared:
            return Upgrade(name, self.grants[name])
        # Others may share the lock before the response arrives.
        self.checker.shared(self.holds[name])
        return Downgrade(name, self.grants[name])

    def _on_response(self, call: Any) -> None:
        result, operation = call.result, call.operation
        if type(result) is Failure and result.code is Code.DEADLOCK:
            self.checkers.reached.add("deadlock_victim")
            self.checker.victim(self.owner, result.detail)
            self._over(self.owner)
            return
        if self._is_lost():
            self._over()
            return
        if type(result) is Granted:
            assert isinstance(operation, Acquire)
            self._hold(operation.name, operation.shared, result.grant, result.token)
        elif type(result) is GrantedAll:
            assert isinstance(operation, AcquireAll)
            for place, name in enumerate(operation.names):
                number, token = result.grant + place, result.tokens[place]
                self._hold(name, operation.shared, number, token)
        elif type(result) is Converted and not result.shared:
            assert isinstance(operation, Upgrade)
            hold = self.holds[operation.name]
            if result.token == hold.token:
                # The preceding downgrade was cancelled before it took effect.
                self.checker.alone(hold)
            else:
                hold.ended = True
                self._hold(operation.name, False, result.grant, result.token)
        self._suspend(False)
        self.client.later(self._step)

    def _hold(self, name: str, shared: bool, number: int, token: int) -> None:
        hold = Hold(self.client, name, shared, token, self.session, suspended=True)
        self.grants[name], self.holds[name] = number, hold

    def _suspend(self, suspended: bool) -> None:
        """Suspend or resume all beliefs, including new ones."""
        for hold in self.holds.values():
            was, hold.suspended = hold.suspended, suspended
            if was and not suspended:
                self.checker.granted(hold)

    def _end(self) -> None:
        self._drop_locks()
        ending = Commit(self.owner) if self.random.random() < 0.7 else Abort(self.owner)
        self.client.submit(
            "lock", ending, lambda call: self._over(), waits=True, session=self.session
        )

    def _over(self, first: int = 0) -> None:
        """Start the next transaction, as a retry of the victim `first` if given."""
        self._drop_locks()
        self.first, self.owner = first, 0
        self.client.later(self.begin)

    def _drop_locks(self) -> None:
        for hold in self.holds.values():
            hold.ended = True
        self.grants, self.holds = {}, {}
