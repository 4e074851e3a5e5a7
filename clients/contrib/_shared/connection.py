"""What the adapters in a web process add to a site: shared caches, behind circuit breakers."""

from __future__ import annotations

import re
import secrets
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from ...cache.cache import AsyncCache, Cache
from ...locks.lock import AsyncLock
from .breaker import Breaker, Probe
from .names import valid_name
from .site import PerUrl, Site
from .urls import parse_node_urls

CLIENT_OPTIONS = ("keys", "session_ttl", "timeout")
CACHE_OPTIONS = ("name", "durable", "near", "near_bytes", "max_bytes", "consistency")

PROBES = 8
"""Reads side by side, so that any of several partitions can respond."""

CONNECTIONS_MAX = 16


class GuardedCache(NamedTuple):
    """Make each call to `cache` through `breaker`."""

    connection: Connection
    cache: Cache
    breaker: Breaker


class Connection:
    """One client. Each cache has its own breaker, as have locks: a Redis store can fail alone."""

    def __init__(self, endpoints: str | None, **options: Any) -> None:
        self.client = Site(endpoints=endpoints, **options).client
        self._channel = self.client._channel
        self._caches: dict[object, GuardedCache] = {}
        self._breakers: dict[object, Breaker] = {}

    def cache(self, settings: dict[str, Any]) -> GuardedCache:
        key = tuple(settings.items())
        if (guarded := self._caches.get(key)) is None:
            cache = self.client.cache(**settings)
            settings = settings | {"near": 0, "near_bytes": None}
            settings |= {"consistency": "linearizable", "codec": None}
            remote = AsyncCache(self._channel.driver, **settings)
            # A new key each time, or a node could answer from its cache of the store.
            probes = [lambda: remote.get(f"probe-{secrets.token_hex(8)}")] * PROBES
            breaker = self._add_breaker(key, f"cache {cache.name!r}", probes)
            guarded = self._caches.setdefault(key, GuardedCache(self, cache, breaker))
        return guarded

    def lock_breaker(self, prefix: str) -> Breaker:
        """Return the breaker for the locks whose names start with `prefix`."""
        if (breaker := self._breakers.get(prefix)) is None:
            lock = AsyncLock(self._channel.driver, valid_name(f"{prefix}probe"), False, None, 0.0)
            breaker = self._add_breaker(prefix, "the lock service", [lock.locked])
        return breaker

    def _add_breaker(self, key: object, subject: str, probes: Sequence[Probe]) -> Breaker:
        breaker = self._breakers.setdefault(
            key, Breaker(self._channel, subject, probes, self._open_all)
        )
        for other in list(self._breakers.values()):
            if (cause := other.cause) is not None:
                breaker.open(cause)
        return breaker

    def _open_all(self, cause: str) -> None:
        """Probe everything, so that a site with several caches waits for one timeout only."""
        for breaker in list(self._breakers.values()):
            breaker.open(cause)


connection_at = PerUrl(Connection, CONNECTIONS_MAX)


def open_connection(endpoints: str | None, options: Mapping[str, Any]) -> Connection:
    """Return the process's connection for these endpoints and client options."""
    own = {name: options[name] for name in CLIENT_OPTIONS if name in options}
    return connection_at(endpoints, **own)


def open_cache(
    location: str | Iterable[str], options: Mapping[str, Any], own_options: tuple[str, ...] = ()
) -> GuardedCache:
    """Return the process's cache for these settings. Raises ValueError or TypeError.

    `location` has endpoints or `coterie://` URLs. `options` needs a name. `own_options` are those
    that the caller handles.
    """
    known = CLIENT_OPTIONS + CACHE_OPTIONS + own_options
    for name in options:
        if name not in known:
            raise ValueError(f"unknown option {name.upper()}; use {', '.join(known).upper()}")
    location = location if isinstance(location, str) else ";".join(location)
    parts = [part.strip() for part in re.split(r";|,(?=\s*\w+://)", location)]
    url = parse_node_urls([part for part in parts if part.startswith("coterie:")])
    endpoints = url.endpoints + [part for part in parts if not part.startswith("coterie:")]
    options = {**url.options, **options}
    if url.prefix:
        options["name"] = url.prefix + options["name"]
    connection = open_connection(",".join(filter(None, endpoints)) or None, options)
    return connection.cache({name: options[name] for name in CACHE_OPTIONS if name in options})
