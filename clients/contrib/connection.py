"""The clients and caches that a web process shares, which fail at once during an outage.

Each call to a cluster that is down waits for the client's timeout, so a few requests would occupy
every worker of a site. A circuit breaker prevents that. It opens when a call has timed out, which a
failover does not cause. While it is open, a probe reads in the background and closes it on the
first response, so no request has to wait to find out.
"""

from __future__ import annotations

import asyncio
import functools
import os
import re
import threading
import time
from collections.abc import Callable, Iterable, Mapping
from typing import Any, ParamSpec, TypeVar

from ..cache.cache import AsyncCache, Cache
from ..errors import CoterieError, Indeterminate, Unavailable
from ..runtime import forks
from ..runtime.channel import on_loop
from ..runtime.clock import now
from ..runtime.sync_api import blocking
from ..sync import Client
from .urls import parse_url

P = ParamSpec("P")
T = TypeVar("T")

CLIENT_OPTIONS = ("keys", "session_ttl", "timeout")
CACHE_OPTIONS = ("name", "durable", "near", "max_bytes", "consistency")

TIMED_OUT = 0.9
"""A call that failed after this share of the client's timeout counts as timed out."""

GRACE_S = 0.5
"""Calls wait this long for a new probe, because the timeout may have concerned one partition."""

PROBE_KEYS = tuple(f"probe-{n}" for n in range(8))
"""Read side by side, so that any of several partitions can respond."""

PROBE_PAUSE_S = 0.1

_opening = threading.Lock()


class GuardedCache:
    """A cache and its circuit breaker. Make each call through `call`."""

    def __init__(self, connection: _Connection, settings: Mapping[str, Any]) -> None:
        self.client = connection.client
        self.cache: Cache = self.client.cache(**settings)
        self._connection = connection
        self._settings: dict[str, Any] = {
            **settings,
            "near": 0,
            "consistency": "linearizable",
            "codec": None,
        }
        self._channel = self.cache._channel
        self._impl = self  # for `blocking`
        self._timed_out_s = TIMED_OUT * self._channel.driver.settings.timeout
        self.after_fork()
        forks.register(self)

    def after_fork(self) -> None:
        self._probe: asyncio.Task[None] | None = None
        self._opened_at = 0.0
        self.cause: str | None = None
        """The error that opened the breaker, or None while it is closed."""

    def call(self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
        """Call `function`, unless the cluster is known to be down: then raise `Unavailable`."""
        if self.cause is not None:
            self._refuse()
        started = now()
        try:
            return function(*args, **kwargs)
        except (Unavailable, Indeterminate) as error:
            if now() - started >= self._timed_out_s:
                self._connection.suspect(str(error))
            raise

    def _refuse(self) -> None:
        forks.check()
        while (cause := self.cause) is not None:
            if now() >= self._opened_at + GRACE_S:
                raise Unavailable(
                    f"cache {self.cache.name!r} is down, so the call was not sent. Calls resume "
                    f"when the cluster responds. The first error was: {cause}"
                )
            time.sleep(0.005)

    @on_loop()
    async def _open(self, cause: str) -> None:
        if self._probe is None:
            self._opened_at, self.cause = now(), cause
            self._probe = asyncio.create_task(self._wait_for_response())

    open_breaker = blocking(_open)

    async def _wait_for_response(self) -> None:
        cache = AsyncCache(self._channel.driver, **self._settings)
        reads = [asyncio.create_task(_read_until_response(cache, key)) for key in PROBE_KEYS]
        try:
            await asyncio.wait(reads, return_when=asyncio.FIRST_COMPLETED)
        finally:
            self._probe = self.cause = None
            for read in reads:
                read.cancel()


async def _read_until_response(cache: AsyncCache, key: str) -> None:
    while True:
        try:
            await cache.get(key)
        except (Unavailable, Indeterminate):
            await asyncio.sleep(PROBE_PAUSE_S)
            continue
        except CoterieError:
            pass  # a refusal is a response too, and the next call reports it
        return


class _Connection:
    """One client and its caches. Each has its own breaker: a Redis store can fail alone."""

    def __init__(self, endpoints: str | None, **options: Any) -> None:
        self.client = Client(endpoints, **options)
        self._caches: dict[object, GuardedCache] = {}

    def cache(self, settings: Mapping[str, Any]) -> GuardedCache:
        key = tuple(settings.items())
        if (cache := self._caches.get(key)) is None:
            cache = self._caches[key] = GuardedCache(self, settings)
            for other in self._caches.values():
                if (cause := other.cause) is not None:
                    cache.open_breaker(cause)
        return cache

    def suspect(self, cause: str) -> None:
        """Probe every cache, so that a site with several waits for one timeout only."""
        for cache in list(self._caches.values()):
            cache.open_breaker(cause)


_connection = functools.lru_cache(16)(_Connection)


def open_cache(location: str | Iterable[str], options: Mapping[str, Any]) -> GuardedCache:
    """Return the process's cache for these settings. Raises ValueError or TypeError.

    `location` has endpoints or `coterie://` URLs. `options` needs a name.
    """
    known = CLIENT_OPTIONS + CACHE_OPTIONS
    for name in options:
        if name not in known:
            raise ValueError(f"unknown option {name.upper()}; use {', '.join(known).upper()}")
    options, endpoints, prefix = dict(options), [], ""
    location = location if isinstance(location, str) else ";".join(location)
    for part in map(str.strip, re.split(r";|,(?=\s*\w+://)", location)):
        if part.startswith("coterie:"):
            url = parse_url(part, ("keys",))
            endpoints += url.endpoints
            prefix, options = url.prefix or prefix, url.options | options
        else:
            endpoints.append(part)
    if prefix:
        options["name"] = prefix + options["name"]
    with _opening:
        connection = _connection(
            ",".join(filter(None, endpoints)) or os.environ.get("COTERIE_ENDPOINTS") or None,
            **{name: options[name] for name in CLIENT_OPTIONS if name in options},
        )
        return connection.cache({name: options[name] for name in CACHE_OPTIONS if name in options})
