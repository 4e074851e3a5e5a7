"""Locks, for tasks and for threads.

The law: whatever ends a wait, a cancellation or a signal at any moment, leaves nothing held and
nobody waiting. Locks that a thread or task takes by `with` are asked for in the name of its nest
(`nests.py`), so that the cluster sees it when such wait for each other in a circle.
"""

from __future__ import annotations

import asyncio
import threading
from functools import partial
from types import TracebackType
from typing import TYPE_CHECKING, Any

from ...protocols.lock.messages import Converted, Granted, Inspect, Released
from ..arguments import bounded, check_timeout
from ..core.core import Call
from ..errors import CoterieError
from ..runtime.clock import now
from ..runtime.driver import Driver
from .base import Holding
from .grant import Grant, is_held, lost_error, released_error, timeout_error

if TYPE_CHECKING:
    from ..runtime.loop_thread import LoopThread


RELEASED = Released()


def leave(error: BaseException | None, failure: Exception) -> None:
    """The release at the end of a `with` failed: a note on what its body raised. Without that it is
    raised itself; so is that the lock is not held, unless the body told of the loss or was
    interrupted."""
    told = isinstance(failure, CoterieError) or isinstance(error, CoterieError)
    if error is None or (isinstance(error, Exception) and not told):
        raise failure
    error.add_note(f"{type(failure).__name__}: {failure}")


class AsyncLock(Holding):
    """A lock of the whole cluster for asyncio, made by `AsyncClient.lock`.

    As `threading.Lock`, but what talks to the cluster is awaited.
    """

    async def acquire(self, blocking: bool = True, timeout: float = -1) -> bool:
        """Take the lock; False if it was not had in `timeout` seconds, or at once if not
        `blocking`. Raises `Unavailable` (not blocking) or `Busy`."""
        if timeout != -1 or not blocking:
            check_timeout(blocking, timeout)
        return await self._acquire(blocking, timeout) is not None

    async def _acquire(
        self, blocking: bool, timeout: float, nest: list[Grant] | None = None
    ) -> Grant | None:
        driver = self._driver
        while True:
            call = self._call(driver.future(), blocking, timeout, nest)
            driver.submit(call)
            try:
                result = await call.future
            except BaseException:
                driver.cancel(call)
                raise
            if type(result) is Granted:
                grant = self._keep(driver.task(), call, result, nest)
                if grant is not None:
                    return grant
            elif not self._asked_anew(call, result):
                return None
            elif call.deadline is not None:
                timeout = call.deadline - now()
                if timeout <= 0:
                    return None

    async def release(self) -> None:
        """Give the lock back. Raises RuntimeError if it is not held, `LockLost` if it is lost.

        Cancelled, or with the cluster silent (`Indeterminate`), the release goes on by itself.
        """
        grant = self._present()
        if grant.lost:
            self._drop(grant)
            raise lost_error(grant)
        call = self._releasing(grant, self._driver.future())
        self._driver.submit(call)
        self._drop(grant)
        result = await call.future
        if type(result) is not Released:
            raise released_error(grant, result)

    async def upgrade(self, timeout: float | None = None) -> Grant:
        """Make the present shared grant exclusive, ahead of all who wait. Raises `Timeout` (it
        stays shared), `LockLost`, or `Deadlock` for one of two that upgrade at once."""
        upgraded = await self._upgrade(self._present(), bounded(timeout))
        return self._present() if upgraded is None else upgraded[0]

    async def downgrade(self) -> Grant:
        """Make the present exclusive grant shared: those who wait to share it get it now. The
        token stays. Raises `LockLost`."""
        return await self._downgrade(self._present())

    async def locked(self) -> bool:
        """True if anyone, anywhere, holds the lock."""
        call = Call("lock", Inspect(self.name), self._driver.future())
        self._driver.submit(call)
        return is_held(await call.future)

    async def __aenter__(self) -> Grant:
        driver = self._driver
        grant = await self._acquire(True, self._timeout, driver.nests.of_task(driver.task()))
        if grant is None:
            raise timeout_error(self.name, self._timeout, self._driver.leader)
        return grant

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        try:
            await self.release()
        except (CoterieError, RuntimeError) as failure:
            leave(error, failure)

    def _owner(self) -> object:
        return self._driver.task()

    def _is_owned(self) -> bool:
        return bool(self._held)

    async def _release_save(self) -> Any:
        """Release, however often it was taken; for `_acquire_restore`. Raises with it in hand."""
        depth, grant = self._flatten(), self._present()
        state = grant, depth
        try:
            await self.release()
        except BaseException:
            await self._acquire_restore(state, grant)
            raise
        return state

    async def _acquire_restore(self, state: Any, kept: Grant | None = None) -> None:
        """Take the lock again, whatever comes, unless `kept` is still in hand: who waits for it may
        be cancelled only then."""
        before, depth = state
        nest = before._nest
        cancelled: asyncio.CancelledError | None = None
        while not self._has(kept):
            call = self._call(self._driver.future(), True, -1, nest, before)
            self._driver.submit(call)
            while not call.future.done():
                try:
                    await asyncio.wait([call.future])
                except asyncio.CancelledError as error:  # anyio says it again in each turn
                    cancelled = error
            result = call.future.result()
            if type(result) is Granted:
                kept = self._keep(self._driver.task(), call, result, nest)
            else:
                self._asked_anew(call, result)
        self._deepen(depth)
        if cancelled is not None:
            raise cancelled


class Lock(Holding):
    """A lock of the whole cluster, made by `Client.lock`; honours `threading.Lock`."""

    def __init__(
        self,
        runner: LoopThread,
        driver: Driver,
        name: str,
        shared: bool,
        timeout: float | None,
        lock_delay: float,
    ) -> None:
        super().__init__(driver, name, shared, timeout, lock_delay)
        self._channel = runner
        self._mutex = threading.RLock()

    def acquire(self, blocking: bool = True, timeout: float = -1) -> bool:
        """Take the lock; False if it was not had in `timeout` seconds, or at once if not
        `blocking`. Raises `Unavailable` (not blocking) or `Busy`."""
        if timeout != -1 or not blocking:
            check_timeout(blocking, timeout)
        return self._acquire(blocking, timeout) is not None

    def _acquire(
        self,
        blocking: bool,
        timeout: float,
        nest: list[Grant] | None = None,
        as_it_was: Grant | None = None,
    ) -> Grant | None:
        runner = self._channel
        while True:
            call = self._call(runner.waiter(), blocking, timeout, nest, as_it_was)
            grant = None
            try:
                runner.submit(call)
                result = call.future.wait()
                if type(result) is Granted:
                    grant = self._keep(threading.get_ident(), call, result, nest)
                    # Here nothing may stand at which a signal's handler runs: the grant would be
                    # in nobody's hands (CPython looks for signals after calls of C functions).
                    if grant is not None:
                        return grant
                elif not self._asked_anew(call, result):
                    return None
                elif call.deadline is not None:
                    timeout = call.deadline - now()
                    if timeout <= 0:
                        return None
            except BaseException:
                self._forget(call)
                runner.cancel(call)
                raise

    def _keep(
        self, holder: object, call: Call, granted: Granted, nest: list[Grant] | None
    ) -> Grant | None:
        with self._mutex:
            return super()._keep(holder, call, granted, nest)

    def _convert(self, grant: Grant, converted: Converted) -> Grant:
        with self._mutex:
            return super()._convert(grant, converted)

    def _drop(self, grant: Grant) -> None:
        with self._mutex:
            super()._drop(grant)

    def _forget(self, call: Call) -> None:
        """An interrupted acquire holds nothing, even if it had just been granted."""
        if type(call.result) is Granted:
            held = self._held.get(threading.get_ident(), [])
            for grant in [grant for grant in held if grant._number == call.result.grant]:
                self._drop(grant)

    def release(self) -> None:
        """Give the lock back. Raises RuntimeError if it is not held, `LockLost` if it is lost.

        Interrupted, or with the cluster silent (`Indeterminate`), the release goes on by itself.
        """
        grant = None
        try:
            grant = self._present()
            result = self._release(grant)
        except (RuntimeError, CoterieError):
            raise
        except BaseException:  # raised by a signal's handler, wherever we were
            self._let_go(grant)
            raise
        if type(result) is not Released:
            raise released_error(grant, result)

    def _release(self, grant: Grant) -> object:
        if grant.lost:
            self._drop(grant)
            raise lost_error(grant)
        if self._channel.is_here():  # a generator that the collector closed: nobody can wait
            self._channel.submit_soon(self._releasing(grant, None))
            self._drop(grant)
            return RELEASED
        call = self._releasing(grant, self._channel.waiter())
        self._channel.submit(call)
        self._drop(grant)  # in this order: what is still in hand was not surely submitted
        return call.future.wait()

    def _let_go(self, grant: Grant | None) -> None:
        """A release was interrupted: see that it goes on, without waiting for it."""
        grant = grant or self._present()
        if self._has(grant):
            self._channel.submit(self._releasing(grant, self._channel.waiter()))
            self._drop(grant)

    def upgrade(self, timeout: float | None = None) -> Grant:
        """Make the present shared grant exclusive, ahead of all who wait. Raises `Timeout` (it
        stays shared), `LockLost`, or `Deadlock` for one of two that upgrade at once."""
        grant = self._present()
        begin = partial(self._upgrade, grant, bounded(timeout))
        upgraded = self._channel.run(begin, self._unconvert)
        return grant if upgraded is None else upgraded[0]

    def downgrade(self) -> Grant:
        """Make the present exclusive grant shared: those who wait to share it get it now. The
        token stays. Raises `LockLost`."""
        return self._channel.run(partial(self._downgrade, self._present()))

    def locked(self) -> bool:
        """True if anyone, anywhere, holds the lock."""
        call = Call("lock", Inspect(self.name), self._channel.waiter())
        self._channel.submit(call)
        return is_held(call.future.wait())

    def __enter__(self) -> Grant:
        grant = self._acquire(True, self._timeout, self._driver.nests.of_thread())
        if grant is None:
            raise timeout_error(self.name, self._timeout, self._driver.leader)
        return grant

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        grant = None
        try:
            grant = self._present()
            self.release()
        except (CoterieError, RuntimeError) as failure:
            leave(error, failure)
        except BaseException:
            self._let_go(grant)
            raise

    def _owner(self) -> object:
        return threading.get_ident()

    # What `threading.Condition` asks of its lock.

    def _is_owned(self) -> bool:
        return bool(self._held)

    def _release_save(self) -> Any:
        """Release, however often it was taken; for `_acquire_restore`. Raises with it in hand."""
        depth, grant = self._flatten(), self._present()
        state = grant, depth
        try:
            self.release()
        except BaseException:
            self._acquire_restore(state, grant)
            raise
        return state

    def _acquire_restore(
        self, state: Any, kept: Grant | None = None, interrupt: BaseException | None = None
    ) -> None:
        """Take the lock again, unless `kept` is still in hand: who waits for it is interrupted only
        then, or by a second interrupt after the first `interrupt`."""
        before, depth = state
        while True:
            try:
                if self._has(kept):
                    break
                kept = self._acquire(True, -1, before._nest, before)
            except (CoterieError, RuntimeError):
                raise
            except BaseException as error:
                if interrupt is not None:
                    raise  # whoever insists is let out, without the lock
                interrupt = error
        self._deepen(depth)
        if interrupt is not None:
            raise interrupt
