"""Cluster-wide barriers.

All parties pass or none does. The cluster decides whether a party passed, even after that party's
timeout.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable
from types import TracebackType

from ...bus import timers
from ...protocols.coordination.messages import (
    BarrierPassed,
    BarrierState,
    BreakBarrier,
    InspectBarrier,
    ResetBarrier,
    WaitBarrier,
)
from ...protocols.errors import Code
from ...protocols.plugin import Failure, Message
from ..arguments import Duration, check_integer, check_name, timeout_limit
from ..core.calls import RESPONSE_GRACE_S
from ..core.core import Call
from ..errors import BrokenBarrier, Indeterminate, expect, unexpected
from ..runtime.channel import Channel, on_loop
from ..runtime.pickling import Named
from ..runtime.sync_api import blocking

BREAK_S = 1.0
"""How long after its timeout a waiter waits to learn the outcome. The barrier breaks either way."""


class AsyncBarrier(Named):
    """A cluster-wide `asyncio.Barrier`, from `AsyncClient.barrier`.

    A party that times out or loses its session breaks the barrier until `reset`.

    ```python
    if await client.barrier("start", parties=3).wait() == 0:
        print("all three have arrived")
    ```
    """

    def __init__(self, channel: Channel, name: str, parties: int, timeout: Duration | None) -> None:
        check_name(name, "barrier")
        parties = check_integer("parties", parties)
        if parties < 1:
            raise ValueError("parties must be > 0")
        timeout_limit(timeout)
        self.name = name
        self.parties = parties
        """The number of parties needed to pass."""
        self._channel = channel
        self._driver = channel.driver
        self._timeout = timeout

    @property
    def n_waiting(self) -> Awaitable[int]:
        """The number of parties now waiting. Await it."""
        return self._waiting()

    @property
    def broken(self) -> Awaitable[bool]:
        """Whether the barrier is broken. Await it."""
        return self._broken()

    async def wait(self, timeout: Duration | None = None) -> int:
        """Wait for all parties and return a distinct index from 0 to `parties - 1`.

        Raises `BrokenBarrier` if the barrier breaks or `timeout` (by default the barrier's)
        expires, and `Indeterminate` if the cluster is unreachable at that time.
        """
        return await self._arrive(timeout_limit(self._timeout if timeout is None else timeout))

    @on_loop()
    async def _arrive(self, limit: float) -> int:
        operation = WaitBarrier(self.name, self.parties)
        call = Call("coordination", operation, self._driver.future(), True)
        call.queued = self._driver.future()
        self._driver.submit(call)
        try:
            assert self._driver.core is not None
            lengthen = self._driver.core.nodes.allow_for_latency
            wanted_s = None if limit == -1 else max(limit, lengthen(RESPONSE_GRACE_S))
            with contextlib.suppress(TimeoutError):
                async with timers.timeout(wanted_s):
                    await asyncio.wait([call.future])
            late = not call.completed
            # Two requests in a row: the arrival, then the break.
            async with timers.timeout(2 * lengthen(BREAK_S / 2) if late else None):
                if late:
                    await self._break_on_timeout(call)
                result = await call.future
        except TimeoutError:
            self._driver.cancel(call)
            raise Indeterminate(
                f"the wait at the barrier {self.name!r} timed out after {limit:g} s and "
                "the cluster does not answer, so the others may have passed; try 'coterie status'"
            ) from None
        except BaseException:
            self._driver.cancel(call)
            raise
        if type(result) is BarrierPassed:
            return result.index
        if isinstance(result, Failure) and result.code is Code.SESSION_EXPIRED:
            raise BrokenBarrier(f"the barrier {self.name!r} is broken: our session ended")
        if late and isinstance(result, Failure) and result.code is Code.BROKEN_BARRIER:
            raise BrokenBarrier(
                f"the barrier {self.name!r} is broken: not all parties arrived in {limit:g} s; "
                "call reset() to reuse it"
            )
        raise unexpected(result)

    async def __aenter__(self) -> int:
        return await self.wait()

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        """As with `asyncio.Barrier`, only entering waits."""

    async def reset(self) -> None:
        """Return the barrier to its empty, unbroken state. Current waiters get `BrokenBarrier`."""
        await self._state(ResetBarrier(self.name, self.parties))

    async def abort(self) -> None:
        """Break the barrier. Current and future waiters get `BrokenBarrier` until `reset`."""
        await self._state(BreakBarrier(self.name, self.parties))

    async def _break_on_timeout(self, call: Call) -> None:
        """Break the round of a timed-out wait, unless all parties have arrived."""
        call.waits = False  # until it is queued, an outage fails it like any other call
        await call.queued
        if not call.completed:
            call.waits = True
            breaking = BreakBarrier(self.name, self.parties, call.wait)
            try:
                await self._state(breaking, self._driver)
            except BaseException:  # break it once the cluster is reachable again
                self._driver.submit(Call("coordination", breaking, None, True))
                raise

    async def _waiting(self) -> int:
        return (await self._state(InspectBarrier(self.name))).waiting

    async def _broken(self) -> bool:
        return (await self._state(InspectBarrier(self.name))).broken

    async def _state(self, operation: Message, channel: Channel | None = None) -> BarrierState:
        return expect(
            await (channel or self._channel).request(Call("coordination", operation)), BarrierState
        )


class Barrier:
    """A cluster-wide `threading.Barrier`, from `Client.barrier`.

    A party that times out or loses its session breaks the barrier until `reset`. The barrier exists
    until all sessions that have used it have ended.

    In an `AsyncBarrier`, `n_waiting` and `broken` are awaited too.

    ```python
    if client.barrier("start", parties=3).wait() == 0:
        print("all three have arrived")
    ```
    """

    def __init__(self, impl: AsyncBarrier) -> None:
        self.name = impl.name
        self.parties = impl.parties
        self._impl = impl

    wait = blocking(AsyncBarrier.wait)
    reset = blocking(AsyncBarrier.reset)
    abort = blocking(AsyncBarrier.abort)
    _waiting = blocking(AsyncBarrier._waiting)
    _broken = blocking(AsyncBarrier._broken)

    @property
    def n_waiting(self) -> int:
        """The number of parties now waiting."""
        return self._waiting()

    @property
    def broken(self) -> bool:
        """Whether the barrier is broken."""
        return self._broken()
