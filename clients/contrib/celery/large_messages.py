# mypy: allow-untyped-calls
"""Keeps a message that fits no queue in the durable cache `celery.messages`, as a large value.

The queue gets a *stub* with the value's key, so redeliveries and redrives need nothing more. A stub
has no `properties`.

Whoever acks a stub frees the value. But a message can also be purged, expire or be discarded. So
the value's head names the queue and the message's id, and `sweep` asks the queue about those.
"""

from __future__ import annotations

import contextlib
import logging
import math
import secrets
import threading
import time
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from kombu.utils import json

from ....bus.timers import monotonic
from ....protocols.queue.bounds import BODY_BYTES_MAX
from ....protocols.queue.messages import Peek
from ...errors import CoterieError, Indeterminate, PermissionDenied, TooLarge
from ...queues.queue import PEEK_MAX, AsyncQueue, Queue
from ...runtime.sync_api import blocking
from .._shared.large_values import LARGE_BYTES_MAX, WRITE_MAX_S, LargeValues
from .cluster import Cluster, stored_name

logger = logging.getLogger("coterie.celery")

FIELD = "coterie_large"
KEY_PREFIX = "message."
SHOWN_HEADERS = ("task", "id", "eta", "argsrepr", "kwargsrepr")
"""For `inspect scheduled`, revocations and dead letters, which read only the stub."""
SHOWN_CHARACTERS = 1_024
SWEEP_LEASES = 3
"""A sender, and the workers of a queue together, sweep about once in so many leases."""


_peeked = blocking(AsyncQueue._peeked)


class PartsMissing(Exception):
    pass


class _Entry(NamedTuple):
    key: str
    message: int | None
    """None until the sender has recorded it, which a crash can prevent."""


def is_large(body: bytes) -> bool:
    return len(body) > BODY_BYTES_MAX


def key_of(payload: Any) -> str | None:
    """The key that a stub names, or None for a whole message."""
    return None if "properties" in payload else str(payload[FIELD])


def preview(payload: Any) -> Any:
    """Return a kombu message as it is, and a stub as a task without arguments."""
    if key_of(payload) is None:
        return payload
    return {
        "headers": payload["headers"],
        "properties": {"delivery_tag": 0, "delivery_info": {}},
        "body": [(), {}, {}],
    }


def _stub(key: str, headers: Mapping[str, Any]) -> bytes:
    texts = {name: headers[name] for name in SHOWN_HEADERS if isinstance(headers.get(name), str)}
    shown = {name: text[:SHOWN_CHARACTERS] for name, text in texts.items()}
    return str(json.dumps({"headers": shown, FIELD: key})).encode()


def _age_s(key: str) -> float:
    return time.time() - int(key.removeprefix(KEY_PREFIX).partition("-")[0], 16)


class LargeMessages:
    def __init__(self, cluster: Cluster) -> None:
        self._client = cluster.client
        self._lease_s = cluster.lease
        self._sweep_at = -math.inf
        self._sweeper: threading.Thread | None = None
        self._closed = threading.Event()
        self._cache = cluster.cache("messages")
        self._values = LargeValues(self._cache, self._cache, stored_name)

    def send(
        self, queue: str, body: bytes, headers: Mapping[str, Any], put: Callable[[bytes], str]
    ) -> None:
        """`put` stores the stub in the queue of this stored name, and returns its id."""
        if (size := len(body) * 3 // 4) > LARGE_BYTES_MAX:  # kombu has added base64
            raise TooLarge(
                f"the message has {size} bytes, over {LARGE_BYTES_MAX >> 20} MiB. "
                "Store its arguments elsewhere and send a reference"
            )
        if monotonic() >= self._sweep_at:  # Plain kombu consumers do not sweep.
            self._sweep_at = monotonic() + SWEEP_LEASES * self._lease_s
            self.sweep()
        key = f"{KEY_PREFIX}{int(time.time()):x}-{secrets.token_hex(12)}"
        self._values.store(self._cache.set, key, body, None, json.dumps([queue, None]).encode())
        head = self._cache.get(key, b"").partition(b"\n")[0] + b"\n"
        try:
            message = int(put(_stub(key, headers)))
        except CoterieError as error:
            if not isinstance(error, Indeterminate):
                self._values.delete_soon(key, head)
            raise
        with contextlib.suppress(CoterieError):  # The message is queued, so this is no failure.
            self._cache.replace(key, head + json.dumps([queue, message]).encode())
        if _age_s(key) > WRITE_MAX_S / 2:
            raise Indeterminate("the send took so long that its parts may be gone; send it again")

    def read(self, key: str) -> bytes:
        if (body := self._values.join(key, self._cache.get(key))) is None:
            raise PartsMissing(f"its parts are missing from the cache {self._cache.name}")
        return body

    def free(self, key: str) -> None:
        with contextlib.suppress(CoterieError):  # A sweep tries again.
            self._values.delete(key)

    def keep_sweeping(self, consumed: Queue) -> None:
        """Sweep in the background until `close`."""
        if self._sweeper is None or not self._sweeper.is_alive():
            self._sweeper = threading.Thread(
                target=self._sweep_often, args=(consumed,), name="coterie-parts", daemon=True
            )
            self._sweeper.start()

    def close(self) -> None:
        self._closed.set()

    def _sweep_often(self, consumed: Queue) -> None:
        jitter = secrets.SystemRandom()
        while not self._closed.wait(jitter.uniform(0.5, 1.5) * SWEEP_LEASES * self._lease_s):
            try:
                if jitter.random() * consumed.stats()["consumers"] < 1:
                    self.sweep()
            except CoterieError as error:
                logger.info("Will look for the parts of lost messages again: %s", error)

    def sweep(self) -> None:
        """Free the values whose messages are gone."""
        queues: dict[str, list[_Entry]] = {}
        for key, head in self._cache.get_many(list(self._cache.keys(KEY_PREFIX))).items():
            queue, message = json.loads(head.partition(b"\n")[2])
            if message is not None or _age_s(key) > WRITE_MAX_S:
                queues.setdefault(queue, []).append(_Entry(key, message))
        for queue, entries in queues.items():
            with contextlib.suppress(PermissionDenied):  # It is for other workers.
                keys = _keys_without_message(stored := self._client.queue(queue), entries)
                # A worker needs a cancelled task's value to end its chord, and then frees it.
                if keys and not _peeked(stored, Peek(queue, cancelled=True)):
                    self._values.delete_many(keys)
        self._values.sweep()


def _keys_without_message(queue: Queue, entries: list[_Entry]) -> list[str]:
    """Without an id, only an empty queue proves it."""
    stats = queue._get_stats()
    if stats is None or not (stats.ready or stats.delayed or stats.leased or stats.dead):
        return [entry.key for entry in entries]
    keys = {entry.message: entry.key for entry in entries if entry.message is not None}
    ids = list(keys)
    for start in range(0, len(ids), PEEK_MAX):
        for message in queue._may_hold(ids[start : start + PEEK_MAX]):
            del keys[message]
    return list(keys.values())
