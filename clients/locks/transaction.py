"""Transactions with two-phase locking (Eswaran, Gray, Lorie & Traiger, 1976).

No lock is released before the transaction ends, and none is acquired afterwards. A deadlock victim
loses all its locks at once, and its later calls raise `Deadlock`. A transaction's `with` block
waits with the code in it, and its own waits name the blocks and transactions around them.
"""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import random
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from types import TracebackType
from typing import Any, TypeVar

import msgspec

from ...bus import timers
from ...protocols.errors import Code
from ...protocols.lock.messages import (
    CLAIMS_PER_OWNER_MAX,
    Abort,
    Acquire,
    AcquireAll,
    BeginTransaction,
    Begun,
    Commit,
    Converted,
    Ended,
    Granted,
    GrantedAll,
)
from ...protocols.plugin import Failure
from ..arguments import (
    Duration,
    check_flag,
    check_integer,
    check_many,
    check_name,
    refuse_awaitable,
    timeout_limit,
)
from ..callbacks import check_callback
from ..core.core import Call
from ..core.policy import DEADLOCK_VICTIM
from ..core.records import Session
from ..errors import CoterieError, Deadlock, LockLost, Timeout, TooLarge, result_of, unexpected
from ..runtime.channel import Channel, on_loop
from ..runtime.pickling import refuse_pickling
from ..runtime.sync_api import blocking
from .grant import Grant, end, forced_error, timeout_error
from .holder import Holder
from .holdings import Block, Holdings, enclosing_owners

T = TypeVar("T")
BEGIN_TIMEOUT = "the transaction did not begin in time; try 'coterie status'"
ABORTED = Failure(
    Code.DEADLOCK, "chosen to break a deadlock while a wait was given up; its locks are gone"
)
"""For a victim whose client acknowledged the abort before the application made another call."""


class AsyncTransaction:
    """A set of locks that are released together, from `AsyncClient.transaction`.

    `async with` commits, or aborts on an exception.

    ```python
    async with client.transaction() as transaction:
        await transaction.lock_all(["accounts/1", "accounts/2"])
        transfer()
    ```
    """

    __reduce__ = refuse_pickling

    def __init__(self, channel: Channel, first: int = 0) -> None:
        self._channel = channel
        self._driver = channel.driver
        self._first = first
        self._number = 0
        self._session: Session | None = None
        self._beginning = asyncio.Lock()
        self._grants: dict[str, Grant] = {}
        self._ended = False
        self._failure: Failure | None = None
        self._holder: Holder | None = None
        """The code of its latest `with` block."""
        self._blocks: list[Block] = []
        """That caller's open blocks of transactions."""

    @property
    def id(self) -> int:
        """The transaction id; later transactions have higher ids. Raises RuntimeError until `with`
        or the first lock has begun it."""
        if not self._number:
            raise RuntimeError("the transaction has not begun; use `with`, or take a lock")
        return self._number

    async def lock(
        self, name: str, *, shared: bool = False, timeout: Duration | None = None
    ) -> Grant:
        """Acquire a lock until the transaction ends, upgrading it if it is already held shared.

        Raises:
            Timeout: The lock was not acquired within `timeout` seconds.
            Deadlock: The transaction was aborted to break a deadlock.
            LockLost: The transaction's session ended.
        """
        check_name(name)
        shared, enclosing = check_flag("shared", shared), self._enclosing()
        return await self._lock(name, shared, timeout_limit(timeout), enclosing)

    def _enclosing(self) -> tuple[int, ...]:
        """Call it in the caller's thread or task."""
        return enclosing_owners(self._channel, self._number)

    @on_loop()
    async def _lock(
        self, name: str, shared: bool, limit: float, enclosing: tuple[int, ...]
    ) -> Grant:
        until = None if limit == -1 else self._driver.now() + limit
        number = await self._ensure_begun(True, until)
        if name in self._grants:
            self._grants[name].ensure_held()
        operation = Acquire(name, shared, limit != 0, number, enclosing=enclosing)
        call = self._waiting(operation, until)
        result = await self._driver.request(call)
        if type(result) is Granted:
            held = self._grants.get(name)
            if held is None:
                return self._keep(name, shared, result.token, result.grant)
            return self._keep(name, False, result.token, held._number)
        if type(result) is Converted:
            held = self._grants.get(name)
            if held is not None and held.token == result.token:
                return held
            return self._keep(name, result.shared, result.token, result.grant)
        raise self._error_for(result, name, limit)

    async def lock_all(
        self, names: Iterable[str], *, shared: bool = False, timeout: Duration | None = None
    ) -> list[Grant]:
        """Acquire all of the locks or none, and return their grants in order.

        Raises the errors of `lock`, and ValueError if a lock would need an upgrade.
        """
        check_many("lock_all", "names", names)
        shared = check_flag("shared", shared)
        # Iterate on the caller's thread: a generator may use this client.
        wanted: list[str] = []
        missing: set[str] = set()
        for name in names:
            check_name(name)
            wanted.append(name)
            if name not in self._grants:
                missing.add(name)
            if len(missing) > CLAIMS_PER_OWNER_MAX:
                raise TooLarge(f"request at most {CLAIMS_PER_OWNER_MAX} distinct locks at once")
        return await self._lock_all(wanted, shared, timeout_limit(timeout), self._enclosing())

    @on_loop()
    async def _lock_all(
        self, wanted: list[str], shared: bool, limit: float, enclosing: tuple[int, ...]
    ) -> list[Grant]:
        for name in wanted:
            held = self._grants.get(name)
            if held is not None and held.mode == "shared" and not shared:
                raise ValueError(f"the transaction holds {name!r} shared; upgrade it by lock()")
        until = None if limit == -1 else self._driver.now() + limit
        number = await self._ensure_begun(True, until)
        for name in wanted:
            if name in self._grants:
                self._grants[name].ensure_held()
        missing = tuple(dict.fromkeys(name for name in wanted if name not in self._grants))
        if missing:
            operation = AcquireAll(missing, shared, limit != 0, number, enclosing=enclosing)
            call = self._waiting(operation, until)
            result = await self._driver.request(call)
            if type(result) is not GrantedAll:
                raise self._error_for(result, ", ".join(missing), limit)
            if len(result.tokens) != len(missing):  # all or none: release the rest
                self._driver.undo(call)
                raise forced_error(", ".join(missing))
            for index, name in enumerate(missing):
                self._keep(name, shared, result.tokens[index], result.grant + index)
        return [self._grants[name] for name in wanted]

    @on_loop(releases=True)
    async def commit(self) -> None:
        """End the transaction and release its locks.

        Raises `Deadlock` if it was a victim, or `LockLost` if it lost a lock.
        """
        await self._commit()

    async def _commit(self) -> None:
        self._check_open()
        if not self._end():
            return
        result = await self._driver.request(self._call(Commit(self._number)))
        if type(result) is not Ended:
            raise self._error_for(result, "", -1)
        if result.taken:
            raise forced_error(result.taken)

    @on_loop(releases=True)
    async def abort(self) -> None:
        """End the transaction and release its locks. Does nothing if it has already ended."""
        await self._abort()

    async def _abort(self) -> None:
        if self._end() and self._session is not None and not self._session.lost:
            result = await self._driver.request(self._call(Abort(self._number)))
            if not (isinstance(result, Failure) and result.code is Code.SESSION_EXPIRED):
                result_of(result)

    async def __aenter__(self) -> AsyncTransaction:
        holder = Holder(self._channel, True)
        try:
            holder.begin()
            return await self._enter(holder, holder.caller)
        except BaseException:
            holder.end()
            raise

    @on_loop(undo=lambda self, _: self._undo_begin())
    async def _enter(self, holder: Holder, caller: object) -> AsyncTransaction:
        await self._ensure_begun()
        self._leave()
        self._holder = holder
        if caller is not None:
            self._blocks = self._driver.state(Holdings).transactions.setdefault(caller, [])
            self._blocks.append(self)
        return self

    def _leave(self) -> None:
        """End its `with` block, if it is in one."""
        if self in self._blocks:
            self._blocks.remove(self)
        if self._holder is not None:
            self._holder.end()

    @on_loop(releases=True)
    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self._leave()
        if error is None:
            if not self._ended:
                await self._commit()
            return
        try:
            await self._abort()
        except CoterieError as failure:
            error.add_note(f"{type(failure).__name__}: {failure}")

    async def _ensure_begun(self, waits: bool = False, until: float | None = None) -> int:
        """Return the id, beginning on first use. With `waits`, wait through an outage up to
        `until`."""
        self._check_open()
        if not self._number:
            async with self._begin_lock(until):
                if not self._number:
                    waits = waits and (until is None or until > self._driver.now())
                    beginning = BeginTransaction(self._first)
                    call = Call("lock", beginning, None, waits, until if waits else None)
                    result = await self._driver.request(call)
                    if type(result) is not Begun:
                        if isinstance(result, Timeout):
                            raise Timeout(self._driver.outage or BEGIN_TIMEOUT)
                        raise unexpected(result)
                    self._number, self._session = result.transaction, call.session
                    if self._session is not None:  # a retried victim reuses its id
                        self._session.aborted.pop(self._number, None)
                        if self._number == self._first:
                            self._session.restarts[self._number] = call.sequence
        return self._number

    @contextlib.asynccontextmanager
    async def _begin_lock(self, until: float | None) -> AsyncIterator[None]:
        """Let only one task begin the transaction."""
        try:
            async with timers.timeout(None if until is None else until - self._driver.now()):
                await self._beginning.acquire()
        except TimeoutError:
            raise Timeout(self._driver.outage or BEGIN_TIMEOUT) from None
        try:
            yield
        finally:
            self._beginning.release()

    def _check_open(self) -> None:
        if self._failure is not None:
            result_of(self._failure)
        if self._ended:
            raise RuntimeError("the transaction has ended; begin another")

    def _call(self, operation: Any) -> Call:
        return Call("lock", operation, session=self._session)

    def _waiting(self, operation: Acquire | AcquireAll, until: float | None) -> Call:
        call = self._call(operation)
        call.waits = operation.wait
        call.deadline = until if operation.wait else None
        return call

    def _keep(self, name: str, shared: bool, token: int, number: int) -> Grant:
        if self._ended:  # by another task
            raise LockLost(f"the transaction ended while it waited for the lock {name!r}")
        session = self._session
        assert session is not None
        mode: Any = "shared" if shared else "exclusive"
        notify, now = self._driver.run_callbacks, self._driver.now
        grant = Grant(name, mode, token, number, session, notify, self._number, _now=now)
        if name in self._grants:  # upgraded: both grants end together
            grant = msgspec.structs.replace(grant, _ended=self._grants[name]._ended)
        self._grants[name] = grant
        return grant

    def _end(self) -> bool:
        """Refuse further locks. Return whether the cluster needs to be told."""
        if self._ended:
            return False
        self._ended = True
        if self._session is not None:
            self._session.restarts.pop(self._number, None)
            for grant in self._grants.values():
                self._session.unwatch(grant)
                end(grant)
        return self._session is not None and self._failure is None

    def _error_for(self, result: object, name: str, limit: float) -> BaseException:
        """Return the exception for an unsuccessful result."""
        session = self._session
        hides_abort = isinstance(result, Timeout) or getattr(result, "code", None) is Code.NOT_HELD
        if hides_abort and session is not None and self._number in session.aborted:
            result = ABORTED
        if isinstance(result, Failure):
            if result.code is Code.DEADLOCK:
                self._failure = result
                for grant in self._grants.values():  # revoke each: the id may be reused
                    grant._session.revoke(grant._number)
            elif result.code in (Code.NOT_HELD, Code.SESSION_EXPIRED):
                if name and self._ended and self._failure is None:  # by another thread or task
                    return LockLost(f"the transaction ended while it waited for the lock {name!r}")
                self._ended = True
                if self._failure is None:
                    return LockLost("the transaction is lost with all its locks: its session ended")
                result = self._failure
        if isinstance(error := unexpected(result), Timeout):
            return timeout_error(name, max(limit, 0.0), self._driver.outage)
        return error

    def _may_resolve(self, deadlock: Deadlock) -> bool:
        """Whether a repeat could succeed. Call it in the caller's thread or task.

        That needs this transaction to be the victim, or to have held a lock in the victim's cycle.
        If the cycle passes through a block around it, that block would keep its lock.
        """
        holders = [holder for _, holder, _ in deadlock.cycle]
        if any(owner in holders for owner in self._enclosing()):
            return False
        return self._failure is not None or self._number in holders

    def _undo_begin(self) -> None:
        """Abort a transaction whose `__enter__` was interrupted."""
        self._leave()
        if self._end():
            self._driver.submit(self._call(Abort(self._number)))


class Transaction:
    """A set of locks that are released together, from `Client.transaction`. It undoes no writes.

    `with` commits, or aborts on an exception.

    ```python
    with client.transaction() as transaction:
        transaction.lock_all(["accounts/1", "accounts/2"])
        transfer()
    ```
    """

    def __init__(self, impl: AsyncTransaction) -> None:
        self._impl = impl

    @property
    def id(self) -> int:
        """The transaction id; later transactions have higher ids. Raises RuntimeError until `with`
        or the first lock has begun it."""
        return self._impl.id

    # A lock granted to an interrupted call stays with the transaction until it ends.
    lock = blocking(AsyncTransaction.lock)
    lock_all = blocking(AsyncTransaction.lock_all)
    commit = blocking(AsyncTransaction.commit, releases=True)
    abort = blocking(AsyncTransaction.abort, releases=True)

    _enter = blocking(AsyncTransaction.__aenter__)
    __exit__ = blocking(AsyncTransaction.__aexit__, releases=True)

    def __enter__(self) -> Transaction:
        self._enter()
        return self


def pauses(attempts: int, source: random.Random) -> Iterator[float]:
    """Return the pauses between attempts: exponential backoff with full jitter."""
    if check_integer("attempts", attempts) < 1:
        raise ValueError(f"attempts must be at least 1, not {attempts!r}")
    return (DEADLOCK_VICTIM.delay(source, attempt) for attempt in range(attempts - 1))


async def run(
    begin: Callable[[int], AsyncTransaction],
    function: Callable[[Any], Any],
    attempts: int,
    source: random.Random,
) -> Any:
    """Call `function` in the transaction `begin(first id)`, retrying deadlock victims."""
    check_callback("the argument of AsyncClient.run", function, "transaction", can_await=True)
    first, waiting = 0, pauses(attempts, source)
    while True:
        transaction = begin(first)
        try:
            async with transaction:
                result = function(transaction)
                return await result if inspect.isawaitable(result) else result
        except Deadlock as error:
            pause = next(waiting, None) if transaction._may_resolve(error) else None
            if pause is None:
                raise
        first = first or transaction.id
        await timers.sleep(pause)


def run_blocking(
    begin: Callable[[int], Transaction],
    sleep: Callable[[float], object],
    function: Callable[[Transaction], T],
    attempts: int,
) -> T:
    """`run` for threads. It is no coroutine, so `function` may raise StopIteration."""
    check_callback("the argument of Client.run", function, "transaction", can_await=False)
    first, waiting = 0, pauses(attempts, random.SystemRandom())
    while True:
        transaction = begin(first)
        try:
            with transaction:
                result = function(transaction)
                refuse_awaitable(result, "the argument of Client.run")
                return result
        except Deadlock as error:
            pause = next(waiting, None) if transaction._impl._may_resolve(error) else None
            if pause is None:
                raise
        first = first or transaction.id
        sleep(pause)
