"""Keeps one client per `coterie://` URL for the life of the process."""

from __future__ import annotations

import copy
from collections.abc import Callable
from typing import Any

from ....protocols.checking import is_valid_name
from ...cache.cache import Cache
from ...queues.queue import Queue
from ...sync import Client
from ..names import valid_name
from ..urls import PerUrl, parse_worker_url
from .announcements import Announcements
from .clock import Stopwatch
from .outage import Outage
from .outbox import Outbox

MAX_DELIVERIES = 20
"""Only a requeue or an expired lease uses one up. Retries are new messages, an ETA is a delay, and
a worker that stops releases its tasks uncounted."""
RELEASED_MAX_DELIVERIES = 1_000_000
"""A stored value that stands for no limit. A queue that has it counts as not configured."""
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
    """The client, name prefix and limits that a URL selects. Raises ValueError for a bad URL."""

    def __init__(self, url: str) -> None:
        self.prefix, client_options, settings = parse_worker_url(url)
        self.lease: int = settings["visibility"]
        self._max_deliveries: int | None = settings.get("max_deliveries")
        self.max_deliveries = self._max_deliveries or MAX_DELIVERIES
        self.url = url
        self.client = Client(**client_options)
        self.encrypted = self.client._channel.driver.settings.keys is not None
        topology = self.cache("topology")
        self.outage = Outage(self.client._channel, topology.name)
        self.stopwatch = Stopwatch(topology, self.outage)
        self.outbox = Outbox(self.client._channel, self.outage)
        self.announcements = Announcements(self.client._channel)
        self.unprefixed = self

    def with_keyprefix(self, keyprefix: str) -> Cluster:
        """Return a view whose names have kombu's `global_keyprefix` after the namespace."""
        if not keyprefix:
            return self
        site = copy.copy(self)
        site.prefix += keyprefix
        return site

    def queue(self, name: str) -> Queue:
        queue = self.client.queue(
            stored_name(name, self.prefix),
            visibility=self.lease,
            max_deliveries=self.max_deliveries,
        )
        queue._check_settings(())  # `configure` applies the URL, and an operator may override it
        return queue

    def configure(self, queue: Queue, declared_limit: int | None = None) -> dict[str, Any]:
        """Apply the URL to a queue that may exist. Its delivery limit is the declared one, or else
        the URL's, an operator's or the default. Return its settings."""
        stored: dict[str, Any] = queue.stats()["settings"]
        limit = declared_limit or self._max_deliveries
        if limit is None and stored["max_deliveries"] == RELEASED_MAX_DELIVERIES:
            limit = MAX_DELIVERIES
        wanted = {"visibility": self.lease} | ({"max_deliveries": limit} if limit else {})
        if not wanted.items() <= stored.items():  # Each worker does this for each of its queues.
            queue.configure(**wanted)
        return stored | wanted

    def cache(self, name: str, **options: Any) -> Cache:
        return self.client.cache(stored_name(f"celery.{name}", self.prefix), **options)


cluster_at = PerUrl(Cluster)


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
