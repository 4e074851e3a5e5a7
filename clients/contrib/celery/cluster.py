"""Keeps one client per `coterie://` URL for the life of the process."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

from ....protocols.checking import is_valid_name
from ...cache.cache import Cache
from ...queues.queue import Queue
from ...sync import Client
from ..names import valid_name
from ..urls import parse_url
from .clock import Stopwatch
from .outage import Outage

MAX_DELIVERIES = 1_000_000
"""In effect no limit: Celery decides when to give up on a task."""
DIGEST_CHARACTERS = 64


def stored_name(name: str, prefix: str = "") -> str:
    """Return `prefix + name` if that is a valid name, and otherwise a hashed form of it."""
    whole = prefix + name
    if is_valid_name(whole):
        return whole
    # Permissions go by prefix, so keep it unescaped if it fits.
    hashed = valid_name(whole)
    kept = prefix + hashed[-DIGEST_CHARACTERS:]
    return kept if not hashed.startswith(prefix) and is_valid_name(kept) else hashed


class Cluster:
    """The client, name prefix and lease that a URL selects. Raises ValueError for a bad URL."""

    def __init__(self, url: str) -> None:
        endpoints, self.prefix, options = parse_url(url, ("keys", "lease"))
        keys, lease = options.get("keys"), options.get("lease", "10")
        if not lease.isdecimal() or not 1 <= int(lease) <= 3600:
            raise ValueError(f"lease must be a whole number of seconds, 1 to 3600, not {lease!r}")
        self.lease = int(lease)
        self.client = Client(endpoints or None, keys=keys, session_ttl=self.lease)
        self.outage = Outage()
        self.stopwatch = Stopwatch(self.cache("topology"))

    def queue(self, name: str) -> Queue:
        return self.client.queue(
            stored_name(name, self.prefix), visibility=self.lease, max_deliveries=MAX_DELIVERIES
        )

    def cache(self, name: str, **options: Any) -> Cache:
        return self.client.cache(stored_name(f"celery.{name}", self.prefix), **options)


cluster_at = functools.cache(Cluster)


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
