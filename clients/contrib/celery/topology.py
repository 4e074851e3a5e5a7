"""Exchanges, bindings and queue lifetimes, shared through a durable cache.

Publishers route from a near cache, so routing costs no request. Each value is a JSON object:

    exchanges          exchange -> type
    bindings/EXCHANGE  queue -> routing keys
    queues             queue -> {"ttl": of its messages, "expires": of a temporary queue}, and if
                       they were declared, "max_priority" and "max_deliveries"
    owners/QUEUE       connection id -> true; expires unless an owner renews it

The cache also holds `stopwatch` (clock.py) and `adopted/QUEUE` (unprefixed.py).
"""

from __future__ import annotations

import contextlib
import functools
import json
import logging
import threading
import uuid
from collections.abc import Callable, Mapping
from typing import Any

from ...errors import CoterieError
from ...runtime import forks
from .arguments import QueueArguments
from .cluster import Cluster, stored_name, update

logger = logging.getLogger("coterie.celery")


@functools.lru_cache(64)
def _parse(raw: bytes | None) -> Mapping[str, Any]:
    return dict(json.loads(raw or b"{}"))


def _bindings_key(exchange: str) -> str:
    return stored_name(f"bindings/{exchange}")


def _owners_key(queue: str) -> str:
    return stored_name(f"owners/{queue}")


class Topology:
    """One connection's view. While it owns temporary queues, it also deletes abandoned ones."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._cache = cluster.cache("topology", near=1_000)
        self._owners = cluster.cache("topology")
        self._driver = cluster.client._channel.driver
        self.after_fork()
        forks.register(self)

    def after_fork(self) -> None:
        """The parent's temporary queues stay the parent's."""
        self._id = uuid.uuid4().hex
        self._owned: dict[str, tuple[dict[str, Any], set[tuple[str, str]]]] = {}
        """The settings and bindings of this connection's temporary queues."""
        self._lock = threading.RLock()
        self._closed = threading.Event()
        self._thread: threading.Thread | None = None

    def ping(self) -> None:
        """Raise if the cluster is unreachable, which the near cache may not know yet."""
        self._owners.get("exchanges")

    def exchanges(self) -> Mapping[str, str]:
        return _parse(self._cache.get("exchanges"))

    def queues(self) -> Mapping[str, Any]:
        return _parse(self._cache.get("queues"))

    def bindings(self, exchange: str) -> Mapping[str, list[str]]:
        return _parse(self._cache.get(_bindings_key(exchange)))

    def declare_exchange(self, exchange: str, kind: str) -> None:
        self._edit("exchanges", exchange, lambda _: kind)

    def delete_exchange(self, exchange: str) -> None:
        self._cache.delete(_bindings_key(exchange))
        self._edit("exchanges", exchange, lambda _: None)

    def declare_queue(self, queue: str, arguments: QueueArguments, expires: float | None) -> None:
        forks.check()
        limits = {
            "max_priority": arguments.max_priority,
            "max_deliveries": arguments.max_deliveries,
        }
        settings = {"ttl": arguments.ttl, "expires": expires}
        settings |= {name: limit for name, limit in limits.items() if limit is not None}
        with self._lock:
            if expires is None:
                self._edit("queues", queue, lambda _: settings)
            elif queue not in self._owned:
                if self._is_abandoned(queue):  # a new worker must not obey old commands
                    self.delete_queue(queue)
                self._renew(queue, settings)
                self._owned[queue] = settings, set()
                if self._thread is None:
                    self._thread = threading.Thread(
                        target=self._maintain, name="coterie-topology", daemon=True
                    )
                    self._thread.start()
                    self._driver.before_close[self.close] = None

    def delete_queue(self, queue: str) -> None:
        with self._lock:
            self._owned.pop(queue, None)
        for exchange in self.exchanges():
            self._edit(_bindings_key(exchange), queue, lambda _: None)
        self._cluster.queue(queue).delete()
        # A temporary queue stays listed until it is swept, as a late reply would recreate it.
        self._edit("queues", queue, lambda old: old if old and old["expires"] else None)

    def disown(self, queue: str) -> None:
        """Give up a temporary queue, and delete it unless another connection owns it.

        During an outage it is only no longer renewed, and is swept later.
        """
        outage = self._cluster.outage
        if self._owned.pop(queue, None) is None or outage.ongoing:
            return
        with self._lock, contextlib.suppress(CoterieError), outage.watch():
            if not outage.ongoing:  # a renewal that held the lock may have timed out
                if not self._edit(_owners_key(queue), self._id, lambda _: None):
                    self.delete_queue(queue)
                self._cache.touch(_owners_key(queue), self._cluster.lease)

    def bind(self, queue: str, exchange: str, key: str) -> None:
        with self._lock:
            self._edit(_bindings_key(exchange), queue, lambda keys: sorted({*(keys or ()), key}))
            if owned := self._owned.get(queue):
                owned[1].add((exchange, key))

    def unbind(self, queue: str, exchange: str, key: str) -> None:
        with self._lock:
            self._edit(_bindings_key(exchange), queue, lambda keys: sorted({*(keys or ())} - {key}))
            if owned := self._owned.get(queue):
                owned[1].discard((exchange, key))

    def close(self) -> None:
        self._driver.before_close.pop(self.close, None)
        self._closed.set()

    def _edit(self, key: str, field: str, change: Callable[[Any], Any]) -> Mapping[str, Any]:
        """Atomically change one field of an object. A false value removes the field."""

        def apply(raw: bytes) -> bytes:
            fields = dict(_parse(raw))
            if value := change(fields.pop(field, None)):
                fields[field] = value
            return json.dumps(fields, sort_keys=True).encode() if fields else b""

        return _parse(update(self._cache, key, apply))

    def _renew(self, queue: str, settings: dict[str, Any]) -> None:
        self._edit(_owners_key(queue), self._id, lambda _: True)
        self._cache.touch(_owners_key(queue), settings["expires"])
        self._edit("queues", queue, lambda _: settings)

    def _is_abandoned(self, queue: str) -> bool:
        temporary = self.queues().get(queue, {}).get("expires")
        return bool(temporary) and _owners_key(queue) not in self._owners

    def _maintain(self) -> None:
        suspects: set[str] = set()
        while not self._closed.wait(self._cluster.lease / 3):
            try:
                # This also restores what was swept while this process was cut off.
                with self._lock, self._cluster.outage.watch():
                    for queue, (settings, bindings) in list(self._owned.items()):
                        self._renew(queue, settings)
                        for exchange, key in list(bindings):
                            self.bind(queue, exchange, key)
                suspects = self._sweep(suspects) if self._owned else set()
            except CoterieError as error:
                suspects = set()
                logger.warning("Could not renew temporary queues; will retry: %s", error)

    def _sweep(self, suspects: set[str]) -> set[str]:
        """Delete queues found abandoned twice: after an outage, owners need time to renew."""
        keys = {_owners_key(name): name for name, q in self.queues().items() if q["expires"]}
        abandoned = {keys[key] for key in keys.keys() - self._owners.get_many(keys)}
        for queue in filter(self._is_abandoned, abandoned & suspects):
            self.delete_queue(queue)
            self._edit("queues", queue, lambda _: None)
        return abandoned
