"""Keeps the writes that a full queue or cache has refused to a worker, until there is room.

By default Celery has acked a task before it runs, so a worker that gave up would lose the task's
retry, callbacks or result. A worker that waited would starve all other tasks, even those that make
room. So the write goes to a queue of its own, from which any worker of the site repeats it.

The nodes may refuse that too. A worker then waits with a task or a chord's write, but drops a
result. Nothing limits how many results a site's tasks produce, so they have a separate queue, and
leave the others their share of the nodes' reserve.

A write that fits no message waits in pieces, in a further queue that its message names. The caches
have large values, but they may be what is full.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import logging
import secrets
import threading
from collections.abc import Callable
from typing import Any
from urllib.parse import parse_qsl, urlsplit

from ....protocols.queue.bounds import BODY_BYTES_MAX, LATER_MAX_US
from ...errors import CoterieError, Empty, Full
from ...queues.message import Message
from ...queues.queue import Queue
from .._shared.workers.jobs import describe
from .broker.arguments import UNLIMITED_DELIVERIES
from .broker.delivery import release_soon
from .cluster import Cluster, stored_name
from .retries import WorkerStopping, is_outage

logger = logging.getLogger("coterie.celery")

TASKS = "celery.deferred.tasks"
CHORDS = "celery.deferred.chords"
RESULTS = "celery.deferred.results"
PREFIX_OPTIONS = ("global_keyprefix", "queue_name_prefix")
"""The transport options that separate sites on Redis, and on SQS."""
TTL_MAX_S = LATER_MAX_US / 1e6
PAUSE_S = 0.2
"""After each write that is refused again."""
READ_S = 5
"""The longest wait for the next piece."""
DELAY_MAX_S = 30
"""A write waits a second longer after each refusal, up to this time."""


def name_for_site(name: str, *site: str) -> str:
    """Return the queue name `name`, followed by a digest of the settings in `site` if any is set.

    A worker repeats a write with its own settings, so sites that differ in them need separate
    queues. The digest goes last, because permissions match the start of a queue's name.
    """
    if not any(site):
        return name
    return f"{name}.{hashlib.sha256(json.dumps(site).encode()).hexdigest()[:16]}"


def broker_identity(app: Any) -> list[str]:
    """Return the kind of an app's broker, its database or vhost, and the prefixes of its queues.

    It makes no connection. It leaves out hosts and passwords, because a change of those would
    rename the queue in which deferred writes wait.
    """
    with app.connection_for_write() as connection:
        transport, options = connection.transport, connection.transport_options
        kind, vhost = transport.driver_type, str(connection.virtual_host)
        if kind == "coterie":
            return [kind, transport.site().prefix]
        if kind == "redis" and vhost == "/":  # A socket's URL has the database in its query.
            vhost = dict(parse_qsl(urlsplit(connection.hostname).query)).get("virtual_host", "0")
        return [kind, vhost, *(options.get(name) or "" for name in PREFIX_OPTIONS)]


class Deferred:
    """A site's queue of refused writes. Each has a `target`, which says where its body belongs."""

    def __init__(self, cluster: Cluster, name: str) -> None:
        self._cluster = cluster
        self._name = name
        self.queue = self._queue(name)
        self._poll_s = cluster.lease

    def _queue(self, name: str) -> Queue:
        return self._cluster.client.queue(
            stored_name(name, self._cluster.prefix),
            visibility=self._cluster.lease,
            max_deliveries=UNLIMITED_DELIVERIES,
        )

    def add(self, target: str, body: bytes, refusal: Full, ttl: float | None = None) -> None:
        """Store a refused write. Raises `Full` if the nodes refuse that too."""
        if len(body) > BODY_BYTES_MAX:
            self._put_pieces(target, body)
        else:
            self._put(target, body, ttl)
        logger.warning("A refused write waits in the queue %s: %s", self.queue.name, refusal)

    def _put(self, target: str, body: bytes, ttl: float | None) -> None:
        if ttl:
            with contextlib.suppress(Full):  # Full nodes may still take a message without a TTL.
                self.queue.put(body, headers={"target": target}, ttl=min(ttl, TTL_MAX_S))
                return
        self.queue.put(body, headers={"target": target})

    def _put_pieces(self, target: str, body: bytes) -> None:
        pieces = self._queue(name := f"{self._name}.{secrets.token_hex(12)}")
        starts = range(0, len(body), BODY_BYTES_MAX)
        try:
            for start in starts:
                pieces.put(body[start : start + BODY_BYTES_MAX])
            self.queue.put(b"", headers={"target": target, "in": name, "pieces": str(len(starts))})
        except Full:
            pieces.delete()
            raise

    def repeat_until(self, stopped: threading.Event, write: Callable[[str, bytes], None]) -> None:
        """Pass each target and body to `write`, until that succeeds.

        It polls, because a consumer would create this queue on every site.
        """
        pause_s: float = self._poll_s
        while not stopped.wait(pause_s):
            pause_s = self._poll_s
            try:
                if (stats := self.queue._get_stats()) and (stats.ready or stats.delayed):
                    pause_s = PAUSE_S
                    self._repeat_ready(stopped, write)
            except CoterieError as error:
                logger.info("Will look for refused writes again: %s", error)

    def _repeat_ready(self, stopped: threading.Event, write: Callable[[str, bytes], None]) -> None:
        with contextlib.suppress(Empty):
            while not stopped.is_set():
                with self.queue.get(timeout=1) as message:
                    if not self._repeat(message, write):
                        return

    def _repeat(self, message: Message, write: Callable[[str, bytes], None]) -> bool:
        """Return False if the cluster has refused it again."""
        headers = message.headers
        try:
            if "in" not in headers:
                write(headers["target"], message.raw)
            elif (pieces := self._queue(headers["in"]))._get_stats():  # or else it was written
                write(headers["target"], _join(pieces, int(headers["pieces"])))
                pieces.delete()
        except Exception as error:
            if isinstance(error, Full | Empty | WorkerStopping) or is_outage(error):
                message.nack(min(message.deliveries, DELAY_MAX_S), reason=describe(error))
                return False
            logger.exception("Rejecting %r, which cannot be stored", message)
            message.reject(describe(error))
        return True


def _join(pieces: Queue, count: int) -> bytes:
    """Leave the pieces in their queue. Raises `Empty` while another worker has leased one."""
    held: dict[int, Message] = {}
    try:
        while len(held) < count:
            held |= {int(piece.id): piece for piece in pieces.get_many(count, timeout=READ_S)}
        return b"".join(held[number].raw for number in sorted(held))
    finally:
        for piece in held.values():
            release_soon(piece)
