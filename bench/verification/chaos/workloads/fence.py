"""The fences of the cluster: registers that keep the greatest token they were shown.

What was acknowledged once must refuse all lower tokens for ever, also over rounds. Tokens come from
the clock, some a little late. That alone would heal whatever a fault made the cluster forget; so
there are many fences, and every other time one is shown the token just below the last that passed.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, cast

from .....clients.errors import CoterieError, StaleToken
from ...histories.history import Record
from ...histories.linearizability import State
from ...histories.models import Fence, Rising
from ..log import now
from . import Judged
from .checking import ByModel

if TYPE_CHECKING:
    from ..client import Work

KEYS = 48
LATE_MS = 40
BELOW = 0.5
"""How often a fence is shown what it must refuse."""


class Fences:
    """`Workload`."""

    def __init__(self) -> None:
        self._judge = ByModel(Fence(), _carry, late=True)
        self._passed: dict[str, int] = {}

    def judge(self, records: Sequence[Record]) -> Judged:
        return self._judge.judge(records)

    async def work(self, work: Work) -> None:
        while work.goes_on:
            await self._check(work)
            await work.rest(0.02)

    async def _check(self, work: Work) -> None:
        # The tasks of a process know of each other what has passed.
        source, key = work.source, f"chaos/fence{work.source.randrange(KEYS)}"
        token = now() // 1_000_000 - source.randrange(LATE_MS)
        if key in self._passed and source.random() < BELOW:
            token = self._passed[key] - 1
        asked = work.begin(key, "check", token=token)
        try:
            await work.client.fence(key).check(token)
        except StaleToken:
            work.log.done(asked, False)
        except CoterieError as error:
            work.log.failed(asked, error)
        else:
            work.log.done(asked, True)
            self._passed[key] = token

    async def finish(self, work: Work) -> None:
        """Nothing is left to do."""


def make() -> Fences:
    return Fences()


def _carry(state: State, records: Sequence[Record]) -> State:
    """It is at least what was acknowledged: greater than one less."""
    highest, known = cast(Rising, state)
    passed = [cast(int, r.arguments["token"]) for r in records if r.result is True]
    least = max([highest if known else highest + 1, *passed])
    return least - 1, False
