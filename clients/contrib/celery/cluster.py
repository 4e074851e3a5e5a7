"""What Celery adds to a site: its names, its queues' settings, and a client's helpers."""

from __future__ import annotations

import copy
from collections.abc import Callable, Mapping
from typing import Any

from ....protocols.checking import is_valid_name
from ....protocols.mesi.messages import RESULTS_SUFFIX
from ....protocols.queue.messages import Declaration
from ...cache.cache import AsyncCache, Cache
from ...queues.queue import Queue
from ...queues.requests import library_declaration
from .._shared.breaker import Breaker
from .._shared.names import valid_name
from .._shared.site import RESULT_SETTINGS, PerUrl, Site
from .._shared.urls import QUEUE_DEFAULTS
from .clock import Stopwatch
from .outbox import Outbox

MAX_DELIVERIES = 20
"""Only a requeue or an expired lease uses one up. Celery counts its retries itself, an ETA is a
delay, and a worker that stops releases its tasks uncounted."""
RELEASED_MAX_DELIVERIES = 1_000_000
"""A stored value that stands for no limit. A queue that has it counts as not configured."""
DIGEST_CHARACTERS = 64
BREAKER_OPEN_S = 5.0
"""Covers the retries and cleanup that follow a timeout. A later call waits in full again, because
kombu sleeps for longer after each quick failure."""


def stored_name(name: str, prefix: str = "") -> str:
    """Return `prefix + name` if that is a valid name, and otherwise a hashed form of it."""
    whole = prefix + name
    if is_valid_name(whole):
        return whole
    # Permissions go by prefix, so keep it unescaped if it fits.
    hashed = valid_name(whole)
    kept = prefix + hashed[-DIGEST_CHARACTERS:]
    return kept if not hashed.startswith(prefix) and is_valid_name(kept) else hashed


def settings_in(arguments: Mapping[str, Any]) -> dict[str, Any]:
    """Return the keywords of `Client.queue` that a kombu queue's arguments stand for."""
    names = arguments.keys() & {"max_length", "on_full", "max_deliveries"}
    as_on_rabbitmq = {"on_full": "drop_oldest"} if "max_length" in names else {}
    return as_on_rabbitmq | {name: arguments[name] for name in names}


def _breaker_for(topology: Cache) -> Breaker:
    channel = topology._channel
    remote = AsyncCache(channel.driver, topology.name, 0, "linearizable", None)
    return Breaker(channel, "the cluster", [lambda: remote.get("exchanges")], open_s=BREAKER_OPEN_S)


class Cluster:
    """The client, name prefix and limits that a URL selects. Raises ValueError for a bad URL."""

    def __init__(self, url: str) -> None:
        site = Site(url)
        self.prefix, self._settings, self.lease = site.url.prefix, site.url.queue, site.url.lease_s
        self.max_deliveries: int = self._settings.get("max_deliveries", MAX_DELIVERIES)
        self._declaration = self._declaration_of({})
        self.url = url
        self.client = site.client
        self.encrypted = self.client._channel.driver.settings.keys is not None
        topology = self.cache("topology")
        self.breaker = _breaker_for(topology)
        self.stopwatch = Stopwatch(topology, self.breaker)
        self.outbox = Outbox(self.client._channel, self.breaker)
        self.unprefixed = self

    def with_keyprefix(self, keyprefix: str) -> Cluster:
        """Return a view whose names have kombu's `global_keyprefix` after the namespace."""
        if not keyprefix:
            return self
        site = copy.copy(self)
        site.prefix += keyprefix
        return site

    def queue(self, name: str, **settings: Any) -> Queue:
        """Return a queue with the URL's settings, and with these in their place."""
        declaration = self._declaration_of(settings) if settings else self._declaration
        queue = self.client.queue(stored_name(name, self.prefix))
        queue._use_settings(declaration)
        return queue

    def change_settings(self, name: str, old: dict[str, Any], new: dict[str, Any]) -> None:
        """Replace the settings that a queue's arguments stand for."""
        plain = {"max_length": None, "on_full": "reject", "max_deliveries": self.max_deliveries}
        queue = self.client.queue(stored_name(name, self.prefix))
        before = plain | old
        settings = {field: plain[field] for field in old} | new
        queue._use_settings(self._declaration_of(settings, {one: before[one] for one in settings}))
        # Another process may have replaced what this client has declared before.
        queue._declare(again=old != new)

    def _declaration_of(self, settings: dict[str, Any], *replaced: dict[str, Any]) -> Declaration:
        former = [{"max_deliveries": RELEASED_MAX_DELIVERIES}, *replaced]
        return library_declaration(self._settings | settings, QUEUE_DEFAULTS, former)

    def cache(self, name: str, **options: Any) -> Cache:
        return self.client.cache(stored_name(f"celery.{name}", self.prefix), **options)

    def result_cache(self, name: str) -> Cache:
        """As `Site.result_cache`."""
        return self.cache(name + RESULTS_SUFFIX, **RESULT_SETTINGS)


cluster_at = PerUrl(Cluster)
"""Keeps each for the life of the process, because its outbox orders the messages."""


def update(cache: Cache, key: str, change: Callable[[bytes], bytes]) -> bytes:
    """Atomically replace a value with `change(value)` and return it. A missing value is empty."""
    while True:
        try:
            old, version, _ = cache.get_with_meta(key)
        except KeyError:
            if not (new := change(b"")) or cache.add(key, new):
                return new
        else:
            if (new := change(old)) == old or cache.cas(key, new, version) is not None:
                return new
