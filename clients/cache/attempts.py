"""The cluster's part of memoizing one function: its stored results, and the lock on each.

Storing. A result may be outdated once its computation has lost the lock. So the caller first asks
the cluster whether it still holds the lock. Its write overwrites nothing newer, and expires before
its session can. If the lock may have ended earlier, as by `force_release`, it deletes the result.

Waiting. Callers queue for the lock, and would take turns at a function that stores nothing. So a
holder that finishes without a result for them *dismisses* them: it leaves a notice for each in the
cache. A holder that dies leaves none, so the next waiter takes over.
"""

from __future__ import annotations

import contextlib
import warnings
from hashlib import blake2b
from itertools import dropwhile, pairwise
from typing import Any, NamedTuple, Protocol, TypeVar

from ...bus.signals import reraise_if_from_signal
from ...protocols.checking import NAME_BYTES_MAX
from ...protocols.lock.messages import Inspect, LockStates
from ...protocols.mesi import messages as mesi
from ...protocols.scopes import MEMOIZE_PREFIX
from ..codecs import Encoder
from ..core.cache.plugin import node_read
from ..core.records import Call
from ..errors import CoterieError, Full, Indeterminate, LockLost, TooLarge, Unavailable, expect
from ..locks.grant import Grant
from ..locks.lock import AsyncLock
from ..runtime.channel import Channel
from .requests import request_all

T = TypeVar("T")

ABSENT = object()
DISMISSED = object()
EXTENDED = "+"
"""Ends the key of a result that plain MessagePack or the cache's codec does not preserve. Older
clients would misread it."""
NOTICE_TTL_US = 60_000_000
"""A waiter deletes its notice. This covers one that has left."""


class Store(Protocol):
    """What a memoizer needs from `AsyncCache`."""

    name: str
    _channel: Channel
    _encoder: Encoder

    async def get(self, key: str, default: Any) -> Any: ...
    async def _get_latest(self, key: str, default: Any) -> Any: ...
    async def delete(self, key: str) -> bool: ...
    async def delete_many(self, keys: list[str]) -> int: ...
    async def _write(self, operation: Any, kind: type[T], expires_at: float | None = None) -> T: ...
    async def _write_all(self, operations: list[Any]) -> list[Any]: ...
    def _write_call(self, operation: Any) -> Call: ...
    def decoded(self, value: bytes) -> Any: ...


class Waiter(NamedTuple):
    number: int
    invalidates: bool


def taking_turns(waiters: list[Waiter]) -> list[Waiter]:
    """The waiters that a stored result does not help, if invalidations make them take turns."""
    behind = list(dropwhile(lambda waiter: not waiter.invalidates, waiters))
    turns = sum(
        one.invalidates and not following.invalidates for one, following in pairwise(behind)
    )
    return behind if turns > 1 else []


class Attempts:
    """The steps that threads and tasks have in common. `name` is always a call's key."""

    def __init__(self, cache: Store, function_name: str, ttl_us: int) -> None:
        from .results import ResultFormat  # loads msgpack, which most programs never need

        self.channel = cache._channel
        self._cache = cache
        self._function_name = function_name
        self._ttl_us = ttl_us
        self._format = ResultFormat(cache._encoder)
        self._marks = ("", EXTENDED)
        """The order of lookups: the kind of result seen last comes first."""

    def lock(self, name: str, *, wait: bool = True, shared: bool = False) -> AsyncLock:
        """The lock that a computation takes exclusively, and `invalidate` shared. A wait for it
        outlasts a slow computation, but fails in an outage as the cache's other calls do."""
        digest = blake2b(f"{self._cache.name}\0{name}".encode(), digest_size=20).hexdigest()
        lock_name = MEMOIZE_PREFIX + digest
        if self.channel.driver.settings.keys is not None:  # the cache's rules then cover the lock
            scoped = f"{lock_name}/{self._cache.name}"
            lock_name = scoped.encode()[:NAME_BYTES_MAX].decode(errors="ignore")
        lock = AsyncLock(self.channel, lock_name, shared, None if wait else 0)
        lock._fails_in_outage = True
        return lock

    async def load(self, name: str, latest: bool = False) -> Any:
        """Return the stored result, or `ABSENT`."""
        get = self._cache._get_latest if latest else self._cache.get
        for mark in self._marks:
            value = await get(name + mark, ABSENT)
            if value is not ABSENT and (found := self._decode(value, mark)) is not ABSENT:
                return found
        return ABSENT

    def _decode(self, value: Any, mark: str) -> Any:
        self._marks = (EXTENDED, "") if mark else ("", EXTENDED)
        try:
            return self._format.decode(value, bool(mark))
        except (LookupError, TypeError, ValueError, AttributeError):
            return ABSENT  # its class has changed or is not loaded, so compute it again

    async def delete(self, name: str) -> bool:
        return bool(await self._cache.delete_many([name, name + EXTENDED]))

    async def begin(self, name: str, grant: Grant) -> Any:
        """Return the stored result, `DISMISSED`, or `ABSENT` if the holder is to compute it."""
        cache, marks, notice = self._cache, self._marks, self._notice(grant.number)
        # One round trip, because the waiters pass through here one at a time.
        keys = [notice.key, *(name + mark for mark in marks)]
        reads = await request_all(self.channel, [node_read(cache.name, key, False) for key in keys])
        noticed, *entries = (expect(read, mesi.Entry) for read in reads)
        if noticed.version:
            self._delete_soon(notice.key)
        for mark, entry in zip(marks, entries, strict=True):
            found = self._decode(cache.decoded(entry.value), mark) if entry.version else ABSENT
            if found is not ABSENT:
                return found
        has_waited = grant.token != grant.number
        if has_waited and any(entry.version for entry in entries):
            return DISMISSED  # the attempt stored a result whose class this process lacks
        if noticed.version or (has_waited and not await self._has_room_for(notice)):
            return DISMISSED
        return ABSENT

    async def fail(self, grant: Grant) -> None:
        """End an attempt that has no result to store."""
        with contextlib.suppress(CoterieError):
            await self._dismiss(await self._waiters(grant))

    async def finish(self, name: str, grant: Grant, result: Any) -> Any:
        """Store a result if possible. Then return its copy, as a hit would."""
        try:
            data, extended, copy = self._format.encode(result)
            waiters = await self._store(name + EXTENDED if extended else name, grant, data)
        except Exception as error:  # a custom codec may raise anything
            reraise_if_from_signal(error)
            if not isinstance(error, Unavailable | Indeterminate):  # or it costs another timeout
                await self.fail(grant)
            text = f"the result of {self._function_name} was returned but not cached: {error}"
            warnings.warn(text, RuntimeWarning, stacklevel=1)
            return result
        await self._dismiss(taking_turns(waiters))
        return copy

    async def _store(self, key: str, grant: Grant, data: bytes) -> list[Waiter]:
        """Write a result, and return the lock's waiters. Raises `LockLost`."""
        await self._waiters(grant)
        written = mesi.Written(done=False, version=0)
        while not written.done:  # repeats to replace an entry that this process cannot decode
            # After a timeout the caller releases the lock, so the write must expire by then too.
            driver = self.channel.driver
            expires_at = min(grant._session.lost_at, driver.now() + driver.settings.timeout)
            cas = mesi.Cas(self._cache.name, key, data, written.version, self._ttl_us)
            try:
                written = await self._cache._write(cas, mesi.Written, expires_at)
                waiters = await self._waiters(grant)
            except LockLost:
                if written.done:
                    await self._cache.delete(key)
                raise
            except BaseException as error:
                if isinstance(error, Indeterminate) or not isinstance(error, CoterieError):
                    # The write may be applied after the release. A deletion cannot overtake it.
                    self._delete_soon(key)
                raise
        return waiters

    async def _waiters(self, grant: Grant) -> list[Waiter]:
        """Ask the cluster who waits for a grant's lock. Raises `LockLost`."""
        response = await self.channel.request(Call("lock", Inspect(grant.name)))
        for lock in expect(response, LockStates).locks:
            if any(number == grant.number for _, _, number, _ in lock.holders):
                return [Waiter(number, shared) for _, _, number, shared in lock.waiters]
        raise LockLost("it may be outdated, because its lock was lost during the computation")

    def _notice(self, waiter: int) -> mesi.Add:
        key = f"{MEMOIZE_PREFIX}{waiter}"
        return mesi.Add(self._cache.name, key, self._format.filler(), NOTICE_TTL_US)

    async def _dismiss(self, waiters: list[Waiter]) -> None:
        notices = [self._notice(waiter.number) for waiter in waiters if not waiter.invalidates]
        if notices:
            with contextlib.suppress(CoterieError):
                await self._cache._write_all(notices)

    async def _has_room_for(self, notice: mesi.Add) -> bool:
        """A full cache takes neither notices nor results, so nobody should wait for an attempt."""
        try:
            with contextlib.suppress(Indeterminate):
                await self._cache._write(notice, mesi.Written)
        except (Full, TooLarge):
            return False
        self._delete_soon(notice.key)
        return True

    def _delete_soon(self, key: str) -> None:
        self.channel.submit_soon(self._cache._write_call(mesi.Delete(self._cache.name, key)))
