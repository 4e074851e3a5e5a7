"""A Flask-Caching backend: `CACHE_TYPE = "coterie.clients.contrib.flask.CoterieCache"`."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Set
from datetime import timedelta
from typing import Any, TypeAlias

from flask_caching.backends.base import BaseCache

from ._shared.objects import ObjectCache, clamp_ttl
from ._shared.patterns import escape

Timeout: TypeAlias = int | timedelta | None

URL_SETTING = "CACHE_COTERIE_URL"
_OTHER_LOCATIONS = ("CACHE_REDIS_", "CACHE_MEMCACHED_", "CACHE_DIR", "CACHE_ARGS", "CACHE_COTERIE")
_REMOVE = "remove it, or move it into the config= of the cache that uses it"


def _own_settings(config: Mapping[str, Any], app_config: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return the settings in `config` that are meant for this cache.

    Flask-Caching merges all of `app.config` into the settings of each cache. If `CACHE_TYPE` there
    names another backend, such as Redis, the merged settings belong to that backend.
    """
    if app_config.get("CACHE_TYPE") in (None, config.get("CACHE_TYPE")):
        return config
    return {
        name: value
        for name, value in config.items()
        if name.startswith("CACHE_")
        if name.startswith("CACHE_COTERIE") or value != app_config.get(name)
    }


def _check_settings(config: Mapping[str, Any]) -> None:
    """Raise ValueError for a setting that would be ignored, such as one that separates sites."""
    if config.get("CACHE_SERIALIZER") is not None:
        raise ValueError(
            f"CoterieCache pickles its values, and cannot use CACHE_SERIALIZER; {_REMOVE}"
        )
    for name, value in config.items():
        if name.startswith(_OTHER_LOCATIONS) and name != URL_SETTING and value:
            raise ValueError(
                f"CoterieCache does not use {name}; {_REMOVE}. {URL_SETTING} names the "
                "cluster, and its path separates sites as a Redis database does"
            )


class CoterieCache(BaseCache):
    """A cache that is coherent across processes. `client` is the process's `coterie.Client`.

    ```python
    app.config["CACHE_TYPE"] = "coterie.clients.contrib.flask.CoterieCache"
    app.config["CACHE_COTERIE_URL"] = "coterie://127.0.0.1:7001"
    cache = flask_caching.Cache(app)
    ```
    """

    def __init__(
        self,
        url: str | Iterable[str] = "",
        default_timeout: int = 300,
        key_prefix: str | Callable[[], str] = "",
        **options: Any,
    ) -> None:
        super().__init__(default_timeout)
        options = {name.lower(): value for name, value in options.items()}
        options.pop("ignore_delete_many_errors", None)  # no single key's deletion is refused
        self.key_prefix = key_prefix
        self._cache = ObjectCache("flask", url, options)
        self.client = self._cache.connection.client

    @classmethod
    def factory(
        cls, app: Any, config: dict[str, Any], args: list[Any], kwargs: dict[str, Any]
    ) -> CoterieCache:
        _check_settings(_own_settings(config, app.config))
        url = config.get(URL_SETTING)
        prefix = config.get("CACHE_KEY_PREFIX")
        return cls(url or "", **{"key_prefix": prefix or "", **kwargs})

    def _prefix(self) -> str:
        return str(self.key_prefix() if callable(self.key_prefix) else self.key_prefix)

    def _key(self, key: object) -> str:
        return f"{self._prefix()}{key}"

    def _keys(self, keys: tuple[object, ...]) -> list[str]:
        if len(keys) == 1 and isinstance(keys[0], list | Set | Iterator):
            raise TypeError("Flask-Caching takes each key as an argument; pass *keys")
        return [self._key(key) for key in keys]

    def _ttl(self, timeout: Timeout) -> float | None:
        given: float | timedelta = self.default_timeout if timeout is None else timeout
        seconds = given.total_seconds() if isinstance(given, timedelta) else float(given)
        if seconds in (0, -1):  # -1 is the Redis backend's
            return None
        return clamp_ttl(seconds) if math.isinf(seconds) else clamp_ttl(math.ceil(seconds))

    def get(self, key: str) -> Any:
        return self._cache.get(self._key(key))

    def get_many(self, *keys: str) -> list[Any]:
        names = self._keys(keys)
        values = self._cache.get_many(names)
        return [values.get(name) for name in names]

    def has(self, key: str) -> bool:
        return self._cache.has(self._key(key))

    def set(self, key: str, value: Any, timeout: Timeout = None) -> bool:
        return self._cache.set(self._key(key), value, self._ttl(timeout))

    def add(self, key: str, value: Any, timeout: Timeout = None) -> bool:
        return self._cache.add(self._key(key), value, self._ttl(timeout))

    def set_many(self, mapping: Mapping[str, Any], timeout: Timeout = None) -> list[Any]:
        values = {self._key(key): value for key, value in mapping.items()}
        failed = frozenset(self._cache.set_many(values, self._ttl(timeout)))
        return [key for key in mapping if self._key(key) not in failed]

    def inc(self, key: str, delta: int = 1) -> Any:
        return self._cache.incr(self._key(key), delta, create=True)

    def dec(self, key: str, delta: int = 1) -> Any:
        return self.inc(key, -delta)

    def delete(self, key: str) -> bool:
        return self._cache.delete(self._key(key))

    def delete_many(self, *keys: str) -> list[Any]:
        self._cache.delete_many(self._keys(keys))
        return list(keys)

    def unlink(self, *keys: str) -> int | None:
        """Like `delete_many`, but return how many keys existed."""
        return self._cache.delete_many(self._keys(keys)) if keys else None

    def clear(self) -> bool:
        """Delete the keys with this backend's prefix. Return False if no key had it."""
        if self.key_prefix:
            return bool(self._cache.delete_matching(escape(self._prefix()) + "*"))
        self._cache.clear()
        return True
