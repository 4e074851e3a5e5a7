"""Parses `coterie://` URLs, and keeps one client per URL for the life of the process."""

from __future__ import annotations

import functools
import re
from collections.abc import Callable
from typing import Any
from urllib.parse import parse_qsl, unquote

from ...cache.cache import Cache
from ...errors import Busy, Indeterminate, Unavailable
from ...queues.queue import Queue
from ...sync import Client

TRANSIENT_ERRORS = (Unavailable, Indeterminate, Busy)
MAX_DELIVERIES = 1_000_000
"""In effect no limit: Celery decides when to give up on a task."""

_URL = re.compile(r"coterie://([^/?@]*)(?:/([^?]*))?(?:\?(.*))?")


class Cluster:
    """The client, name prefix and lease that a URL selects. Raises ValueError for a bad URL."""

    def __init__(self, url: str) -> None:
        endpoints: list[str] = []
        options: dict[str, str] = {}
        self.prefix = ""
        for part in url.split(";"):
            if (match := _URL.fullmatch(part)) is None:
                raise ValueError(
                    "expected a URL like coterie://HOST:PORT,HOST:PORT/NAMESPACE?keys=FILE"
                )
            hosts, namespace, query = match.groups("")
            for host in filter(None, hosts.split(",")):
                has_port = ":" in host.rpartition("]")[2]
                endpoints.append(f"tcp://{host}" if has_port else f"tcp://{host}:7001")
            if namespace := unquote(namespace).strip("/"):
                self.prefix = f"{namespace}."
            options.update(parse_qsl(query, keep_blank_values=True))
        keys, lease = options.pop("keys", None), options.pop("lease", "10")
        if options:
            raise ValueError(f"unknown URL option {min(options)!r}; the options are keys and lease")
        if not lease.isdecimal() or not 1 <= int(lease) <= 3600:
            raise ValueError(f"lease must be a whole number of seconds, 1 to 3600, not {lease!r}")
        self.lease = int(lease)
        self.client = Client(endpoints or None, keys=keys, session_ttl=self.lease)

    def queue(self, name: str) -> Queue:
        return self.client.queue(
            self.prefix + name, visibility=self.lease, max_deliveries=MAX_DELIVERIES
        )

    def cache(self, name: str, **options: Any) -> Cache:
        return self.client.cache(f"{self.prefix}celery.{name}", **options)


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
