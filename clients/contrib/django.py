"""A Django cache backend, with the extra methods of django-redis."""

from __future__ import annotations

import functools
import logging
import math
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any, TypeVar, cast

from asgiref.sync import sync_to_async
from django.conf import settings  # type: ignore[import-untyped]
from django.core.cache.backends import base  # type: ignore[import-untyped]
from django.core.exceptions import ImproperlyConfigured  # type: ignore[import-untyped]

from ..arguments import check_many
from ..errors import TRANSIENT_ERRORS
from ._shared.connection import CACHE_OPTIONS, CLIENT_OPTIONS
from ._shared.migration.lock_expiry import LockExpiry, expiry_cache_name
from ._shared.names import valid_name
from ._shared.objects import ObjectCache, clamp_ttl
from ._shared.patterns import escape

if TYPE_CHECKING:
    from ._shared.redis_lock import RedisStyleLock

F = TypeVar("F", bound=Callable[..., Any])

DEFAULT = base.DEFAULT_TIMEOUT
IGNORED_OPTIONS = ("max_entries", "cull_frequency")
OWN_OPTIONS = ("ignore_exceptions",)
_MARKER = "8142736509"
"""Shows where a key function puts the key. Digits survive one that changes the case."""


def _none_in_outage(method: F) -> F:
    """Make a method return None in place of an error that IGNORE_EXCEPTIONS covers."""

    @functools.wraps(method)
    def call(self: CoterieCache, /, *args: Any, **kwargs: Any) -> Any:
        try:
            return method(self, *args, **kwargs)
        except TRANSIENT_ERRORS as error:
            self._ignore(error)
            return None

    return cast(F, call)


def _setting(name: str) -> Any:
    return getattr(settings, name, None) if settings.configured else None


def _check_placement(params: Mapping[str, Any]) -> None:
    """Refuse an option that stands outside OPTIONS, where Django would ignore it.

    TIMEOUT may stand there, because Django has a setting of that name.
    """
    for name in params:
        if name != "TIMEOUT" and name.lower() in (*CACHE_OPTIONS, *CLIENT_OPTIONS, *OWN_OPTIONS):
            raise ValueError(f"{name} has no effect beside OPTIONS; move it into OPTIONS")


class CoterieCache(base.BaseCache):  # type: ignore[misc]
    """A cache that is coherent across processes. `client` is the process's `coterie.Client`.

    ```python
    CACHES = {
        "default": {
            "BACKEND": "coterie.clients.contrib.django.CoterieCache",
            "LOCATION": ["coterie://127.0.0.1:7001"],
        },
    }
    ```
    """

    def __init__(self, location: str | Iterable[str], params: Mapping[str, Any]) -> None:
        super().__init__(params)
        options = {name.lower(): value for name, value in params.get("OPTIONS", {}).items()}
        for name in IGNORED_OPTIONS:
            options.pop(name, None)
        default = bool(_setting("DJANGO_REDIS_IGNORE_EXCEPTIONS"))
        self._ignore_exceptions = options.pop("ignore_exceptions", default)
        try:
            _check_placement(params)
            if self._ignore_exceptions not in (True, False):
                raise ValueError("IGNORE_EXCEPTIONS must be True or False")
            self._cache = ObjectCache("django", location or "", options, OWN_OPTIONS)
        except (TypeError, ValueError) as error:
            raise ImproperlyConfigured(f"CoterieCache: {error}") from error
        self.client = self._cache.connection.client
        reverse_key = params.get("REVERSE_KEY_FUNCTION")
        self._reverse_key = reverse_key and base.get_key_func(reverse_key)

    def _ignore(self, error: Exception) -> None:
        if not self._ignore_exceptions:
            raise error
        if _setting("DJANGO_REDIS_LOG_IGNORED_EXCEPTIONS"):
            log = logging.getLogger(_setting("DJANGO_REDIS_LOGGER") or self._cache.log.name)
            log.error("Ignored an error of cache %r: %s", self._cache.name, error)

    def _key(self, key: Any, version: int | None) -> str:
        return cast(str, self.make_and_validate_key(key, version))

    def get_backend_timeout(self, timeout: Any = DEFAULT) -> float | None:
        """Return the TTL in seconds: None for no expiry, 0 for already expired."""
        if timeout is DEFAULT:
            timeout = self.default_timeout
        return clamp_ttl(timeout.total_seconds() if isinstance(timeout, timedelta) else timeout)

    def get(self, key: Any, default: Any = None, version: int | None = None) -> Any:
        try:
            return self._cache.get(self._key(key, version), default)
        except TRANSIENT_ERRORS as error:
            self._ignore(error)
            return default

    def get_many(self, keys: Iterable[Any], version: int | None = None) -> dict[Any, Any]:
        check_many("get_many", "keys", keys)
        given = {self._key(key, version): key for key in keys}
        try:
            return {given[key]: value for key, value in self._cache.get_many(given).items()}
        except TRANSIENT_ERRORS as error:
            self._ignore(error)
            return {}

    @_none_in_outage
    def set(
        self,
        key: Any,
        value: Any,
        timeout: Any = DEFAULT,
        version: int | None = None,
        *,
        nx: bool = False,
        xx: bool = False,
    ) -> bool:
        """Store a value: with `nx` only if the key is absent, with `xx` only if it exists."""
        if nx and xx:
            raise ValueError("nx and xx exclude each other; pass one of them")
        write = self._cache.add if nx else self._cache.replace if xx else self._cache.set
        ttl = self.get_backend_timeout(timeout)
        if ttl == 0 and not nx:
            return self._cache.delete(self._key(key, version))
        return write(self._key(key, version), value, ttl)

    def set_many(
        self, data: Mapping[Any, Any], timeout: Any = DEFAULT, version: int | None = None
    ) -> list[Any]:
        given = {self._key(key, version): key for key in data}
        values = {key: data[given[key]] for key in given}
        try:
            failed = self._cache.set_many(values, self.get_backend_timeout(timeout))
        except TRANSIENT_ERRORS as error:
            self._ignore(error)
            return list(data)
        return [given[key] for key in failed]

    @_none_in_outage
    def add(self, key: Any, value: Any, timeout: Any = DEFAULT, version: int | None = None) -> bool:
        return self._cache.add(self._key(key, version), value, self.get_backend_timeout(timeout))

    @_none_in_outage
    def touch(self, key: Any, timeout: Any = DEFAULT, version: int | None = None) -> bool:
        return self._cache.touch(self._key(key, version), self.get_backend_timeout(timeout))

    @_none_in_outage
    def incr(
        self,
        key: Any,
        delta: Any = 1,
        version: int | None = None,
        *,
        ignore_key_check: bool = False,
    ) -> Any:
        """With `ignore_key_check`, an absent key counts as 0 and is created without an expiry."""
        try:
            return self._cache.incr(self._key(key, version), delta, create=ignore_key_check)
        except KeyError:
            raise ValueError(f"Key '{key}' not found") from None

    @_none_in_outage
    def delete(self, key: Any, version: int | None = None, prefix: str | None = None) -> bool:
        if prefix is None:
            return self._cache.delete(self._key(key, version))
        version = self.version if version is None else version
        return self._cache.delete(self.key_func(key, prefix, version))

    @_none_in_outage
    def delete_many(self, keys: Iterable[Any], version: int | None = None) -> int:
        check_many("delete_many", "keys", keys)
        return self._cache.delete_many([self._key(key, version) for key in keys])

    @_none_in_outage
    def clear(self) -> None:
        self._cache.clear()

    @_none_in_outage
    def incr_version(self, key: Any, delta: int = 1, version: int | None = None) -> int:
        """Move a value to another version, with its expiry."""
        version = self.version if version is None else version
        old, new = self._key(key, version), self._key(key, version + delta)
        try:
            self._cache.rename(old, new)
        except KeyError:
            raise ValueError(f"Key '{key}' not found") from None
        return version + delta

    # The methods of django-redis.

    def ttl(self, key: Any, version: int | None = None) -> int | None:
        """Return the seconds left: 0 if the key is absent, None if it does not expire."""
        left_ms = self.pttl(key, version)
        return left_ms and (left_ms + 500) // 1000

    @_none_in_outage
    def pttl(self, key: Any, version: int | None = None) -> int | None:
        """Like `ttl`, in milliseconds."""
        try:
            left = self._cache.ttl(self._key(key, version))
        except KeyError:
            return 0
        return None if left is None else math.ceil(left * 1000)

    def expire(self, key: Any, timeout: Any, version: int | None = None) -> bool:
        """Set the seconds left. Return False if the key is absent."""
        return self.touch(key, timeout, version)

    def pexpire(self, key: Any, timeout: Any, version: int | None = None) -> bool:
        """Like `expire`, in milliseconds."""
        in_ms = isinstance(timeout, int | float)
        return self.touch(key, timeout / 1000 if in_ms else timeout, version)

    def expire_at(self, key: Any, when: datetime | float, version: int | None = None) -> bool:
        """Expire a key at a datetime or Unix time, by this host's clock."""
        at = when.timestamp() if isinstance(when, datetime) else when
        return self.touch(key, at - time.time(), version)

    def pexpire_at(self, key: Any, when: datetime | float, version: int | None = None) -> bool:
        """Like `expire_at`, with a Unix time in milliseconds."""
        return self.expire_at(key, when if isinstance(when, datetime) else when / 1000, version)

    def persist(self, key: Any, version: int | None = None) -> bool:
        """Remove a key's expiry. Return False if it had none."""
        return bool(self.touch(key, None, version))

    @_none_in_outage
    def keys(self, search: str, version: int | None = None) -> list[str]:
        """Return the keys that match a Redis glob pattern."""
        return list(self._keys(search, version))

    def iter_keys(
        self, search: str, itersize: int | None = None, *, version: int | None = None
    ) -> Iterator[str]:
        """Like `keys`, a page at a time. `itersize` is unused."""
        try:
            yield from self._keys(search, version)
        except TRANSIENT_ERRORS as error:
            self._ignore(error)

    def _keys(self, search: str, version: int | None) -> Iterator[str]:
        before, _, after = self.make_key(_MARKER, version).partition(_MARKER)
        for key in self._cache.keys(self._pattern(search, version, None)):
            if self._reverse_key:
                yield self._reverse_key(key)
            else:
                yield key.removeprefix(before).removesuffix(after)

    @_none_in_outage
    def delete_pattern(
        self,
        pattern: str,
        version: int | None = None,
        prefix: str | None = None,
        *,
        itersize: int | None = None,
    ) -> int:
        """Delete the keys that match a Redis glob pattern, and return their count."""
        return self._cache.delete_matching(self._pattern(pattern, version, prefix))

    def _pattern(self, pattern: str, version: int | None, prefix: str | None) -> str:
        if _MARKER not in self.make_key(_MARKER):
            raise ImproperlyConfigured(
                "CoterieCache: this KEY_FUNCTION does not keep the key, so no pattern can match"
            )
        prefix = escape(self.key_prefix if prefix is None else prefix)
        return cast(
            str, self.key_func(pattern, prefix, self.version if version is None else version)
        )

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
        from ._shared.redis_lock import RedisStyleLock  # importing redis-py would slow every start

        connection, scope = self._cache.connection, self._cache.lock_scope
        _, expiries, breaker = connection.cache({"name": expiry_cache_name(scope)})
        name = valid_name(f"{scope}/{self.make_key(key, version)}")
        expiry = LockExpiry(expiries, name, breaker.call)
        guard = connection.lock_breaker(f"{scope}/").call
        return RedisStyleLock(
            self.client, expiry, timeout, blocking, blocking_timeout, thread_local, guard
        )

    # BaseCache's versions of these go key by key, and its `aincr` is not atomic.

    async def aincr(self, *args: Any, **kwargs: Any) -> Any:
        return await sync_to_async(self.incr)(*args, **kwargs)

    async def aincr_version(self, *args: Any, **kwargs: Any) -> int:
        return await sync_to_async(self.incr_version)(*args, **kwargs)

    async def aget_many(self, *args: Any, **kwargs: Any) -> dict[Any, Any]:
        return await sync_to_async(self.get_many)(*args, **kwargs)

    async def aset_many(self, *args: Any, **kwargs: Any) -> list[Any]:
        return await sync_to_async(self.set_many)(*args, **kwargs)

    async def adelete_many(self, *args: Any, **kwargs: Any) -> int:
        return await sync_to_async(self.delete_many)(*args, **kwargs)
