"""Keeps the tasks that a full queue has refused to a worker, until there is room.

By default Celery has acked a task before it runs, so a worker that gave up would lose the task's
retry or callbacks. A worker that waited would starve all other tasks, even those that make room.
So the write goes to a queue of its own, from which any worker of the site repeats it. If the nodes
refuse that too, the worker waits.

A write that fits no message waits in pieces, in a further queue that its message names. The caches
have large values, but they may be what is full.
"""

from __future__ import annotations

import contextlib
import logging
import secrets
import threading
from collections.abc import Callable

from ....protocols.queue.bounds import BODY_BYTES_MAX
from ...errors import CoterieError, Empty, Full
from ...queues.message import Message
from ...queues.queue import Queue
from .._shared.workers.jobs import describe
from .broker.arguments import UNLIMITED_DELIVERIES
from .broker.delivery import settle_soon
from .cluster import Cluster, stored_name
from .retries import WorkerStopping, is_outage

logger = logging.getLogger("coterie.celery")

TASKS = "celery.deferred.tasks"
PAUSE_S = 0.2
"""After each write that is refused again."""
READ_S = 5
"""The longest wait for the next piece."""
DELAY_MAX_S = 30
"""A write waits a second longer after each refusal, up to this time."""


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

    def add(self, target: str, body: bytes, refusal: Full) -> None:
        """Store a refused write. Raises `Full` if the nodes refuse that too."""
        if len(body) > BODY_BYTES_MAX:
            self._put_pieces(target, body)
        else:
            self.queue.put(body, headers={"target": target})
        logger.warning("A refused write waits in the queue %s: %s", self.queue.name, refusal)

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
            settle_soon(piece)
