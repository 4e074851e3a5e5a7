"""The result backend's view of a cache: any text is a key, and calls are retried.

A worker also waits for room, which only a cache that evicts nothing can lack.

A retried write may be applied twice. So `incr` may add more than once, and `add` may report that a
key exists after storing it.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable
from typing import ParamSpec, TypeVar

from .....protocols.mesi.validation import VALUE_BYTES_MAX
from ....cache.cache import Cache
from ....cache.requests import TTL_MAX_S, Entry
from ....errors import TRANSIENT_ERRORS, Full
from ..._shared.large_values import LargeValues
from ..cluster import stored_name, update
from ..retries import Retries, wait_for_room

CHUNK_BYTES = VALUE_BYTES_MAX

P = ParamSpec("P")
T = TypeVar("T")


def _ttl(seconds: float | None) -> float | None:
    """To Celery, 0 means no expiry."""
    return min(seconds, TTL_MAX_S) if seconds else None


class Store:
    def __init__(self, cache: Cache, retries: Retries) -> None:
        self._cache = self._parts = cache
        self._retries = retries

    def _call(self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
        return wait_for_room(lambda: self._retries.call(function, *args, **kwargs))

    def locate(self, key: str) -> tuple[Cache, str]:
        return self._cache, stored_name(key)

    def get(self, key: str) -> bytes | None:
        return self._call(self._cache.get, stored_name(key))  # type: ignore[no-any-return]

    def get_many(self, keys: Iterable[str]) -> list[bytes | None]:
        names = [stored_name(key) for key in keys]
        found = self._call(self._cache.get_many, names)
        return [found.get(name) for name in names]

    def entry(self, key: str) -> Entry | None:
        try:
            return self._call(self._cache.get_with_meta, stored_name(key))
        except KeyError:
            return None

    def set(self, key: str, value: bytes, ttl: float | None) -> None:
        self._call(self._cache.set, stored_name(key), value, ttl=_ttl(ttl))

    def set_if_it_fits(self, key: str, value: bytes, ttl: float | None) -> None:
        with contextlib.suppress(Full):
            self._retries.call(self._cache.set, stored_name(key), value, ttl=_ttl(ttl))

    def add(self, key: str, value: bytes, ttl: float | None) -> bool:
        return self._call(self._cache.add, stored_name(key), value, ttl=_ttl(ttl))

    def expire_if_unchanged(self, key: str, entry: Entry, ttl: float) -> bool:
        version = self._call(self._cache.cas, stored_name(key), entry.value, entry.version, ttl)
        return version is not None

    def update(self, key: str, change: Callable[[bytes], bytes], ttl: float | None) -> bytes:
        value = self._call(update, self._cache, stored_name(key), change)
        self.touch(key, ttl)
        return value

    def incr(self, key: str, by: int, ttl: float | None) -> int:
        return self._call(self._cache.incr, stored_name(key), by, ttl=_ttl(ttl))

    def incr_at_most_once(self, key: str, ttl: float | None) -> None:
        with contextlib.suppress(*TRANSIENT_ERRORS, Full):
            self._cache.incr(stored_name(key), ttl=_ttl(ttl))

    def touch(self, key: str, ttl: float | None) -> bool:
        return self._call(self._cache.touch, stored_name(key), _ttl(ttl))

    def delete(self, key: str) -> None:
        self._call(self._cache.delete, stored_name(key))

    def delete_many(self, keys: Iterable[str]) -> None:
        self._call(self._cache.delete_many, [stored_name(key) for key in keys])

    @property
    def _large(self) -> LargeValues:
        return LargeValues(self._cache, self._parts, stored_name, part_bytes=CHUNK_BYTES)

    def set_large(self, key: str, value: bytes, ttl: float | None) -> None:
        """Store a value of any size. Readers see the old value until the new one is whole."""
        self._call(self._large.store, self._cache.set, key, value, _ttl(ttl))

    def add_large(self, key: str, value: bytes, ttl: float | None) -> bool:
        """`key` must be a stored name, also in the other calls for this value."""
        if len(value) <= CHUNK_BYTES:
            return self.add(key, value, ttl)
        large = self._large
        return self._call(large.store, large.add, key, value, _ttl(ttl))

    def get_large(self, key: str) -> bytes | None:
        return self._call(self._large.join, key, self.get(key))

    def get_many_large(self, keys: list[str]) -> list[bytes | None]:
        join, pairs = self._large.join, zip(keys, self.get_many(keys), strict=True)
        return [self._call(join, key, stored) for key, stored in pairs]

    def touch_large(self, key: str, ttl: float | None) -> bool:
        return self._call(self._large.touch, key, _ttl(ttl))

    def delete_large(self, key: str) -> None:
        self._call(self._large.delete, key, self.get(key))

    def delete_many_large(self, keys: Iterable[str]) -> None:
        self._call(self._large.delete_many, list(keys))
