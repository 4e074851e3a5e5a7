"""Sends batches of cache requests and interprets their results."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable, Iterator, Sequence
from functools import partial
from itertools import islice
from typing import Any, Literal, NamedTuple, TypeAlias

from ...protocols.checking import is_valid_name
from ...protocols.mesi import messages as mesi
from ...protocols.plugin import Failure, Message
from ..arguments import Duration, quote_name, to_seconds
from ..core.cache.key_cursor import KeyCursor
from ..core.cache.plugin import PLUGIN, CacheClientPlugin
from ..core.core import Call
from ..errors import (
    NO_EFFECT_ERRORS,
    BadName,
    CoterieError,
    Indeterminate,
    Unavailable,
    error_of,
    expect,
)
from ..runtime.channel import Channel
from ..runtime.driver import Driver

Consistency: TypeAlias = Literal["linearizable", "bounded"]
NEAR_MAX = 10_000_000
TTL_MAX_S = 10 * 365 * 86_400.0
AT_ONCE = 1_000
BYTES_AT_ONCE = 8 * 1024 * 1024
"""Limits on one call's operations and value bytes in the core, so that other calls get a turn."""
KEYS_PER_CALL = 8
"""So many keys of a bulk write count as one more operation."""
LISTED_AT_ONCE = 64
"""The partitions of which a listing holds a page."""


class Entry(NamedTuple):
    """A `value` with its `version`, from `Cache.get_with_meta`.

    The version rises with each write of the value, and is never reused. `touch` keeps it, except
    with a Redis store.

    `state` is the MESI state in the cache that served it: "M" (dirty or being written), "E"
    (exclusive), "S" (shared) or "I" (not cached).

    ```python
    entry = cache.get_with_meta("log")
    cache.cas("log", entry.value + b"more", entry.version)
    ```
    """

    value: Any
    version: int
    state: str


class KeyPages(AsyncIterator[tuple[str, ...]]):
    """Lists a cache's keys page by page. It asks the partitions together.

    Not an async generator, which would be closed with any event loop running on a sync caller's
    thread.
    """

    def __init__(self, channel: Channel, cache: str, prefix: str = "", few: bool = False) -> None:
        check_prefix(prefix)
        self._channel = channel
        self._new_cursor = partial(KeyCursor, cache, prefix, few=few)
        self._cursors: dict[int, KeyCursor] | None = None
        self._keys: list[str] = []
        self._error: BaseException | None = None

    async def __anext__(self) -> tuple[str, ...]:
        if self._cursors is None:
            self._cursors = {n: self._new_cursor(n) for n in await partitions(self._channel)}
        while not self._keys:
            if (error := self._error) is not None:  # after the keys of the other partitions
                self._error = None
                raise error
            if not self._cursors:
                raise StopAsyncIteration
            await self._fetch(self._cursors)
        page = tuple(self._keys[:AT_ONCE])  # A caller may read the values of a whole page.
        del self._keys[:AT_ONCE]
        return page

    async def _fetch(self, cursors: dict[int, KeyCursor]) -> None:
        asked = islice(cursors.values(), LISTED_AT_ONCE)
        calls = [Call(PLUGIN, cursor.request, group=cursor.group) for cursor in asked]
        for call, result in zip(calls, await request_all(self._channel, calls), strict=True):
            if isinstance(result, BaseException):
                self._error = result
                continue
            self._keys += cursors[call.group].advance(expect(result, mesi.KeyList))
            if cursors[call.group].group != call.group:
                del cursors[call.group]


def check_prefix(prefix: str) -> None:
    """Raise TypeError, or `BadName` if no key can start with the prefix."""
    if not isinstance(prefix, str):
        raise TypeError(f"a key prefix must be a string, not {prefix!r}")
    if prefix not in ("", ".", "..") and not is_valid_name(prefix):
        raise BadName(
            f"{quote_name(prefix)} is an invalid key prefix: use up to 255 bytes of UTF-8 without "
            "control characters"
        )


async def partitions(channel: Channel) -> range:
    """Return the group ids of all partitions. Raises `Unavailable`."""
    return await channel.run(partial(_partitions, channel.driver))


async def _partitions(driver: Driver) -> range:
    driver.attach()
    core = driver.core
    assert core is not None
    if not core.partitions:
        began, timeout_s = driver.now(), driver.settings.timeout
        driver.plugin(CacheClientPlugin)  # keepalives are sent only once a plugin is added
        core.keepalive_soon(1)
        driver.flush_soon()
        if not await driver.until(lambda: bool(core.partitions), timeout_s):
            raise Unavailable(core.nodes.silence(driver.now() - began, began, "answer"))
    return range(1, core.partitions + 1)


async def has_redis_store(channel: Channel) -> bool:
    """Whether a node has reported one. False until a node has answered."""
    return await channel.run(partial(_has_redis_store, channel.driver))


async def _has_redis_store(driver: Driver) -> bool:
    assert driver.core is not None
    reports = driver.core.nodes.supported.values()
    return any(versions.get(PLUGIN) == mesi.EXTERNAL for _, versions in reports)


async def request_all(channel: Channel, calls: Sequence[Call], at_once: int = AT_ONCE) -> list[Any]:
    """Send calls in batches and return their results in order, with failures as exceptions."""
    channel.attach()
    results: list[Any] = []
    for batch in parts(calls, at_once):
        for call in batch:
            call.batched = True
        try:
            channel.submit_all(batch)
            for call in batch:
                result = await call.future
                results.append(error_of(result) if isinstance(result, Failure) else result)
        except BaseException:
            for call in batch:
                # A cancelled task has also cancelled the future that it awaited.
                if call.future is not None and not call.completed:
                    channel.cancel(call)
            raise
    return results


async def broadcast(channel: Channel, operation: Message) -> list[Any]:
    """Send an operation to every partition. Results are as for `request_all`."""
    calls = [Call(PLUGIN, operation, group=group) for group in await partitions(channel)]
    return await request_all(channel, calls)


def parts(calls: Sequence[Call], at_once: int) -> Iterator[list[Call]]:
    """Split calls into batches within the in-flight limits."""
    part: list[Call] = []
    count = size = 0
    for call in calls:
        if count >= at_once or size >= BYTES_AT_ONCE:
            yield part
            part, count, size = [], 0, 0
        part.append(call)
        operation: Any = call.operation
        count += 1
        size += len(getattr(operation, "value", None) or b"")
        if type(operation) in mesi.BULK:
            count += len(operation.keys) // KEYS_PER_CALL
            size += sum(map(len, getattr(operation, "values", ())))
    if part:
        yield part


def first_failure(results: Iterable[Any]) -> BaseException | None:
    """Return the error for a batch of writes, if any. `Unavailable` and `Busy` promise that nothing
    was applied, so a possible partial success turns them into `Indeterminate`."""
    failure: BaseException | None = None
    done = False
    for result in results:
        if not isinstance(result, BaseException):
            done = True
        elif failure is None:
            failure = result
        elif isinstance(result, Indeterminate):
            done = True
    if done and isinstance(failure, NO_EFFECT_ERRORS):
        return Indeterminate(f"the batch was only partly applied: {failure}")
    return failure


def all_written(keys: Iterable[str], results: Iterable[Any]) -> None:
    """Raise the first failure, with a note that names the failed keys."""
    results = list(results)
    first = first_failure(results)
    if first is not None:
        pairs = zip(keys, results, strict=True)
        failed = [key for key, result in pairs if isinstance(result, BaseException)]
        named = ", ".join(map(repr, failed[:10]))
        more = f" and {len(failed) - 10} more" if len(failed) > 10 else ""
        first.add_note(f"these keys may not have been written: {named}{more}")
        if isinstance(first, CoterieError):
            first._failed_keys = tuple(failed)
        raise first


def ttl_us(ttl: Duration | None) -> int:
    """Convert a ttl to its wire form, where 0 means no expiry. Raises ValueError."""
    if ttl is None:
        return 0
    ttl = to_seconds(ttl)
    if not 0 < ttl <= TTL_MAX_S:
        raise ValueError(
            f"ttl={ttl!r} must be positive and at most 10 years, or None for no expiry"
        )
    return max(1, round(ttl * 1e6))
