"""Re-entrant locks.

Only code that runs under the first acquire may re-enter, and not any code on the same pool thread.
Only the first acquire and the last release contact the cluster.
"""

from __future__ import annotations

import asyncio
import logging
from types import FrameType
from typing import Any

from ..runtime import forks
from ..runtime.channel import Channel
from ..runtime.sync_api import blocking
from ..runtime.threads import current_caller
from .grant import Grant
from .holder import caller_of, running_generator_blocks
from .holdings import Holdings
from .lock import AsyncLock, Lock

WAITS_FOR_ITS_THREAD = (
    "a thread waits for the rlock %r, which it took itself in another contextvars context, as for "
    "another request. To re-enter it, run the inner code in a copy of the holder's context"
)


class AsyncRLock(AsyncLock):
    """A cluster-wide lock that its owning task may acquire again, from `AsyncClient.rlock`.

    Before Python 3.12, `asyncio.wait_for` runs its argument in another task, so limit a wait with
    `timeout=` or `asyncio.timeout` instead.

    ```python
    lock = client.rlock("config")
    async with lock:
        async with lock:  # the owner does not wait for itself
            update_config()
    ```
    """

    _wrapper: object = None
    """The `RLock` around this lock, which must live as long as it does."""

    @classmethod
    def _named(cls, channel: Channel, name: str) -> AsyncRLock:
        """Return the client's one object for a name. Two would be separate owners."""
        forks.check()  # an inherited mutex may be held
        known = channel.driver.state(Holdings).rlocks
        with channel.driver.mutex:
            lock: AsyncRLock = known.get(name) or known.setdefault(name, cls(channel, name))
        return lock

    def __reduce__(self) -> tuple[Any, ...]:
        return self._named, (self._channel, self.name)

    async def release(self) -> None:
        """Undo one acquire; the last one releases the lock.

        Raises RuntimeError if the caller is not the owner, or `LockLost` if the lock was lost.
        """
        await self._leave(self._own_grant() or self._releasable())

    async def _leave(self, grant: Grant) -> None:
        if grant._holder.depth > 1:
            self._channel.commit(setattr, grant._holder, "depth", grant._holder.depth - 1)
        else:
            await self._release(grant)

    async def _acquire(
        self, blocking: bool, timeout: float, is_block: bool, frame: FrameType | None
    ) -> Grant | None:
        grant: Grant = self._reenter()
        if grant is not NotImplemented:
            return grant
        caller, is_waiting = caller_of(self._channel), True

        def explain() -> None:
            if is_waiting and caller in self._held:
                logging.getLogger("coterie").warning(WAITS_FOR_ITS_THREAD, self.name)

        async def explain_later() -> None:
            asyncio.get_running_loop().call_later(self._driver.settings.timeout, explain)

        try:
            if blocking and caller in self._held:
                await self._channel.run(explain_later)
            return await super()._acquire(blocking, timeout, True, frame)
        finally:
            is_waiting = False

    # Fast paths for inner levels. None makes a call after it has changed the depth.

    def _reacquire(self, args: tuple[object, ...], kwargs: dict[str, object]) -> Any:
        if args or kwargs or self._reenter() is NotImplemented:
            return NotImplemented
        return True

    def _leave_inner(self, *_: object) -> Any:
        grant = self._own_grant()
        if grant is None or grant._holder.depth == 1:
            return NotImplemented
        current_caller().commits += 1  # so that an interrupt does not repeat it
        grant._holder.depth -= 1
        return None

    def _reenter(self, *_: object) -> Any:
        grant = self._own_grant()
        if grant is None:
            return NotImplemented
        grant.ensure_held()
        grant._holder.depth += 1
        return grant

    def _own_grant(self) -> Grant | None:
        caller = caller_of(self._channel)
        for grant in self._grants():
            if grant._holder.encloses(caller) or grant._holder in running_generator_blocks(caller):
                return grant
        return None

    def _ending_block(self) -> Grant:
        return self._known() or self._own_grant() or self._releasable()

    def _give_up(self, grant: Grant) -> None:
        grant._holder.end()  # only an owner can release this lock

    def _releasable(self) -> Grant:
        """Return a grant of this thread in another context, or of a task that has finished."""
        caller = caller_of(self._channel)
        for grant in self._grants():
            owner = grant._holder.caller
            if owner is caller or (isinstance(owner, asyncio.Task) and owner.done()):
                return grant
        raise RuntimeError("cannot release un-acquired lock")

    def _record(self, grant: Grant) -> None:
        super()._record(grant)
        # A held lock must outlive its last reference.
        self._driver.state(Holdings).rlocks_held[self.name] = self

    def _drop(self, grant: Grant) -> None:
        super()._drop(grant)
        if not self._held:
            rlocks_held = self._driver.state(Holdings).rlocks_held
            rlocks_held.pop(self.name, None)
            if self._held:  # another thread acquired it meanwhile
                rlocks_held[self.name] = self

    def _is_owned(self) -> bool:
        return self._own_grant() is not None

    async def _release_save(self) -> Grant:
        if not self._is_owned():
            raise RuntimeError("cannot release un-acquired lock")
        return await super()._release_save()


class RLock(Lock):
    """A cluster-wide `threading.RLock`, from `Client.rlock`. It has the members of `Lock`, and can
    serve as the lock of a `threading.Condition`.

    Only *nested* code can acquire it again. Likewise, nested `with` blocks of any locks count as
    one owner in the search for deadlocks. Code is nested in a block in each of these cases:

    - It runs in the block's thread or task, and in the block's `contextvars` context or a copy of
      it. So two web requests that share a pool thread, each with its own context, are separate
      owners.
    - The block is in a generator that calls the code, even if the generator has moved to another
      thread.
    - Both run on the main thread, and not in asyncio tasks that run side by side.

    A plain `ThreadPoolExecutor` runs all jobs of a thread in one context. If your jobs return with
    a lock still held, submit them through `contextvars.copy_context().run`.

    ```python
    lock = client.rlock("config")
    with lock:
        with lock:  # the owner does not wait for itself
            update_config()
    ```
    """

    acquire = blocking(AsyncRLock.acquire, fast_path=AsyncRLock._reacquire)
    release = blocking(AsyncRLock.release, releases=True, fast_path=AsyncRLock._leave_inner)
    _release_save = blocking(AsyncRLock._release_save)
    __enter__ = blocking(AsyncRLock.__aenter__, fast_path=AsyncRLock._reenter)
    __exit__ = blocking(AsyncRLock.__aexit__, releases=True, fast_path=AsyncRLock._leave_inner)

    @classmethod
    def _wrap(cls, impl: AsyncRLock) -> RLock:
        with impl._driver.mutex:
            if not isinstance(impl._wrapper, RLock):
                impl._wrapper = cls(impl)
            return impl._wrapper

    def __reduce__(self) -> tuple[Any, ...]:
        return self._wrap, (self._impl,)
