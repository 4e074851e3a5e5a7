"""Nested `with` blocks, which deadlock with each other and with transactions.

Unlike a transaction, a block relies on its lock at all times: while it waits, and as a victim.
"""

from __future__ import annotations

import random
from typing import Any

from .....protocols import features
from .....protocols.errors import Code
from .....protocols.lock.messages import Acquire, Converted, Granted, Release, Upgrade
from .....protocols.plugin import Failure
from ..checkers.locks import Hold
from ..checkers.suite import Checkers
from ..client import SimulatedClient
from ..scenario import Scenario
from .base import Workload
from .transactions import NAMES


class BlockWorkload(Workload):
    plugin = "lock"

    def __init__(self, client: SimulatedClient, source: random.Random, checkers: Checkers) -> None:
        super().__init__(client, source, checkers)
        self.session: Any = None
        self.blocks: dict[int, Hold] = {}
        """By grant, outermost first."""

    @classmethod
    def draw(cls, scenario: Scenario, source: random.Random) -> int:
        return 1 if scenario.drawn.detection else 0

    def begin(self) -> None:
        if self.client.finishing:
            self.client.ended()
        else:
            self.client.submit("lock", self._acquire(), self._on_response, waits=True)

    def _acquire(self) -> Acquire:
        held = [hold.name for hold in self.blocks.values()]
        name = self.random.choice([name for name in NAMES if name not in held])
        return Acquire(name, self.random.random() < 0.4, owner=next(iter(self.blocks), 0))

    def _step(self) -> None:
        client, draw = self.client, self.random.random
        may_nest = len(self.blocks) < len(NAMES) and client.session_valid(self.session)
        if not may_nest or not self.session.supports(features.VICTIMS_KEEP_LOCKS) or draw() < 0.3:
            self._leave()
            return
        number, hold = list(self.blocks.items())[-1]
        client.submit(
            "lock",
            Upgrade(hold.name, number) if hold.shared and draw() < 0.3 else self._acquire(),
            self._on_response,
            waits=True,
            deadline=client.now() + 2 * draw() if draw() < 0.2 else None,
            session=self.session,
            keeps_locks=True,
        )

    def _on_response(self, call: Any) -> None:
        result, self.session = call.result, call.session
        if type(result) in (Granted, Converted) and self.client.session_valid(self.session):
            if type(result) is Converted:
                self.blocks[result.grant].ended = True
            shared = type(result) is Granted and call.operation.shared
            hold = Hold(self.client, call.operation.name, shared, result.token, self.session)
            self.blocks[result.grant] = hold
            self.checkers.locks.granted(hold)
            self.client.later(self._step)
            return
        if self.blocks and type(result) is Failure and result.code is Code.DEADLOCK:
            self.checkers.reached.add("deadlock_in_block")
            self.checkers.locks.victim(next(iter(self.blocks)), result.detail)
        self.client.later(self._leave)

    def _leave(self, released: object = None) -> None:
        """End the blocks, from the inside out."""
        if not self.blocks:
            self.client.later(self.begin)
            return
        number, hold = self.blocks.popitem()
        hold.ended = True
        release = Release(hold.name, number)
        self.client.submit("lock", release, self._leave, waits=True, session=hold.session)
