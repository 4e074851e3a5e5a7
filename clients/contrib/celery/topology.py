"""Exchanges, bindings and queue lifetimes, shared through a durable cache.

Publishers route from a near cache, so routing costs no request. Each value is a JSON object:

    exchanges          exchange -> type
    bindings/EXCHANGE  queue -> routing keys
    queues             queue -> {"ttl": of its messages, "expires": of a temporary queue}, its
                       other declared arguments, and "deleted" while it only waits for the sweep
    owners/QUEUE       connection id -> true; expires unless an owner renews it

A declaration changes only what it names, because Celery declares a queue without arguments, and a
direct exchange, whenever it sends to a name that it does not know.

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
from .cluster import Cluster, stored_name, update

logger = logging.getLogger("coterie.celery")

PLAIN = {"ttl": None, "expires": None}
"""Every entry of `queues` has these fields."""
OWNERS_MAX = 500
"""A sender stays listed after it exits. Further owners renew the list without joining it."""


@functools.lru_cache(64)
def _parse(raw: bytes | None) -> Mapping[str, Any]:
    return dict(json.loads(raw or b"{}"))


def _bindings_key(exchange: str) -> str:
    return stored_name(f"bindings/{exchange}")


def _owners_key(queue: str) -> str:
    return stored_name(f"owners/{queue}")


def _arguments(entry: Mapping[str, Any] | None) -> dict[str, Any]:
    if entry is None or entry.get("deleted"):
        return {}
    return {name: value for name, value in entry.items() if value is not None}


class Topology:
    """One connection's view. While it owns temporary queues, it also deletes abandoned ones."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._cache = cluster.cache("topology", near=1_000)
        self._owners = cluster.cache("topology")
        self._driver = cluster.client._channel.driver
        self._own_types: dict[str, str] = {}
        self.after_fork()
        forks.register(self)

    def after_fork(self) -> None:
        """The parent's temporary queues stay the parent's."""
        self._id = uuid.uuid4().hex
        self._owned: dict[str, tuple[dict[str, Any], set[tuple[str, str]]]] = {}
        """The arguments and bindings that this connection itself gave to temporary queues."""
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

    def type_of(self, exchange: str) -> str | None:
        """As on Redis, a connection routes by the type that it has declared itself."""
        return self._own_types.get(exchange) or self.exchanges().get(exchange)

    def declare_exchange(self, exchange: str, kind: str) -> None:
        self._edit("exchanges", exchange, lambda old: old if old and kind == "direct" else kind)
        self._own_types[exchange] = kind

    def delete_exchange(self, exchange: str) -> None:
        self._own_types.pop(exchange, None)
        self._cache.delete(_bindings_key(exchange))
        self._edit("exchanges", exchange, lambda _: None)

    def declare_queue(self, queue: str, given: Mapping[str, Any], auto_delete: bool) -> None:
        """Whoever declares a temporary queue owns it, so that it is not swept while in use."""
        forks.check()

        def merged(old: Any) -> dict[str, Any]:
            new = {**PLAIN, **_arguments(old), **given}
            if auto_delete or new["expires"] is not None:
                new["expires"] = max(self._cluster.lease, new["expires"] or 0)
            return new

        with self._lock:
            if queue not in self._owned and self._is_abandoned(queue):
                if merged(None)["expires"]:  # a new worker must not obey old commands
                    self.delete_queue(queue)
                self._mark_deleted(queue)
            stored = self.queues().get(queue)
            if (settings := merged(stored))["expires"]:
                self._own(queue, _arguments(merged(None)))
            if settings != stored:
                self._edit("queues", queue, merged)

    def _own(self, queue: str, given: dict[str, Any]) -> None:
        old, bindings = self._owned.get(queue, ({}, set()))
        if (settings := PLAIN | old | given) != old:
            self._renew(queue, settings)
            self._owned[queue] = settings, bindings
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
        self._mark_deleted(queue)

    def _mark_deleted(self, queue: str) -> None:
        """A temporary queue stays listed until it is swept, as a late reply would recreate it."""
        self._edit("queues", queue, lambda old: old and old["expires"] and old | {"deleted": True})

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
        key, stored = _owners_key(queue), _arguments(self.queues().get(queue))
        if expires := max(settings["expires"] or 0, stored.get("expires", 0)):
            if len(_parse(self._owners.get(key))) < OWNERS_MAX:
                self._edit(key, self._id, lambda _: True)
            self._cache.touch(key, max(expires, self._cluster.lease))
        self._edit("queues", queue, lambda old: settings | _arguments(old))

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
