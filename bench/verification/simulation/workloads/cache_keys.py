"""All clients write the keys of one cache, read their TTLs, and list and delete them by prefix."""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence

import msgspec

from .....clients.core.cache.key_cursor import KeyCursor
from .....clients.core.cache.near_writes import WriteRequest, partition_key
from .....clients.core.cache.plugin import CacheClientPlugin
from .....clients.core.core import Call
from .....protocols.mesi.messages import Delete, GetTtl, KeyList, Set, Ttl, Written
from ..checkers.cache_keys import ABSENT, KEYS, NO_EXPIRY, TTL_STEP_US, CacheKeysChecker
from ..client import SimulatedClient

PACE_S = 0.1
PREFIXES = ("", "p", "p/", "p/", "p/1")


class CacheKeysLoop:
    """Makes one call at a time. Half of the clients write through a write-back near cache."""

    def __init__(
        self,
        client: SimulatedClient,
        source: random.Random,
        caches: CacheClientPlugin,
        checker: CacheKeysChecker,
        reached: set[str],
    ) -> None:
        self._client = client
        self._random = source
        self._caches = caches
        self._checker = checker
        self._reached = reached
        self._cache = checker.mode.name
        self._key = source.choice(KEYS)
        self._write_back = source.random() < 0.5
        if self._write_back:
            caches.open_lru(self._cache, len(KEYS))

    def start(self) -> None:
        self._client.running += 1
        self._rest()

    def _rest(self) -> None:
        self._client.after(self._random.expovariate(1 / PACE_S), self._step)

    def _step(self) -> None:
        if self._random.random() < 0.3:  # Otherwise the same key, whose line may be owned.
            self._key = self._random.choice(KEYS)
        draw = self._random.random()
        if self._client.finishing:
            self._client.ended()
        elif draw < 0.55:
            state = NO_EXPIRY if draw < 0.1 else self._checker.next_ttl()
            self._write(self._key, state, self._random.choice((self._rest, self._read_ttl)))
        elif draw < 0.75:
            self._read_ttl()
        else:
            self._list(self._random.choice(PREFIXES), delete=draw > 0.95)

    def _write(self, key: str, state: int, then: Callable[[], None]) -> None:
        name, write = (self._cache, key), self._checker.begin_write(key, state)
        operation = Delete(*name) if state == ABSENT else Set(*name, b"", state * TTL_STEP_US)

        def ended(call: Call) -> None:
            if type(result := call.result) is Written:
                self._checker.end_write(write, local=result.done and not result.version)
            self._client.after(1e-6, then)

        if self._write_back:
            call = WriteRequest(
                operation=operation, name=name, key=partition_key(name), own=state != ABSENT
            )
            call.future = ended
            self._caches.submit(call, self._client.now())
        else:
            self._client.submit("mesi", operation, ended, key=partition_key(name))

    def _read_ttl(self) -> None:
        client, key, began = self._client, self._key, self._client.scheduler.now
        name = (self._cache, key)
        dirty = self._caches.cacher is not None and any(
            line.name == name for line in self._caches.cacher.dirty.modified
        )

        def ended(call: Call) -> None:
            if type(call.result) is Ttl:
                self._checker.read_ttl(client.name, key, began, call.result)
                if dirty:
                    self._reached.add("dirty_ttl")
            self._rest()

        client.submit("mesi", GetTtl(*name), ended, key=partition_key(name))

    def _list(self, prefix: str, delete: bool) -> None:
        """Pages are tiny and slow, so that writes and failovers fall between them."""
        client, cursor = self._client, KeyCursor(self._cache, prefix)
        began, count = client.scheduler.now, self._random.randint(1, 3)
        keys: list[str] = []

        def request() -> None:
            query = msgspec.structs.replace(cursor.request, count=count)
            client.submit("mesi", query, on_page, group=cursor.group)

        def on_page(call: Call) -> None:
            if type(call.result) is not KeyList:
                self._rest()
                return
            keys.extend(cursor.advance(call.result))
            if cursor.group < client.scenario.drawn.groups:
                client.after(self._random.random() * 0.02, request)
                return
            self._checker.listed(client.name, prefix, began, keys)
            if prefix and len(keys) > count:
                self._reached.add("prefix_pages")
            self._delete(keys if delete else ())

        request()

    def _delete(self, keys: Sequence[str]) -> None:
        if keys:
            self._write(keys[0], ABSENT, lambda: self._delete(keys[1:]))
        else:
            self._rest()
