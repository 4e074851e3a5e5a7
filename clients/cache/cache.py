"""Caches.

Once a write has returned, no later linearizable read in any process returns the old value. A
near-cache hit takes no lock and stays on the calling thread.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import (
    AsyncIterator,
    Callable,
    ItemsView,
    Iterable,
    Iterator,
    KeysView,
    Mapping,
    MutableMapping,
    Sequence,
    ValuesView,
)
from itertools import chain
from typing import Any, TypeVar, overload

from ...bus.signals import reraise_if_from_signal
from ...protocols.mesi import messages as mesi
from ...protocols.mesi.cacher.dirty import DirtyLines
from ...protocols.mesi.cacher.eviction import COHERENCE, Line, LruCache
from ...protocols.plugin import Failure
from ..arguments import (
    Duration,
    check_flag,
    check_integer,
    check_many,
    check_mapping,
    check_name,
    check_string,
)
from ..codecs import Codec
from ..core.cache.near_writes import FlushRequest
from ..core.cache.plugin import (
    PLUGIN,
    CacheClientPlugin,
    Declared,
    WriteRequest,
    near_read,
    node_read,
    partition_key,
)
from ..core.core import Call
from ..errors import Full, Indeterminate, TooLarge, expect, result_of
from ..progress import Progress
from ..runtime import forks
from ..runtime.channel import Channel, on_loop
from ..runtime.pickling import Named
from ..runtime.sync_api import BlockingIterator, blocking
from .bulk_reads import BulkRead
from .bulk_writes import FEW_KEYS, Many, split
from .counts import Count, CountSender, plain_count, recent_count
from .heads import heads_of_caller
from .memoize import AsyncMemoizer, Decorator, Memoizer, decorator
from .records import cache_encoder
from .requests import (
    AT_ONCE,
    NEAR_MAX,
    Consistency,
    Entry,
    KeyPages,
    all_written,
    broadcast,
    first_failure,
    has_redis_store,
    partitions,
    parts,
    request_all,
    ttl_us,
)
from .settings import DECLARED_MAX, RequestedSettings, declare, delete_settings, wanted
from .stats import cluster_stats, line_states
from .watching import EntryWatcher, ValueWatcher
from .write_backs import WriteBacks

T = TypeVar("T")
ABSENT = object()
KEYS_AT_ONCE = 5_000
"""Keys of a batch that are looked up or routed without letting the loop run."""
STEP_S = 0.005
"""How long a batch is encoded or decoded without letting the loop run."""


class AsyncCache(Named):
    """A coherent, cluster-wide cache, from `AsyncClient.cache`.

    Keys are strings; values are bytes unless a codec is set. `async for` yields the keys.

    ```python
    users = client.cache("users", near=10_000, codec="json")
    await users.set("42", {"name": "Ada"}, ttl=60)
    print(await users.get("42"))
    ```
    """

    def __init__(
        self,
        channel: Channel,
        name: str,
        near: int,
        consistency: Consistency,
        codec: Codec,
        write_back: bool = False,
        durable: bool | None = None,
        max_bytes: int | None = None,
        near_bytes: int | None = None,
    ) -> None:
        check_name(name, "cache")
        if isinstance(near, bool) or not isinstance(near, int) or not 0 <= near <= NEAR_MAX:
            raise ValueError(f"near={near!r} must be an integer from 0 to {NEAR_MAX}")
        if near_bytes is not None:
            if type(near_bytes) is not int or near_bytes <= 0:
                raise ValueError(f"near_bytes={near_bytes!r} must be a positive integer or None")
            if not near:
                raise ValueError("near_bytes bounds a near cache; also pass near=N")
        if consistency not in ("linearizable", "bounded"):
            text = "must be 'linearizable' or 'bounded' (up to 250 ms old)"
            raise ValueError(f"consistency={consistency!r}: {text}")
        if not isinstance(write_back, bool):
            raise TypeError(f"write_back={write_back!r} must be True or False")
        if write_back and not near:
            raise ValueError("write_back=True needs a near cache to write to; pass near=N")
        self.name = name
        self._write_back = write_back
        self._singly_max = math.inf if write_back else FEW_KEYS
        """A batch of more keys is sent as bulk writes. Those are never local."""
        self._lost = channel.driver.state(WriteBacks).lost
        self._dirty: DirtyLines | None = None
        self._channel = channel
        self._now = channel.driver.now
        self._wanted = wanted(name, durable, max_bytes)
        self._durable = durable is not False
        self._near, self._near_bytes = near, near_bytes or math.inf
        self._bounded = consistency == "bounded"
        self._encoder = cache_encoder(codec)
        self._counts = CountSender()
        self._lru: LruCache | None = None
        self._hit: Callable[[mesi.Name], Line | None] | None = None
        """Thread-safe near-cache lookup, set once the near cache is open."""

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.name!r}>"

    async def get(self, key: str, default: Any = None) -> Any:
        """Return the value of `key`, or `default` if it is absent."""
        if not self._near:
            check_name(key, "cache key")
            if self._wanted:
                await self._declare(self._wanted)
            entry = expect(await self._channel.request(self._read_call(key), True), mesi.Entry)
            return self._decoded(entry.value) if entry.version else default
        if self._dirty is not None and self._now() >= self._dirty.flush_at:
            await self._let_timers_run()
        line = self._hit((self.name, key)) if self._hit is not None and forks.checked[0] else None
        if line is None:
            return self._value_of(await self._fetch(key), default)
        value, loads = line.value, self._encoder.loads
        if value is None:
            return default
        return value if loads is None else loads(value)

    @on_loop()
    async def _let_timers_run(self) -> None:
        """Hits do not suspend, so a task that only reads would hold back the write-back."""
        self._channel.driver.attach()
        await asyncio.sleep(0)

    async def _map(self, function: Callable[[Any], Any], items: list[Any]) -> list[Any]:
        """Map in steps, between which the loop can send keepalives and write-backs."""
        results = []
        pause_at = self._now() + STEP_S
        for item in items:
            if self._now() >= pause_at:
                await self._let_timers_run()
                pause_at = self._now() + STEP_S
            results.append(function(item))
        return results

    async def _get_latest(self, key: str, default: Any) -> Any:
        """A linearizable `get`, even on a bounded cache."""
        if not self._bounded:
            return await self.get(key, default)
        entry = expect(
            await self._channel.request(node_read(self.name, key, False), True), mesi.Entry
        )
        return self._value_of(entry, default)

    async def get_with_meta(self, key: str) -> Entry:
        """Return the value with its version and MESI state. Raises KeyError if it is absent.

        A dirty line (state "M") is written back first, because only its home assigns versions.
        """
        line = await self._line(key)
        entry = self._entry_of(key, line)
        if line.state != mesi.MODIFIED:  # after the value was read: a writer sets the state first
            return entry
        stored = await self._channel.request(node_read(self.name, key, False), True)
        return self._entry_of(key, expect(stored, mesi.Entry))._replace(state=mesi.MODIFIED)

    def watch(self, key: str) -> AsyncIterator[Any]:
        """Iterate over a key's current value, and then its newest one after each change.

        It yields None for a key that is absent, deleted or expired. It may skip values, but never
        goes back and always arrives at the last one. It waits out outages, and delays no writer.
        """
        return ValueWatcher(self._watch_entries(key), self._value_of)

    def _watch_entries(self, key: str) -> EntryWatcher:
        return EntryWatcher(self._channel, (self.name, key), self._declare_wanted)

    async def _declare_wanted(self) -> None:
        if self._wanted:
            await self._declare(self._wanted)

    async def get_many(self, keys: Iterable[str]) -> dict[str, Any]:
        """Return a dict of the keys that are present, in the order given."""
        check_many("get_many", "keys", keys)
        if self._wanted:
            await self._declare(self._wanted)
        distinct = list(dict.fromkeys(keys))
        for key in distinct:
            if not isinstance(key, str):  # The node checks the rest, at less cost.
                check_string("a cache key", key, "use coterie.key()")
        # The last keys would evict any others from the near cache, so those pass it by.
        far = 0 if self._write_back else max(0, len(distinct) - self._near_lines())
        values: dict[str, Any] = {}
        for run, is_near in (distinct[:far], False), (distinct[far:], True):
            for start in range(0, len(run), KEYS_AT_ONCE):
                if start:
                    await self._let_timers_run()
                values |= await self._get_step(run[start : start + KEYS_AT_ONCE], is_near)
        return values

    def _near_lines(self) -> int:
        """The size of the near cache, which the caches of one name share."""
        return self._near if self._lru is None else max(self._near, self._lru.capacity)

    async def _get_step(self, keys: list[str], is_near: bool) -> dict[str, Any]:
        lines: dict[str, Any] = dict.fromkeys(keys)
        if is_near:
            lines = dict(zip(lines, await self._lines(keys), strict=True))
        else:
            await BulkRead(self._channel, self.name, self._bounded, lines).run(keys)
        found = {
            key: one.value for key, one in lines.items() if one.version and one.value is not None
        }
        loads = self._encoder.loads
        if loads is None:
            return found
        return dict(zip(found, await self._map(loads, list(found.values())), strict=True))

    async def set(self, key: str, value: Any, *, ttl: Duration | None = None) -> int:
        """Store a value and return its version. It expires after `ttl` seconds, or else never.

        With `write_back`, a write that stays local has no version yet and returns 0. A client keeps
        up to 2,000 such values and 8 MiB, or less if the nodes have little memory. Further writes
        go to the cluster at once.
        """
        data, life_us = self._encoder.dumps(value), ttl_us(ttl)
        if self._write_back and self._set_locally(key, data, life_us):
            return 0
        return (await self._write(mesi.Set(self.name, key, data, life_us), mesi.Written)).version

    def _set_locally(self, key: str, data: bytes, life_us: int) -> bool:
        if self._lru is None or self.name in self._lost or not forks.checked[0]:
            return False
        if self._channel.driver.cancelling:  # an interrupted write could overwrite this one
            return False
        lines, name = self._lru.lines, (self.name, key)
        try:
            lines.move_to_end(name)
            line = lines[name]
        except (KeyError, TypeError):
            return False
        return line.write(data, life_us, self._now())

    async def flush(self) -> None:
        """Wait until the cluster has all of this client's earlier local writes to this cache.

        Raises `DirtyLost` if some were lost. Without `write_back` there is nothing to wait for.
        """
        result = await self._channel.request(FlushRequest(cache=self.name))
        self._raise_lost()
        result_of(result)

    def _raise_lost(self) -> None:
        forks.check()
        if (error := self._lost.pop(self.name, None)) is not None:
            raise error

    async def set_many(self, mapping: Mapping[str, Any], *, ttl: Duration | None = None) -> None:
        """Store several values, not atomically.

        If some writes fail, the first error is raised with a note that names their keys.

        The near cache keeps the values only of a batch of up to 16 keys.
        """
        check_mapping("the argument of set_many", mapping)
        heads, items = heads_of_caller(), dict(mapping.items())
        ttls_us = (ttl_us(ttl),) * len(items) if items else ()
        values = await self._map(self._encoder.dumps, list(items.values()))
        await self._write_many(mesi.SetMany(self.name, tuple(items), tuple(values), ttls_us), heads)

    async def add(self, key: str, value: Any, *, ttl: Duration | None = None) -> bool:
        """Store a value only if the key is absent. Return whether it was stored."""
        add = mesi.Add(self.name, key, self._encoder.dumps(value), ttl_us(ttl))
        return (await self._write(add, mesi.Written)).done

    async def replace(self, key: str, value: Any, *, ttl: Duration | None = None) -> bool:
        """As `set`, but only if the key exists. Return whether the value was stored."""
        cas = mesi.Cas(self.name, key, self._encoder.dumps(value), 0, ttl_us(ttl), any_version=True)
        return (await self._write(cas, mesi.Written)).done

    async def cas(
        self, key: str, value: Any, version: int, ttl: Duration | None = None
    ) -> int | None:
        """Store a value only if the key has `version` (0 means absent).

        Returns the new version, or None on a mismatch. The value expires after `ttl` seconds.
        Without `ttl`, the key keeps its expiry.
        """
        version = check_integer("version", version, "pass get_with_meta(key).version")
        data = self._encoder.dumps(value)
        keeps_expiry = ttl is None and version != 0
        cas = mesi.Cas(self.name, key, data, version, ttl_us(ttl), keeps_expiry=keeps_expiry)
        written = await self._write(cas, mesi.Written)
        return int(written.version) if written.done else None

    async def incr(
        self, key: str, by: int = 1, *, ttl: Duration | None = None, create: bool = True
    ) -> int:
        """Atomically add `by` to a decimal value and return the sum. An absent key counts as 0.

        With `create=False`, an absent key raises KeyError instead.
        `ttl` applies only if the key has no expiry yet, so later increments do not extend it.
        Raises `CoterieError` if the value is not an integer, or TypeError if the codec does not
        encode integers as decimal text.
        """
        if self._encoder.loads is not None and self._encoder.dumps(7) != b"7":
            raise TypeError("incr needs a cache without a codec, or with codec='json'")
        by, create = check_integer("by", by), check_flag("create", create)
        increment = mesi.Increment(self.name, key, by, ttl_us=ttl_us(ttl), must_exist=not create)
        return (await self._write(increment, mesi.Incremented)).value

    async def count(
        self,
        key: str,
        by: int = 1,
        *,
        minimum: int | None = None,
        maximum: int | None = None,
        ttl: Duration | None = None,
        id: bytes | None = None,
        after: bytes | None = None,
    ) -> Count:
        """Atomically add `by` to a count, unless the sum would be outside the bounds.

        An absent key counts as 0, and `by=0` reads the count. The value is the MessagePack array
        `[total, ids]`, with the newest id first. Raises `CoterieError` for any other value.

        Args:
            ttl: The key's time to live after this addition. Without it, the key keeps its expiry.
                A key that has no expiry gets this one even if nothing is added.
            id: Makes the call safe to repeat: an addition whose id the count remembers is counted,
                and changes nothing. A count remembers its latest 64 ids.
            after: An earlier id. The count then remembers all ids from that one on, and no others.
                Raises KeyError if it has forgotten that id, or would have more than 1,000.
        """
        count = plain_count((self.name, key), by, minimum, maximum, ttl, id, after)
        return await self._counts.send(count, self._ask_home, self._write)

    async def count_recent(
        self, key: str, by: int = 1, *, maximum: int, window: Duration, sliding: bool = False
    ) -> Count:
        """Atomically add `by`, unless the last `window` seconds would have more than `maximum`.

        `by=0` reads the count. The key's TTL is the window's clock, so do not `touch` it.
        Beyond 1,000 additions in the window, one may count for up to 0.1 % longer.

        With `sliding`, the count keeps only the totals of two consecutive windows. The earlier one
        weighs as much as it overlaps the last `window` seconds.
        """
        count = recent_count((self.name, key), by, maximum, window, sliding)
        return await self._counts.send(count, self._ask_home, self._write)

    async def touch(self, key: str, ttl: Duration | None) -> bool:
        """Set a key's time to live; None removes it. Return False if the key is absent."""
        return (await self._write(mesi.Touch(self.name, key, ttl_us(ttl)), mesi.Written)).done

    async def ttl(self, key: str) -> float | None:
        """Return the seconds until a key expires, or None if it does not.

        Raises KeyError if the key is absent. Linearizable, even on a bounded cache.
        """
        found = await self._ask_home(mesi.GetTtl(self.name, key), mesi.Ttl)
        if not found.version:
            raise KeyError(key)
        return None if found.ttl_us < 0 else found.ttl_us / 1e6

    async def _ask_home(self, query: mesi.GetTtl | mesi.CheckCount, kind: type[T]) -> T:
        check_name(query.key, "cache key")
        if self._wanted:
            await self._declare(self._wanted)
        call = Call(PLUGIN, query, key=partition_key((self.name, query.key)))
        return expect(await self._channel.request(call, True), kind)

    async def delete(self, key: str) -> bool:
        """Delete a key. Return False if it was absent."""
        return (await self._write(mesi.Delete(self.name, key), mesi.Written)).done

    async def delete_many(self, keys: Iterable[str]) -> int:
        """Delete several keys and return how many existed. Failures are raised as in `set_many`."""
        check_many("delete_many", "keys", keys)
        heads = heads_of_caller()
        return await self._write_many(mesi.DeleteMany(self.name, tuple(dict.fromkeys(keys))), heads)

    async def delete_prefix(self, prefix: str) -> int:
        """Delete the keys that start with `prefix`, a page at a time, and return their count.

        Not atomic: a key that is written meanwhile may remain. After an error, call it again.
        """
        with Progress("keys") as done:
            async for keys in self._pages(prefix):
                done.count += await self.delete_many(keys)
        return done.count

    def keys(self, prefix: str | None = None) -> AsyncIterator[str]:
        """Iterate over all keys, or those that start with `prefix`, fetching a page at a time.

        A key that exists throughout is yielded exactly once. The order is unspecified.
        """
        return _flatten(self._pages("" if prefix is None else prefix))

    async def size(self) -> int:
        """Return the number of keys. Each partition is counted at a different instant."""
        if self._wanted:
            await self._declare(self._wanted)
        sizes = await broadcast(self._channel, mesi.Size(self.name))
        return sum(expect(size, mesi.Sized).count for size in sizes)

    async def clear(self) -> int:
        """Delete all keys and return their count. Not atomic: if some partitions fail, the first
        error is raised."""
        if self._wanted:
            await self._declare(self._wanted, writing=True)
        results = await broadcast(self._channel, mesi.Clear(self.name))
        failure = first_failure(results)
        if failure is not None:
            raise failure
        return sum(cleared.count for cleared in results)

    async def delete_settings(self) -> bool:
        """Delete the stored `durable` and `max_bytes`. Return False if there were none.

        Durable keys stay, and volatile ones are lost. Stop the cache's other users first, because
        a running client does not declare its settings again.
        """
        declared = await self._declared()
        try:
            return await delete_settings(self._channel, self.name)
        finally:
            for requested in list(declared):
                if isinstance(requested, RequestedSettings) and requested.cache == self.name:
                    declared.pop(requested, None)

    @on_loop()
    async def stats(self) -> dict[str, Any]:
        """Return this cache's `keys` and `bytes`, and the hit statistics of this client (`near`)
        and of the `nodes`. The hit statistics cover all caches."""
        return await cluster_stats(self._channel.driver, self.name)

    @on_loop()
    async def _states(self, key: str) -> tuple[dict[str, str], dict[str, Any]]:
        return await line_states(self._channel.driver, self.name, key)

    def memoize(
        self, ttl: Duration | None = None, *, key: Callable[..., Any] | None = None
    ) -> Decorator:
        """Return a decorator that caches a function's results for `ttl` seconds.

        Await the decorated function and its `invalidate`. Otherwise it works like `Cache.memoize`.
        """
        return decorator(AsyncMemoizer, self, ttl, key)

    def __aiter__(self) -> AsyncIterator[str]:
        return self.keys()

    async def _take(self, key: str) -> tuple[bool, Any]:
        taken = await self._write(mesi.Take(self.name, key), mesi.Taken)
        return taken.found, self._decoded(taken.value) if taken.found else None

    async def pop(self, key: str, default: Any = ABSENT) -> Any:
        """Atomically delete a key and return its value. If it is absent, return `default` or raise
        KeyError."""
        found, value = await self._take(key)
        if not found and default is ABSENT:
            raise KeyError(key)
        return value if found else default

    async def setdefault(self, key: str, default: Any = None) -> Any:
        """Atomically store `default` if the key is absent, and return the key's value."""
        try:
            data = self._encoder.dumps(default)
        except Exception as error:  # an unencodable default matters only if the key is absent
            reraise_if_from_signal(error)
            found = await self._get_latest(key, ABSENT)
            if found is ABSENT:
                raise
            return found
        # Not `return_value`: each replica would store that response for a minute, for each client.
        while not (await self._write(mesi.Add(self.name, key, data), mesi.Written)).done:
            if (found := await self._get_latest(key, ABSENT)) is not ABSENT:
                return found
        return self._decoded(data)

    async def popitem(self) -> tuple[str, Any]:
        """Atomically delete and return any one item. Raises KeyError if the cache is empty."""
        async for keys in KeyPages(self._channel, self.name, few=True):
            for key in keys:
                found, value = await self._take(key)
                if found:
                    return key, value
        raise KeyError(f"cache {self.name!r} is empty")

    async def update(self, other: Any = (), /, **more: Any) -> None:
        """Store the given items with `set_many`."""
        items = other.items() if isinstance(other, Mapping) else list(other)
        await self.set_many(dict(items, **more))

    async def items(self) -> AsyncIterator[tuple[str, Any]]:
        """Iterate over the items. It skips keys that are deleted meanwhile."""
        pages = self._pages()
        while (page := await self._next_items(pages)) is not None:
            for item in page.items():
                yield item

    def values(self) -> AsyncIterator[Any]:
        """Iterate over the values. It skips keys that are deleted meanwhile."""
        return (value async for _, value in self.items())

    async def _next_items(self, pages: KeyPages) -> dict[str, Any] | None:
        keys = await self._next_page(pages)
        return None if keys is None else await self.get_many(keys)

    def _pages(self, prefix: str = "") -> KeyPages:
        return KeyPages(self._channel, self.name, prefix)

    async def _next_page(self, pages: KeyPages) -> tuple[str, ...] | None:
        return await anext(pages, None)

    async def _declare(self, requested: RequestedSettings, *, writing: bool = False) -> None:
        """Declare the settings, until that has succeeded once for this client and cluster."""
        plugin: CacheClientPlugin | None = self._channel.driver.plugins.get(PLUGIN)
        known = plugin.declared.get(requested) if plugin is not None else None
        if known is None or (writing and not known.writes) or known.until <= self._now():
            declared = await self._declared()
            known = await declare(self._channel, requested)
            if len(declared) >= DECLARED_MAX:
                declared.clear()
            declared[requested] = known

    @on_loop()
    async def _declared(self) -> dict[object, Declared]:
        self._channel.driver.attach()
        return self._channel.driver.plugin(CacheClientPlugin).declared

    def _near_is_closed(self) -> bool:
        """Whether the near cache was never opened, was evicted for others, or is the parent's."""
        forks.check()
        return self._lru is None or not self._lru.capacity

    @on_loop()
    async def _open_near(self) -> None:
        """Open the near cache, if one is configured."""
        if not (self._near and self._near_is_closed()):
            return
        driver = self._channel.driver
        driver.attach()
        plugin = driver.plugin(CacheClientPlugin)
        plugin.lost = self._lost
        lru = plugin.open_lru(self.name, self._near, self._near_bytes)
        if self._write_back and (cacher := plugin.cacher) is not None:
            self._dirty = cacher.dirty
            self._dirty.wake = driver.wake
        self._hit = lru.hit_bounded if self._bounded else lru.hit
        self._lru = lru  # last: other threads take it to mean that `_hit` is set

    def _write_call(self, operation: Any) -> Call:
        if type(operation) in mesi.BULK:  # The home invalidates this client's lines too.
            return Call(PLUGIN, operation, key=partition_key((self.name, operation.keys[0])))
        check_name(operation.key, "cache key")
        name = (self.name, operation.key)
        if self._write_back:
            self._raise_lost()
        if self._near:
            own = self._write_back and type(operation) is mesi.Set
            return WriteRequest(
                operation=operation,
                name=name,
                key=partition_key(name),
                own=own,
                durable=self._durable,
            )
        return Call(PLUGIN, operation, key=partition_key(name))

    async def _write(self, operation: Any, kind: type[T], expires_at: float | None = None) -> T:
        heads = heads_of_caller()
        call = self._write_call(operation)
        call.expires_at = expires_at
        if self._wanted:
            await self._declare(self._wanted, writing=True)
        if self._near and self._near_is_closed():
            await self._open_near()
        result = await self._channel.request(call, True)
        if type(result) is mesi.Written and result.head is not None:
            heads[operation.key] = result.head
        if type(result) is Failure and _is_lost_set(operation, result):
            deleted = await self._write(mesi.Delete(self.name, operation.key), mesi.Written)
            if not deleted.version:  # A durable cache gives an absent key none.
                raise Indeterminate("the cache became durable during this write; set the key again")
            return expect(deleted, kind)
        if type(result) is Failure and result == mesi.NO_KEY:
            raise KeyError(operation.key)
        if type(result) is Failure and mesi.VALUES_LOST in result.detail:
            error = Indeterminate(result.text)
            error._is_effect_lost = True
            raise error
        return expect(result, kind)

    async def _write_many(self, many: Many, heads: dict[str, bytes] | None = None) -> int:
        """Write any number of keys of any partitions, as `_write_all` does."""
        if len(many.keys) <= self._singly_max:
            return await self._write_all(many.singles(), heads)
        count, places = len(await partitions(self._channel)), range(len(many.keys))
        if await has_redis_store(self._channel):  # Its homes take no bulk writes.
            return await self._write_all(many.singles(), heads)
        writes: list[Any] = []
        for start in places[::KEYS_AT_ONCE]:
            if start:
                await self._let_timers_run()
            writes += split(many, places[start : start + KEYS_AT_ONCE], count)
        written = await self._write_all(writes, heads)
        if self._bounded and self._lru is not None:
            await self._drop_lines(many.keys)
        return written

    @on_loop()
    async def _drop_lines(self, keys: Iterable[str]) -> None:
        """No home invalidates the lines of bounded reads, but a client reads its own writes."""
        assert self._lru is not None
        for key in keys:
            self._lru.drop((self.name, key), COHERENCE)

    async def _write_all(self, writes: list[Any], heads: dict[str, bytes] | None = None) -> int:
        """Send writes together, and return for how many keys they took effect.

        `heads` gets the heads that they replaced. The first failure is raised once all have ended.
        """
        ended: list[tuple[Any, Any]] = []
        while writes:
            calls = await self._write_calls(writes)
            results = await request_all(self._channel, calls)
            sent, writes = writes, []
            for write, call, result in zip(sent, calls, results, strict=True):
                if _is_lost_set(write, call.result):
                    writes.append(_deletion_of(write))
                elif type(write) in mesi.BULK and isinstance(result, Full | TooLarge):
                    writes += write.singles()  # It changed nothing, but single writes may fit.
                else:
                    ended.append((write, result))
        return _count_written(ended, {} if heads is None else heads)

    async def _write_calls(self, writes: list[Any]) -> list[Call]:
        """Build the calls, and prepare the cache for them."""
        calls = await self._map(self._write_call, writes)
        if self._wanted:
            await self._declare(self._wanted, writing=True)
        if self._near and self._near_is_closed():
            await self._open_near()
        return calls

    def _value_of(self, line: Line | mesi.Entry, default: Any = None) -> Any:
        """Decode a line, or return `default` if it is absent."""
        value = line.value
        return default if value is None or not line.version else self._decoded(value)

    def _decoded(self, value: bytes) -> Any:
        """Decode stored bytes."""
        return value if self._encoder.loads is None else self._encoder.loads(value)

    def _entry_of(self, key: str, line: Line | mesi.Entry) -> Entry:
        """Convert a line to an `Entry`."""
        if line.value is None or not line.version:
            raise KeyError(key)
        state = line.state
        if isinstance(line, Line) and self._lru is not None:
            state = self._lru.state((self.name, key))
        return Entry(self._value_of(line), line.version, state)

    def _lookup(self, key: str) -> Call | Line:
        """Return the near cache's line, or the call that fetches it."""
        check_name(key, "cache key")
        if self._hit is None:
            return node_read(self.name, key, self._bounded)
        return self._hit((self.name, key)) or near_read((self.name, key), self._bounded)

    async def _fetch(self, key: str) -> mesi.Entry:
        """Read a key that the near cache missed."""
        check_name(key, "cache key")
        if self._wanted:
            await self._declare(self._wanted)
        if self._near_is_closed():
            await self._open_near()
        call = near_read((self.name, key), self._bounded, True)
        return expect(await self._channel.request(call, True), mesi.Entry)

    async def _line(self, key: str) -> Line | mesi.Entry:
        if self._dirty is not None and self._now() >= self._dirty.flush_at:
            await self._let_timers_run()
        if self._wanted:
            await self._declare(self._wanted)
        if self._near and self._near_is_closed():
            await self._open_near()
        found = self._lookup(key)
        if isinstance(found, Line):
            return found
        return expect(await self._channel.request(found, True), mesi.Entry)

    async def _lines(self, keys: list[str]) -> list[Line | mesi.Entry]:
        """Read keys in order, batching the near-cache misses."""
        if self._dirty is not None and self._now() >= self._dirty.flush_at:
            await self._let_timers_run()
        if self._near_is_closed():
            await self._open_near()
        renewed = await self._renew_leases(keys)
        found = [renewed.get(key) or self._lookup(key) for key in keys]
        missed = [one for one in found if isinstance(one, Call)]
        fetched = iter(await self._read_all(missed))
        return [next(fetched) if isinstance(one, Call) else one for one in found]

    async def _read_all(self, calls: Sequence[Call]) -> list[mesi.Entry]:
        """Return the results of reads. It stops at a failure, so an outage costs one timeout."""
        results: list[mesi.Entry] = []
        for part in parts(calls, AT_ONCE):
            results += [expect(one, mesi.Entry) for one in await request_all(self._channel, part)]
        return results

    async def _renew_leases(self, keys: list[str]) -> dict[str, mesi.Entry]:
        """Read one key of each expired lease. That renews it, and makes the other keys hits."""
        if self._lru is None or self._bounded:
            return {}
        lines, at = self._lru.lines, self._now()
        expired = {
            line.lease.group: key
            for key in keys
            if (line := lines.get((self.name, key))) and line.lease.until <= at
        }
        if not expired:
            return {}
        calls = [near_read((self.name, key), False) for key in expired.values()]
        entries = await self._read_all(calls)
        return dict(zip(expired.values(), entries, strict=True))

    def _read_call(self, key: str, *, latest: bool = False) -> Call:
        """Build a read that passes the near cache by. `latest` overrides bounded staleness."""
        plugin: CacheClientPlugin | None = self._channel.driver.plugins.get(PLUGIN)
        bounded = self._bounded and not latest
        return (plugin.home_read if plugin else node_read)(self.name, key, bounded)


async def _flatten(pages: KeyPages) -> AsyncIterator[str]:
    async for keys in pages:
        for key in keys:
            yield key


def _keys_of(write: Any) -> tuple[str, ...]:
    return tuple(write.keys) if type(write) in mesi.BULK else (write.key,)


def _deletion_of(write: mesi.Set | mesi.SetMany) -> mesi.Delete | mesi.DeleteMany:
    if isinstance(write, mesi.SetMany):
        return mesi.DeleteMany(write.cache, write.keys)
    return mesi.Delete(write.cache, write.key)


def _count_written(ended: list[tuple[Any, Any]], heads: dict[str, bytes]) -> int:
    """Note the heads of (write, result) pairs, and count their keys or raise the first failure."""
    count, has_failed = 0, False
    for write, result in ended:
        if type(result) is mesi.WrittenMany:
            count += result.count
            heads.update(result.heads)
        elif type(result) is mesi.Written:
            count += result.done
            if result.head is not None:
                heads[write.key] = result.head
        else:
            has_failed = True
    if has_failed:
        by_key = {key: result for write, result in ended for key in _keys_of(write)}
        all_written(by_key, by_key.values())
    return count


def _is_lost_set(operation: object, result: object) -> bool:
    """Whether a volatile `Set` may have been applied by a home that is gone. Repeating it could
    bring back an overwritten value, so it is completed as a deletion: stored, then lost."""
    return (
        type(operation) in (mesi.Set, mesi.SetMany)
        and type(result) is Failure
        and mesi.HOME_CHANGED in result.detail
    )


class Cache(Named, MutableMapping[str, Any]):
    """A coherent, cluster-wide cache, from `Client.cache`. Thread-safe.

    It is a mutable mapping from strings to bytes, or to the codec's values. Unlike a dict it is
    always true, hashable, and equal only to itself. `len` and iteration are no snapshot, and never
    fail because the cache changes meanwhile. With a codec, it works in `cachetools.cached(cache,
    key=coterie.key)`.

    An `AsyncCache` has no `[]`, `in` or `len`. Its `keys`, `items` and `values` are for `async
    for`.

    A write that raised `Indeterminate` can still be applied within a minute, but never over the
    same client's later write. The client keeps retrying a `delete` or `clear` for that minute.

    If a volatile cache's leader fails during a write, a `set` returns normally but leaves the key
    absent, and a deletion succeeds. Other writes raise `Indeterminate`.

    ```python
    users = client.cache("users", near=10_000, codec="json")
    users.set("42", {"name": "Ada"}, ttl=60)
    print(users.get("42"))
    ```
    """

    def __init__(self, channel: Channel, impl: AsyncCache) -> None:
        self.name = impl.name
        self._impl = impl
        self._loads = impl._encoder.loads
        self._hit: Callable[[mesi.Name], Line | None] | None = None
        self._channel = channel

    def get(self, key: str, default: Any = None) -> Any:
        """Return the value of `key`, or `default` if it is absent."""
        hit = self._hit  # inlined: a coroutine would cost more than the hit itself
        if hit is not None and forks.checked[0]:
            line = hit((self.name, key))
            if line is not None:
                value = line.value
                if value is None:
                    return default
                return value if self._loads is None else self._loads(value)
        value = self._get(key, default)
        self._hit = self._impl._hit
        return value

    def set(self, key: str, value: Any, *, ttl: Duration | None = None) -> int:
        impl = self._impl  # inlined, as in `get`
        data, life_us = impl._encoder.dumps(value), 0 if ttl is None else ttl_us(ttl)
        if impl._write_back and impl._set_locally(key, data, life_us):
            return 0
        written: mesi.Written = self._write(mesi.Set(self.name, key, data, life_us), mesi.Written)
        return written.version

    set.__doc__ = AsyncCache.set.__doc__
    _write = blocking(AsyncCache._write)
    _get = blocking(AsyncCache.get)
    _get_latest = blocking(AsyncCache._get_latest)
    get_with_meta = blocking(AsyncCache.get_with_meta)
    get_many = blocking(AsyncCache.get_many)
    flush = blocking(AsyncCache.flush)
    set_many = blocking(AsyncCache.set_many)
    add = blocking(AsyncCache.add)
    replace = blocking(AsyncCache.replace)
    cas = blocking(AsyncCache.cas)
    incr = blocking(AsyncCache.incr)
    count = blocking(AsyncCache.count)
    count_recent = blocking(AsyncCache.count_recent)
    touch = blocking(AsyncCache.touch)
    ttl = blocking(AsyncCache.ttl)
    delete = blocking(AsyncCache.delete)
    delete_many = blocking(AsyncCache.delete_many)
    delete_prefix = blocking(AsyncCache.delete_prefix)
    size = blocking(AsyncCache.size)
    delete_settings = blocking(AsyncCache.delete_settings)
    clear = blocking(AsyncCache.clear)  # type: ignore[arg-type]
    stats = blocking(AsyncCache.stats)
    _states = blocking(AsyncCache._states)
    pop = blocking(AsyncCache.pop)
    popitem = blocking(AsyncCache.popitem)
    setdefault = blocking(AsyncCache.setdefault)
    update = blocking(AsyncCache.update)
    _next_items = blocking(AsyncCache._next_items)
    _next_page = blocking(AsyncCache._next_page)
    __hash__ = object.__hash__
    __eq__ = object.__eq__

    def watch(self, key: str) -> Iterator[Any]:
        """Iterate over a key's current value, and then its newest one after each change, until the
        client closes.

        It yields None for a key that is absent, deleted or expired. It may skip values, but never
        goes back and always arrives at the last one. It waits out outages, and delays no writer.
        """
        return BlockingIterator(self._channel, self._impl.watch(key))

    def memoize(
        self, ttl: Duration | None = None, *, key: Callable[..., Any] | None = None
    ) -> Decorator:
        """Return a decorator that caches a function's results for `ttl` seconds.

        Only one caller in the cluster computes a missing result. None is cached; exceptions are
        not. `function.invalidate(*args, **kwargs)` waits for a running computation, and then
        deletes the result of that call.

        If the computation raises, waiting callers in the same process get that exception, unless
        they hold a coterie lock. One other caller tries again. If that fails too, or the result
        cannot be stored, the rest each call the function. If the computing caller dies, is
        cancelled or loses its lock, a waiting one takes over.

        Arguments and results can be built-in values and containers, `deque`, `OrderedDict`,
        `Counter`, `defaultdict`, dates, times, durations, `Decimal`, `Fraction`, `UUID`, paths, IP
        addresses, enums, named tuples, dataclasses and pydantic 2 models. An ORM's rows and
        pydantic's `SecretStr` cannot. A result may also be of a subclass of a built-in type. Any
        other result needs the cache's codec, or else is returned with a `RuntimeWarning` and not
        stored. A lambda or a generator function raises TypeError.

        The key covers the function's module, name and closure, and the call's arguments and
        defaults. Equal arguments have one key. If a function could tell them apart, as by the order
        of a dict, the key holds up to four results, which expire together.

        A class that cannot be imported is identified by its fields, bases and constants too. A
        process can use stored instances of it only after it has computed one result itself.

        Strings with the newest Unicode characters and IPv4-mapped addresses can get different keys
        on different Python versions. Pass them as bytes if your processes mix versions.

        Args:
            ttl: How long a result is kept; None means until it is invalidated.
            key: Takes the call's arguments and returns a value that identifies the call,
                including any mutable object that the function captured. Without it, the
                arguments identify the call, and such a function raises TypeError.
        """
        return decorator(Memoizer, self._impl, ttl, key)

    def __repr__(self) -> str:
        return f"<Cache {self.name!r}>"

    def _pages(self, prefix: str = "") -> Iterator[tuple[str, ...]]:
        pages = self._impl._pages(prefix)
        return iter(lambda: self._next_page(pages), None)

    def __iter__(self) -> Iterator[str]:
        for page in self._pages():
            yield from page

    def __bool__(self) -> bool:
        return True

    def __len__(self) -> int:
        return self.size()

    def __contains__(self, key: object) -> bool:
        return isinstance(key, str) and self.get(key, ABSENT) is not ABSENT

    def __getitem__(self, key: str) -> Any:
        value = self.get(key, ABSENT)
        if value is ABSENT:
            raise KeyError(key)
        return value

    def __setitem__(self, key: str, value: Any) -> None:
        self.set(key, value)

    def __delitem__(self, key: str) -> None:
        if not self.delete(key):
            raise KeyError(key)

    @overload
    def keys(self) -> KeysView[str]: ...
    @overload
    def keys(self, prefix: str) -> Iterator[str]: ...
    def keys(self, prefix: str | None = None) -> KeysView[str] | Iterator[str]:
        """Return a view of all keys, or an iterator over those that start with `prefix`.

        Both fetch a page at a time. A key that exists throughout is yielded exactly once. The order
        is unspecified.
        """
        # A view would list the prefix twice, because `list` asks for its length first.
        return KeysView(self) if prefix is None else chain.from_iterable(self._pages(prefix))

    def items(self) -> ItemsView[str, Any]:
        """Return a view of the items. Iteration skips keys that are deleted meanwhile."""
        return _Items(self)

    def values(self) -> ValuesView[Any]:
        """Return a view of the values. Iteration skips keys that are deleted meanwhile."""
        return _Values(self)


class _Items(ItemsView[str, Any]):
    _mapping: Cache

    def __iter__(self) -> Iterator[tuple[str, Any]]:
        pages = self._mapping._impl._pages()
        while (page := self._mapping._next_items(pages)) is not None:
            yield from page.items()


class _Values(ValuesView[Any]):
    _mapping: Cache

    def __iter__(self) -> Iterator[Any]:
        for _, value in _Items(self._mapping):
            yield value

    def __contains__(self, value: object) -> bool:
        return any(found == value for found in self)
