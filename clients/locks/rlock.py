"""Locks that their owner, a thread or a task, may take again.

The law: all objects of one name in one client are one lock, so that it is the thread or task that
counts and not the object. Only the first acquire and the last release talk to the cluster.
"""

from __future__ import annotations

import asyncio
from types import TracebackType
from typing import TYPE_CHECKING

from ...protocols.lock.messages import Granted
from ..core.core import Call
from ..errors import CoterieError
from ..runtime.driver import Driver
from .base import Holding
from .grant import Grant
from .lock import AsyncLock, Lock, leave

if TYPE_CHECKING:
    from ..runtime.loop_thread import LoopThread


class Reentrant(Holding):
    """How often each owner has the lock: as often as its grant stands in the owner's list."""

    def _taken_again(self) -> Grant | None:
        """The grant of the calling thread or task, once more; None if it has none."""
        held = self._held.get(self._owner())
        if not held:
            return None
        held[-1].ensure_held()
        held += [held[-1]]  # no call, after which a signal's handler could run
        return held[-1]

    def _given_once(self) -> bool:
        """Undo one acquire; false if it is the last, which the cluster must hear of."""
        held = self._mine()
        if len(held) == 1:
            return False
        held.pop()
        return True

    def _mine(self) -> list[Grant]:
        held = self._held.get(self._owner())
        if not held:
            raise RuntimeError("cannot release un-acquired lock")
        return held

    def _keep(
        self, holder: object, call: Call, granted: Granted, nest: list[Grant] | None
    ) -> Grant | None:
        grant = super()._keep(holder, call, granted, nest)
        self._driver.rlocks_held[self.name] = self  # a forgotten object must not be made twice
        return grant

    def _drop(self, grant: Grant) -> None:
        super()._drop(grant)
        if not self._held:
            self._driver.rlocks_held.pop(self.name, None)
            if self._held:  # another thread was given it meanwhile
                self._driver.rlocks_held[self.name] = self

    def _is_owned(self) -> bool:
        return bool(self._held.get(self._owner()))

    def _flatten(self) -> int:
        held = self._mine()
        depth = len(held)
        del held[1:]
        return depth

    def _deepen(self, depth: int) -> None:
        held = self._mine()
        held += held * (depth - 1)


class AsyncRLock(Reentrant, AsyncLock):
    """A re-entrant lock of the whole cluster for asyncio, made by `AsyncClient.rlock`.

    Its owner is a task. Before Python 3.12 `asyncio.wait_for` runs what it waits for in a task of
    its own: bound a wait by `timeout=` or `asyncio.timeout`.
    """

    def __init__(self, driver: Driver, name: str) -> None:
        super().__init__(driver, name, False, None, 0.0)

    def _mine(self) -> list[Grant]:
        """Also what a task took that has ended: else nobody could ever give it back."""
        if not self._held.get(self._owner()):
            for task, held in list(self._held.items()):
                if isinstance(task, asyncio.Task) and task.done():
                    self._held[self._owner()] = self._held.pop(task)
                    return held
        return super()._mine()

    async def _acquire(
        self, blocking: bool, timeout: float, nest: list[Grant] | None = None
    ) -> Grant | None:
        again = self._taken_again()
        if again is not None:
            return again
        driver = self._driver
        return await super()._acquire(blocking, timeout, driver.nests.of_task(driver.task()))

    async def release(self) -> None:
        """Undo one acquire; the last gives the lock back. Raises RuntimeError if the lock is not
        this task's, `LockLost` if it is lost."""
        if not self._given_once():
            await super().release()


class RLock(Reentrant, Lock):
    """A re-entrant lock of the whole cluster, made by `Client.rlock`; honours
    `threading.RLock`."""

    def __init__(self, runner: LoopThread, driver: Driver, name: str) -> None:
        Lock.__init__(self, runner, driver, name, False, None, 0.0)

    def _acquire(
        self,
        blocking: bool,
        timeout: float,
        nest: list[Grant] | None = None,
        as_it_was: Grant | None = None,
    ) -> Grant | None:
        again = self._taken_again()
        if again is not None:
            return again
        return super()._acquire(blocking, timeout, self._driver.nests.of_thread(), as_it_was)

    def release(self) -> None:
        """Undo one acquire; the last gives the lock back. Raises RuntimeError if the lock is not
        this thread's, `LockLost` if it is lost."""
        if not self._given_once():
            super().release()

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        depth = 0
        try:
            depth = len(self._mine())
            if depth > 1:
                self.release()
            else:
                super().__exit__(kind, error, traceback)
        except (CoterieError, RuntimeError) as failure:
            leave(error, failure)
        except BaseException:  # interrupted: an outer `with` still has it
            held = self._held.get(self._owner(), [])
            depth = depth or len(held)
            if depth > 1:
                del held[depth - 1 :]
            elif held:
                self._let_go(held[0])
            raise
