"""Cluster-wide semaphores.

The cluster frees a session's permits when it ends, so a lost permit must not be released again.
"""

from __future__ import annotations

from operator import attrgetter
from types import TracebackType

from ...protocols.coordination.messages import (
    AcquirePermit,
    InspectSemaphore,
    PermitAcquired,
    PermitsReleased,
    ReleasePermits,
    SemaphoreState,
)
from ...protocols.errors import Code, definite
from ...protocols.plugin import Failure
from ..arguments import Duration, check_blocking, check_integer, check_name, timeout_limit
from ..core.core import Call
from ..errors import CoterieError, LockLost, Timeout, expect, unexpected
from ..runtime.channel import Channel, on_loop
from ..runtime.pickling import Named
from ..runtime.sync_api import blocking
from .holder import Holder, Releaser
from .holdings import Holdings, Permit

RELEASE_MAX = 1_000
"""Permits released per command."""

TOO_MANY = "Semaphore released too many times"


class AsyncSemaphore(Named):
    """A cluster-wide `asyncio.Semaphore`, from `AsyncClient.semaphore` or `bounded_semaphore`.

    Permits are freed when the session that acquired them ends.

    ```python
    async with client.semaphore("downloads", 4):
        download()
    ```
    """

    def __init__(self, channel: Channel, name: str, value: int, bounded: bool) -> None:
        check_name(name, "semaphore")
        value = check_integer("value", value)
        if value < 0:
            raise ValueError("semaphore initial value must be >= 0")
        self.name = name
        self._channel = channel
        self._driver = channel.driver
        self._permits = channel.driver.state(Holdings).permits
        self._value = value
        self._bounded = bounded

    async def acquire(self, blocking: bool = True, timeout: Duration | None = None) -> bool:
        """Acquire a permit. Return False after `timeout` seconds, or at once if not `blocking`.

        Raises `SettingsDiffer` if the semaphore exists with another value or kind.
        """
        check_blocking("blocking", blocking)
        if not blocking and timeout is not None:
            raise ValueError("can't specify timeout for non-blocking acquire")
        limit = timeout_limit(timeout) if blocking else 0
        return await self._acquire(Holder(self._channel, False), blocking, limit) is not None

    @on_loop(undo=lambda self, permit: self._undo_acquire(permit))
    async def _acquire(self, holder: Holder, blocking: bool, limit: float) -> Permit | None:
        waits = limit != 0
        operation = AcquirePermit(self.name, self._value, self._bounded, waits)
        call = Call("coordination", operation, None, waits)
        if waits and limit != -1:
            call.deadline = self._driver.now() + limit
        result = await self._driver.request(call)
        if type(result) is PermitAcquired and call.session is not None:
            permit = Permit(call.session, result.permit, holder)
            self._permits.setdefault(self.name, []).append(permit)
            return permit
        if isinstance(error := unexpected(result), Timeout):
            return None
        raise error

    async def release(self, n: int = 1) -> None:
        """Release `n` permits.

        Raises ValueError if the semaphore is bounded and this client holds fewer, or `LockLost` if
        their session has ended.
        """
        await self._release_for(Releaser(self._channel), n)

    @on_loop(releases=True)
    async def _release_for(self, releaser: Releaser, n: int) -> None:
        n = check_integer("n", n)
        if n < 1:
            raise ValueError("n must be one or more")
        if self._bounded and n > len(self._permits.get(self.name, ())):
            raise ValueError(TOO_MANY)  # before releasing any
        lost = 0
        while n:
            permits = self._pop_permits(releaser, min(n, RELEASE_MAX))
            count = len(permits) or min(n, RELEASE_MAX)
            n -= count
            lost += 0 if await self._release(count, permits) else count
        if lost:
            raise LockLost(f"{lost} permits of {self.name!r} are lost: their session ended")

    async def locked(self) -> bool:
        """Return True if no permit is free."""
        state = expect(
            await self._channel.request(Call("coordination", InspectSemaphore(self.name))),
            SemaphoreState,
        )
        return not (state.free if state.exists else self._value)

    async def __aenter__(self) -> bool:
        holder = Holder(self._channel, True)
        try:
            holder.begin()
            return await self._acquire(holder, True, -1) is not None
        except BaseException:
            holder.end()
            raise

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

    def _pop_permits(self, releaser: Releaser, limit: int) -> list[Permit]:
        """Remove and return the oldest held permits of one session, preferring the caller's own.
        May be empty, since an unbounded semaphore can be released without an acquire."""
        held = self._permits.get(self.name, [])
        own = releaser.own(held, attrgetter("holder")) or held
        own = [permit for permit in own if not permit.inherited] or own
        found = [permit for permit in own if permit.session is own[0].session][:limit]
        self._forget(found)
        return found

    def _forget(self, permits: list[Permit]) -> None:
        holders = {permit.holder for permit in permits}
        for holder in holders:
            holder.end()
        held = self._permits.get(self.name, ())
        self._permits[self.name] = [one for one in held if one.holder not in holders]
        if not self._permits[self.name]:
            del self._permits[self.name]

    def _release_call(self, count: int, permits: list[Permit]) -> Call:
        """Release by number: the session may own other permits that are in flight or being
        cancelled."""
        numbers = tuple([permit.number for permit in permits])
        operation = ReleasePermits(self.name, self._value, self._bounded, count, numbers)
        return Call("coordination", operation, session=permits[0].session if permits else None)

    async def _release(self, count: int, permits: list[Permit]) -> bool:
        """Return False if the permits were lost."""
        if permits and permits[0].session.is_lost(self._driver.now()):
            return False
        result = await self._driver.request(self._release_call(count, permits))
        if type(result) is PermitsReleased:
            return True
        if isinstance(result, Failure):
            if permits and result.code is Code.SESSION_EXPIRED:
                return False
            if result.code is Code.NOT_HELD:
                raise ValueError(TOO_MANY)
            if definite(result.code) and permits:  # still held
                held = self._permits.setdefault(self.name, [])
                held[:0] = permits
        raise unexpected(result)

    def _undo_acquire(self, permit: Permit | None) -> None:
        """Release a permit that arrived after its caller was interrupted."""
        if permit is not None:
            self._forget([permit])
            call = self._release_call(1, [permit])
            call.waits = True
            self._driver.submit(call)


class Semaphore:
    """A cluster-wide `threading.Semaphore`, from `Client.semaphore` or `bounded_semaphore`.

    Permits are freed when the session that acquired them ends. The semaphore and its `value` exist
    until all sessions that have used it have ended.

    ```python
    with client.semaphore("downloads", 4):
        download()
    ```
    """

    def __init__(self, impl: AsyncSemaphore) -> None:
        self.name = impl.name
        self._impl = impl

    acquire = blocking(AsyncSemaphore.acquire)
    release = blocking(AsyncSemaphore.release, releases=True)
    locked = blocking(AsyncSemaphore.locked)
    __enter__ = blocking(AsyncSemaphore.__aenter__)
    __exit__ = blocking(AsyncSemaphore.__aexit__, releases=True)
