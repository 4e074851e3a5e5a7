"""A Django cache backend. It is the only module that unpickles, as Django's own backends do."""

from __future__ import annotations

import functools
import logging
import os
import pickle
import threading
from collections.abc import Iterable, Mapping
from typing import Any

from asgiref.sync import sync_to_async
from django.core.cache.backends import base  # type: ignore[import-untyped]
from django.core.exceptions import ImproperlyConfigured  # type: ignore[import-untyped]

from ..cache.cache import Cache
from ..errors import CoterieError, Full, TooLarge
from ..sync import Client
from .names import valid_name
from .redis_lock import RedisStyleLock

log = logging.getLogger("coterie.django")

DEFAULT = base.DEFAULT_TIMEOUT
CLIENT_OPTIONS = ("keys", "session_ttl", "timeout")
CACHE_OPTIONS = ("name", "durable", "near", "max_bytes", "consistency")
IGNORED_OPTIONS = ("max_entries", "cull_frequency")
TTL_MAX_S = 10 * 365 * 86_400

# Django makes a backend per thread and per async request. They share these.
_opening = threading.Lock()
_shared_client = functools.lru_cache(16)(Client)
_shared_cache = functools.lru_cache(256)(Client.cache)


class _Codec:
    """Stores integers as decimal text, which nodes can increment, and pickles the rest."""

    def dumps(self, value: Any) -> bytes:
        return b"%d" % value if _is_int64(value) else pickle.dumps(value, pickle.HIGHEST_PROTOCOL)

    def loads(self, data: bytes) -> Any:
        return pickle.loads(data) if data[:1] == pickle.PROTO else int(data)  # noqa: S301


_CODEC = _Codec()


def _is_int64(value: object) -> bool:
    return type(value) is int and -(2**63) <= value < 2**63


def _open(location: str | Iterable[str], options: dict[str, Any]) -> tuple[Client, Cache]:
    known = CLIENT_OPTIONS + CACHE_OPTIONS
    for name in options:
        if name not in known + IGNORED_OPTIONS:
            raise ValueError(f"unknown option {name.upper()}; use {', '.join(known).upper()}")
    endpoints = location if isinstance(location, str) else ",".join(location)
    endpoints = endpoints.replace(";", ",").replace("coterie://", "tcp://")
    options = {"name": "django-durable" if options.get("durable") else "django", **options}
    with _opening:
        client = _shared_client(
            endpoints or os.environ.get("COTERIE_ENDPOINTS") or None,
            **{name: options[name] for name in CLIENT_OPTIONS if name in options},
        )
        settings = {name: options[name] for name in CACHE_OPTIONS if name in options}
        return client, _shared_cache(client, codec=_CODEC, **settings)


class CoterieCache(base.BaseCache):  # type: ignore[misc]
    """A cache that is coherent across processes. `client` is the process's `coterie.Client`."""

    def __init__(self, location: str | Iterable[str], params: Mapping[str, Any]) -> None:
        super().__init__(params)
        options: dict[str, Any] = {"durable": False, "near": 1_000}
        options.update((name.lower(), value) for name, value in params.get("OPTIONS", {}).items())
        try:
            self.client, self._cache = _open(location or "", options)
        except (TypeError, ValueError) as error:
            raise ImproperlyConfigured(f"CoterieCache: {error}") from error
        self._no_room = (TooLarge,) if options["durable"] else (TooLarge, Full)

    def _key(self, key: Any, version: int | None) -> str:
        return valid_name(self.make_and_validate_key(key, version))

    def get_backend_timeout(self, timeout: Any = DEFAULT) -> float | None:
        """Return the TTL in seconds: None for no expiry, 0 for already expired."""
        if timeout is DEFAULT:
            timeout = self.default_timeout
        return None if timeout is None else max(0.0, min(float(timeout), TTL_MAX_S))

    def get(self, key: Any, default: Any = None, version: int | None = None) -> Any:
        return self._cache.get(self._key(key, version), default)

    def get_many(self, keys: Iterable[Any], version: int | None = None) -> dict[Any, Any]:
        names = {self._key(key, version): key for key in keys}
        return {names[name]: value for name, value in self._cache.get_many(names).items()}

    def set(self, key: Any, value: Any, timeout: Any = DEFAULT, version: int | None = None) -> None:
        self._store(self._key(key, version), value, self.get_backend_timeout(timeout))

    def _store(self, name: str, value: Any, ttl: float | None) -> bool:
        if ttl != 0:
            try:
                self._cache.set(name, value, ttl=ttl)
                return True
            except self._no_room as error:
                self._log_refusal(error)
        self._cache.delete(name)
        return False

    def _log_refusal(self, error: Exception) -> None:
        # Without the key, which may be a session id.
        log.warning("A value was not stored in cache %r: %s", self._cache.name, error)

    def set_many(
        self, data: Mapping[Any, Any], timeout: Any = DEFAULT, version: int | None = None
    ) -> list[Any]:
        ttl = self.get_backend_timeout(timeout)
        names = {self._key(key, version): key for key in data}
        if ttl == 0:
            self._cache.delete_many(names)
            return []
        try:
            self._cache.set_many({name: data[key] for name, key in names.items()}, ttl=ttl)
        except self._no_room:
            return [key for name, key in names.items() if not self._store(name, data[key], ttl)]
        return []

    def add(self, key: Any, value: Any, timeout: Any = DEFAULT, version: int | None = None) -> bool:
        name, ttl = self._key(key, version), self.get_backend_timeout(timeout)
        if ttl == 0:
            return name not in self._cache
        try:
            return self._cache.add(name, value, ttl=ttl)
        except self._no_room as error:
            self._log_refusal(error)
            return False

    def touch(self, key: Any, timeout: Any = DEFAULT, version: int | None = None) -> bool:
        name, ttl = self._key(key, version), self.get_backend_timeout(timeout)
        return self._cache.delete(name) if ttl == 0 else self._cache.touch(name, ttl)

    def incr(self, key: Any, delta: Any = 1, version: int | None = None) -> Any:
        if _is_int64(delta):
            try:
                return self._cache.incr(self._key(key, version), delta, create=False)
            except KeyError:
                raise ValueError(f"Key '{key}' not found") from None
            except CoterieError as error:
                if type(error) is not CoterieError:  # the base class: not a 64-bit integer
                    raise
        return super().incr(key, delta, version)

    def delete(self, key: Any, version: int | None = None) -> bool:
        return self._cache.delete(self._key(key, version))

    def delete_many(self, keys: Iterable[Any], version: int | None = None) -> None:
        self._cache.delete_many([self._key(key, version) for key in keys])

    def clear(self) -> None:
        self._cache.clear()

    def lock(
        self,
        key: Any,
        version: int | None = None,
        timeout: float | None = None,
        sleep: float | None = None,
        blocking: bool = True,
        blocking_timeout: float | None = None,
        thread_local: bool = True,
    ) -> RedisStyleLock:
        """Return a cluster-wide lock. The arguments are django-redis's; `sleep` is unused."""
        name = valid_name(f"{self._cache.name}/{self.make_key(key, version)}")
        return RedisStyleLock(self.client, name, timeout, blocking, blocking_timeout, thread_local)

    # BaseCache's versions of these go key by key, and its `aincr` is not atomic.

    async def aincr(self, *args: Any, **kwargs: Any) -> Any:
        return await sync_to_async(self.incr)(*args, **kwargs)

    async def aget_many(self, *args: Any, **kwargs: Any) -> dict[Any, Any]:
        return await sync_to_async(self.get_many)(*args, **kwargs)

    async def aset_many(self, *args: Any, **kwargs: Any) -> list[Any]:
        return await sync_to_async(self.set_many)(*args, **kwargs)

    async def adelete_many(self, *args: Any, **kwargs: Any) -> None:
        await sync_to_async(self.delete_many)(*args, **kwargs)
