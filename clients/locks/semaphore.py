"""Semaphores of the whole cluster.

The law: a permit belongs to the session that took it and goes back with it. So a permit that was
lost is never given back a second time: releasing it raises `LockLost`.
"""

from __future__ import annotations

from operator import index
from types import TracebackType
from typing import NamedTuple

from ...protocols.coordination.messages import (
    Given,
    GivePermits,
    InspectSemaphore,
    Permitted,
    SemaphoreState,
    TakePermit,
)
from ...protocols.errors import Code, definite
from ...protocols.plugin import Failure
from ..arguments import bounded, check_name
from ..core.core import Call
from ..core.records import Session
from ..errors import CoterieError, LockLost, Timeout, result_of
from ..runtime.clock import now
from ..runtime.driver import Driver
from ..runtime.loop_thread import LoopThread, holder
from ..runtime.sync_api import giving_back, mirrored

GIVEN_MAX = 1_000
"""Permits given back by one command."""

TOO_MANY = "Semaphore released too many times"


class Permit(NamedTuple):
    """A permit in hand. `holder`: the thread or task that took it."""

    session: Session
    number: int
    holder: object


class AsyncSemaphore:
    """A semaphore for asyncio, made by `AsyncClient.semaphore` and `bounded_semaphore`."""

    def __init__(self, driver: Driver, name: str, value: int, bounded: bool) -> None:
        check_name(name, "semaphore")
        if value < 0:
            raise ValueError("semaphore initial value must be >= 0")
        self.name = name
        self._driver = driver
        self._value = value
        self._bounded = bounded

    async def acquire(self, blocking: bool = True, timeout: float | None = None) -> bool:
        """Take a permit; false if none was had in `timeout` seconds, or at once if not
        `blocking`. Raises ValueError if the semaphore was made otherwise."""
        if not blocking and timeout is not None:
            raise ValueError("can't specify timeout for non-blocking acquire")
        limit = bounded(timeout) if blocking else 0
        waits = limit != 0
        operation = TakePermit(self.name, self._value, self._bounded, waits)
        call = Call("coordination", operation, None, waits)
        if waits and limit != -1:
            call.deadline = now() + limit
        result = await self._driver.request(call)
        if type(result) is Permitted and call.session is not None:
            permit = Permit(call.session, result.permit, holder())
            self._driver.permits.setdefault(self.name, []).append(permit)
            return True
        try:
            result_of(result)
        except Timeout:
            return False
        raise CoterieError(f"the cluster answered {result!r} to an acquire")

    async def release(self, n: int = 1) -> None:
        """Give back `n` permits. Raises ValueError for more than a bounded semaphore gave out,
        `LockLost` for permits that went with their session."""
        n = index(n)
        if n < 1:
            raise ValueError("n must be one or more")
        if self._bounded and n > len(self._driver.permits.get(self.name, ())):
            raise ValueError(TOO_MANY)  # and none is given back
        lost = 0
        while n:
            permits = self._next(min(n, GIVEN_MAX))
            count = len(permits) or min(n, GIVEN_MAX)
            n -= count
            lost += 0 if await self._give(count, permits) else count
        if lost:
            raise LockLost(
                f"{lost} permits of {self.name!r} are lost: they went with their session"
            )

    async def locked(self) -> bool:
        """True if no permit is free."""
        state = result_of(
            await self._driver.request(Call("coordination", InspectSemaphore(self.name)))
        )
        if type(state) is not SemaphoreState:
            raise CoterieError(f"the cluster answered {state!r} of a semaphore")
        return not (state.free if state.exists else self._value)

    async def __aenter__(self) -> bool:
        return await self.acquire()

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        try:
            await self.release()
        except CoterieError as failure:
            if error is None:
                raise
            error.add_note(f"{type(failure).__name__}: {failure}")

    def _next(self, most: int) -> list[Permit]:
        """The oldest permits in hand that are of one session, to give back now, first those of who
        calls; none if there are none: an unbounded semaphore takes more than it gave."""
        held = self._driver.permits.get(self.name, [])
        caller = holder()
        own = [permit for permit in held if permit.holder == caller] or held
        found = [permit for permit in own if permit.session is own[0].session][:most]
        numbers = {permit.number for permit in found}
        self._driver.permits[self.name] = [one for one in held if one.number not in numbers]
        if len(found) == len(held):
            del self._driver.permits[self.name]
        return found

    def _giving(self, count: int, permits: list[Permit]) -> Call:
        """By name: the session may have others, on their way to us or about to be cancelled."""
        numbers = tuple([permit.number for permit in permits])
        operation = GivePermits(self.name, self._value, self._bounded, count, numbers)
        return Call("coordination", operation, session=permits[0].session if permits else None)

    async def _give(self, count: int, permits: list[Permit]) -> bool:
        """False if they were lost."""
        if permits and permits[0].session.is_lost(now()):
            return False
        result = await self._driver.request(self._giving(count, permits))
        if type(result) is Given:
            return True
        if isinstance(result, Failure):
            if permits and result.code is Code.SESSION_EXPIRED:
                return False
            if result.code is Code.NOT_HELD:
                raise ValueError(TOO_MANY)
            if definite(result.code) and permits:  # they are in hand still
                held = self._driver.permits.setdefault(self.name, [])
                held[:0] = permits
        result_of(result)
        raise CoterieError(f"the cluster answered {result!r} to a release")

    def _give_back(self, taken: bool) -> None:
        """Nobody waited for the permit any more."""
        if taken:
            call = self._giving(1, self._next(1))
            call.waits = True
            self._driver.submit(call)


class Semaphore:
    """A semaphore, made by `Client.semaphore` and `bounded_semaphore`; honours
    `threading.Semaphore` and `threading.BoundedSemaphore`."""

    def __init__(self, runner: LoopThread, mirrored: AsyncSemaphore) -> None:
        self.name = mirrored.name
        self._channel = runner
        self._impl = mirrored

    acquire = mirrored(AsyncSemaphore.acquire, AsyncSemaphore._give_back)
    release = giving_back(AsyncSemaphore.release)
    locked = mirrored(AsyncSemaphore.locked)
    __enter__ = mirrored(AsyncSemaphore.__aenter__, AsyncSemaphore._give_back)
    __exit__ = giving_back(AsyncSemaphore.__aexit__)
