"""Lock workload: exclusive and shared locks, conversions, timeouts and session loss.

It checks mutual exclusion as the holders saw it, and that tokens rise, across rounds too.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Sequence
from typing import Any, cast

import msgspec

from .....clients.errors import CoterieError, LockLost, Timeout
from ...histories.history import Record
from ...histories.linearizability import State
from ...histories.models import Held, Lock
from ...histories.store_losses import Loss
from ..log import now
from .base import CheckResult, Work, Workload
from .checking import ModelChecker

KEYS = 6
HOLDS_S = (0.0, 0.0, 0.002, 0.005, 0.005, 0.01, 0.02, 0.1, 0.1, 1.5)
STEP_S = 0.004
"""How often a holder checks that it still has the lock."""


class LockWorkload(Workload):
    tasks_per_thread = 1  # Another task could block the thread on a lock that this one holds.

    def __init__(self) -> None:
        self._checker = ModelChecker(Lock(), _carry, late=False)

    def check(self, records: Sequence[Record], losses: Sequence[Loss] = ()) -> CheckResult:
        return self._checker.check(records)

    async def work(self, work: Work) -> None:
        while work.running:
            await _take(work)
            await work.rest(0.01)


async def _take(work: Work) -> None:
    source = work.source
    key, shared = f"chaos/lock{source.randrange(KEYS)}", source.random() < 0.3
    lock = work.client.lock(key, shared=shared)
    record = work.begin(key, "acquire", shared=shared)
    wait_s = source.choice((0.0, 0.1, 1.0, 5.0))
    try:
        had = await (lock.acquire(timeout=wait_s) if wait_s else lock.acquire(blocking=False))
    except CoterieError as error:
        work.log.failed(record, error)
        return
    if not had:
        work.log.done(record)
        return
    taken = work.log.done(record, lock.token)
    # If the process is killed from here on, the outcome of its release stays unknown.
    held = Holding(work, taken, lock)
    await held.keep(source.choice(HOLDS_S))
    if shared and source.random() < 0.2:
        await held.convert("upgrade")
        await held.keep(0.005)
    if source.random() < 0.1 and (not shared or held.upgraded):
        await held.convert("downgrade")
        await held.keep(0.005)
    await held.release()


class Holding:
    """A held lock. Its release is recorded as invoked at the last moment it was known to be
    held."""

    def __init__(self, work: Work, taken: Record, lock: Any) -> None:
        self._work = work
        self._lock = lock
        self._taken = taken
        self.upgraded = False
        release = work.begin(taken.key, "release", grant=taken.number)
        self._release = self._know(release, cast(int, taken.returned))

    def _know(self, release: Record, held_at: int) -> Record:
        return self._work.log.write(msgspec.structs.replace(release, invoked=held_at))

    def _holds(self) -> bool:
        # Read the clock first: a lock that is not lost afterwards was held at that time.
        moment = now()
        if self._lock.lost:
            return False
        self._release = self._know(self._release, moment)
        return True

    async def keep(self, seconds: float) -> None:
        until = now() + int(seconds * 1e9)
        while self._holds():
            if now() >= until:
                return
            await asyncio.sleep(STEP_S)

    async def convert(self, action: str) -> None:
        if not self._holds():
            return
        log = self._work.log
        record = self._work.begin(self._taken.key, action, grant=self._taken.number)
        try:
            if action == "upgrade":
                grant = await self._lock.upgrade(timeout=0.5)
                log.done(record, grant.token)
                self.upgraded = True
            else:
                await self._lock.downgrade()
                log.done(record)
        except Timeout:
            log.refused(record)
        except LockLost:
            pass  # it may have been converted before it was lost
        except CoterieError as error:
            log.failed(record, error)

    async def release(self) -> None:
        held = self._holds()
        with contextlib.suppress(CoterieError):  # the outcome of the release stays unknown
            await self._lock.release()
            if held:
                self._work.log.done(self._release)


def _carry(state: State, records: Sequence[Record]) -> State:
    """Tokens keep rising, but the last shared token may still be in use."""
    held = cast(Held, state)
    tokens = [cast(int, r.result) for r in records if r.outcome == "done" and r.result is not None]
    last = max([held.token[0], *tokens])
    return Held((last, last >= 0), True, (), False)
