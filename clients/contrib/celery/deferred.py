"""Keeps the writes that a full queue or cache has refused to a worker, until there is room.

By default Celery has acked a task before it runs, so a worker that gave up would lose the task's
retry, callbacks or result. A worker that waited would starve all other tasks, even those that make
room. So the write goes to a queue of its own, from which any worker of the site repeats it.
"""

from __future__ import annotations

import contextlib
import logging
import threading
from collections.abc import Callable

from ....protocols.queue.admission import LATER_MAX_US
from ...errors import CoterieError, Empty, Full
from ...queues.message import Message
from ..workers.jobs import describe
from .broker.arguments import UNLIMITED_DELIVERIES
from .cluster import Cluster, stored_name
from .retries import WorkerStopping, is_outage

logger = logging.getLogger("coterie.celery")

TASKS, RESULTS = "celery.deferred.tasks", "celery.deferred.results"
TTL_MAX_S = LATER_MAX_US / 1e6
PAUSE_S = 0.2
"""After each write that is refused again."""
DELAY_MAX_S = 30
"""A write waits a second longer after each refusal, up to this time."""


class Deferred:
    """A site's queue of refused writes. Each has a `target`, which says where its body belongs."""

    def __init__(self, cluster: Cluster, name: str) -> None:
        self.queue = cluster.client.queue(
            stored_name(name, cluster.prefix),
            visibility=cluster.lease,
            max_deliveries=UNLIMITED_DELIVERIES,
        )
        self._poll_s = cluster.lease

    def add(self, target: str, body: bytes, refusal: Full, ttl: float | None = None) -> None:
        """Raises `Full` if this queue has no room either."""
        self.queue.put(body, headers={"target": target}, ttl=min(ttl, TTL_MAX_S) if ttl else None)
        logger.warning("A refused write waits in the queue %s: %s", self.queue.name, refusal)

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
                    if not _repeat(message, write):
                        return


def _repeat(message: Message, write: Callable[[str, bytes], None]) -> bool:
    """Return False if the cluster has refused it again."""
    try:
        write(message.headers["target"], message.raw)
    except Exception as error:
        if isinstance(error, Full | WorkerStopping) or is_outage(error):
            message.nack(min(message.deliveries, DELAY_MAX_S), reason=describe(error))
            return False
        logger.exception("Rejecting %r, which cannot be stored", message)
        message.reject(describe(error))
    return True
