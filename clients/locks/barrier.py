"""Barriers of the whole cluster.

The law: all parties pass together or none does. A party that waits no longer, because its time is
up or its session ended, breaks the barrier for all, until it is reset. Whether it has passed is for
the cluster to say, also once its time is up.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from types import TracebackType

from ...protocols.coordination.messages import (
    BarrierState,
    BreakBarrier,
    InspectBarrier,
    Passed,
    ResetBarrier,
    WaitBarrier,
)
from ...protocols.errors import Code
from ...protocols.plugin import Failure, Message
from ..arguments import bounded, check_name
from ..core.calls import RESPONSE_GRACE_S
from ..core.core import Call
from ..errors import BrokenBarrier, CoterieError, Indeterminate, result_of
from ..runtime.driver import Driver
from ..runtime.loop_thread import LoopThread
from ..runtime.sync_api import mirrored

BREAK_S = 1.0
"""Who waits no longer is told so long after his time at the latest, whether or not it is known what
became of the others. The barrier breaks all the same."""


class AsyncBarrier:
    """A barrier for asyncio, made by `AsyncClient.barrier`."""

    def __init__(self, driver: Driver, name: str, parties: int, timeout: float | None) -> None:
        check_name(name, "barrier")
        if parties < 1:
            raise ValueError("parties must be > 0")
        bounded(timeout)
        self.name = name
        self.parties = parties
        """How many must arrive."""
        self._driver = driver
        self._timeout = timeout

    @property
    def n_waiting(self) -> Awaitable[int]:
        """How many wait now; to be awaited."""
        return self._waiting()

    @property
    def broken(self) -> Awaitable[bool]:
        """Whether the barrier is broken; to be awaited."""
        return self._broken()

    async def wait(self, timeout: float | None = None) -> int:
        """Wait for all parties; a number from 0 to parties - 1, another one for each. Raises
        `BrokenBarrier`, also when `timeout` (or the barrier's own) is over."""
        limit = bounded(self._timeout if timeout is None else timeout)
        operation = WaitBarrier(self.name, self.parties)
        call = Call("coordination", operation, self._driver.future(), True)
        call.queued = self._driver.future()
        self._driver.submit(call)
        try:
            wanted_s = None if limit == -1 else max(limit, RESPONSE_GRACE_S)
            await asyncio.wait([call.future], timeout=wanted_s)
            late = not call.completed
            async with asyncio.timeout(BREAK_S if late else None):
                if late:
                    await self._run_out(call)
                result = await call.future
        except TimeoutError:
            self._driver.cancel(call)
            raise Indeterminate(
                f"not all came to the barrier {self.name!r} in {limit:g} s, as far as is known; "
                "the cluster does not answer"
            ) from None
        except BaseException:
            self._driver.cancel(call)
            raise
        if type(result) is Passed:
            return result.index
        if isinstance(result, Failure) and result.code is Code.SESSION_EXPIRED:
            raise BrokenBarrier(f"the barrier {self.name!r} is broken: our session ended")
        if late and isinstance(result, Failure) and result.code is Code.BROKEN_BARRIER:
            raise BrokenBarrier(
                f"the barrier {self.name!r} is broken: not all came in {limit:g} s; reset() "
                "mends it"
            )
        result_of(result)
        raise CoterieError(f"the cluster answered {result!r} at a barrier")

    async def __aenter__(self) -> int:
        return await self.wait()

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        """Nothing: as with `asyncio.Barrier`, only the way in waits for the others."""

    async def reset(self) -> None:
        """Mend the barrier; who waits now gets `BrokenBarrier`."""
        await self._state(ResetBarrier(self.name, self.parties))

    async def abort(self) -> None:
        """Break the barrier: who waits or comes gets `BrokenBarrier`, until `reset`."""
        await self._state(BreakBarrier(self.name, self.parties))

    async def _run_out(self, call: Call) -> None:
        """The time of a wait is up: break its round, unless all have come to it."""
        call.waits = False  # until its number is known, silence ends it as any other call
        await call.queued
        if not call.completed:
            call.waits = True
            breaking = BreakBarrier(self.name, self.parties, call.wait)
            try:
                await self._state(breaking)
            except BaseException:  # the cluster is silent: it is broken as soon as it is not
                self._driver.submit(Call("coordination", breaking, None, True))
                raise

    async def _waiting(self) -> int:
        return (await self._state(InspectBarrier(self.name))).waiting

    async def _broken(self) -> bool:
        return (await self._state(InspectBarrier(self.name))).broken

    async def _state(self, operation: Message) -> BarrierState:
        state = result_of(await self._driver.request(Call("coordination", operation)))
        if type(state) is not BarrierState:
            raise CoterieError(f"the cluster answered {state!r} of a barrier")
        return state


class Barrier:
    """A barrier, made by `Client.barrier`; honours `threading.Barrier`."""

    def __init__(self, runner: LoopThread, mirrored: AsyncBarrier) -> None:
        self.name = mirrored.name
        self.parties = mirrored.parties
        self._channel = runner
        self._impl = mirrored

    wait = mirrored(AsyncBarrier.wait)
    reset = mirrored(AsyncBarrier.reset)
    abort = mirrored(AsyncBarrier.abort)
    _waiting = mirrored(AsyncBarrier._waiting)
    _broken = mirrored(AsyncBarrier._broken)

    @property
    def n_waiting(self) -> int:
        """How many wait now."""
        return self._waiting()

    @property
    def broken(self) -> bool:
        """Whether the barrier is broken."""
        return self._broken()
