"""Fence workload. Once a fence accepted a token it must reject all lower ones, across rounds.

Tokens come from the clock. Rising tokens alone would mask lost state, so there are many fences, and
half of the checks use a token just below the last accepted one.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import cast

from .....clients.errors import StaleToken
from ...histories.history import Record
from ...histories.linearizability import State
from ...histories.models import Fence, Rising
from ...histories.store_losses import Loss
from ..log import now
from .base import CheckResult, Work, Workload
from .checking import ModelChecker

KEYS = 48
LATE_MS = 40
BELOW = 0.5
"""The share of checks that must be rejected."""


class FenceWorkload(Workload):
    def __init__(self) -> None:
        self._checker = ModelChecker(Fence(), _carry, late=True)
        self._passed: dict[str, int] = {}

    def check(self, records: Sequence[Record], losses: Sequence[Loss] = ()) -> CheckResult:
        return self._checker.check(records)

    async def work(self, work: Work) -> None:
        while work.running:
            await self._check(work)
            await work.rest(0.02)

    async def _check(self, work: Work) -> None:
        # The tasks of a process share the accepted tokens.
        source, key = work.source, f"chaos/fence{work.source.randrange(KEYS)}"
        token = now() // 1_000_000 - source.randrange(LATE_MS)
        if key in self._passed and source.random() < BELOW:
            token = self._passed[key] - 1
        with work.attempt(key, "check", token=token) as record:
            try:
                await work.client.fence(key).check(token)
            except StaleToken:
                work.log.done(record, False)
            else:
                work.log.done(record, True)
                self._passed[key] = token


def _carry(state: State, records: Sequence[Record]) -> State:
    """The next round starts at or above the highest acknowledged token."""
    highest, known = cast(Rising, state)
    passed = [cast(int, r.arguments["token"]) for r in records if r.result is True]
    least = max([highest if known else highest + 1, *passed])
    return least - 1, False
