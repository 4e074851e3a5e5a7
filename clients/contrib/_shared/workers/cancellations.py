"""Tells a worker of the jobs that were cancelled or replaced, so that it records their end."""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable
from typing import Literal

from ....errors import CoterieError
from ....queues.cancelled import CancelledJobs
from ....queues.views import PeekedMessage
from ..site import Site
from .waiting import OUTAGE_ERRORS, logger

Cause = Literal["cancelled", "replaced"]

PAUSE_S = 1.0
PAUSE_PER_QUEUE_S = 0.5
"""A worker with many queues asks each less often."""


class Cancellations:
    """Calls `end` at least once for each such job of a queue, in one worker at a time.

    All queues of a process share one thread. If `end` raises a `CoterieError`, it is called again.
    """

    def __init__(self, site: Site, name: str, end: Callable[[PeekedMessage, Cause], None]) -> None:
        self._name = name
        self._jobs = CancelledJobs(site.queue(name))
        self._end = end
        self._done: list[PeekedMessage] = []

    def start(self) -> None:
        _readers.setdefault(os.getpid(), _Reader()).add(self)

    def stop(self) -> None:
        """Take no further page. Another worker repeats the one that is under way."""
        if reader := _readers.get(os.getpid()):
            reader.queues.pop(self, None)

    def step(self) -> bool:
        """Record one page of jobs. Return whether there may be more."""
        try:
            page, self._done = self._jobs.next(self._done), []
            for message in page:
                self._record(message)
                self._done.append(message)
        except CoterieError as error:
            if not isinstance(error, OUTAGE_ERRORS):  # The worker reports an outage itself.
                logger.warning("Cannot yet record the cancelled tasks of %r: %s", self._name, error)
            return False
        return bool(page)

    def _record(self, message: PeekedMessage) -> None:
        try:
            self._end(message, "replaced" if message.reason == "replaced" else "cancelled")
        except CoterieError:
            raise
        except Exception:
            logger.exception("The end of the cancelled job %s was not recorded", message.id)


class _Reader:
    def __init__(self) -> None:
        self.queues: dict[Cancellations, None] = {}
        self._lock = threading.Lock()
        self._is_running = False

    def add(self, queue: Cancellations) -> None:
        with self._lock:
            self.queues[queue] = None
            if not self._is_running:
                threading.Thread(target=self._run, name="coterie-cancelled", daemon=True).start()
                self._is_running = True

    def _run(self) -> None:
        while queues := self._next_round():
            end = time.monotonic() + max(PAUSE_S, PAUSE_PER_QUEUE_S * len(queues))
            while queues and time.monotonic() < end:
                queues = [one for one in queues if one in self.queues and one.step()]
            time.sleep(max(0, end - time.monotonic()))

    def _next_round(self) -> list[Cancellations]:
        with self._lock:
            self._is_running = bool(self.queues)
            return list(self.queues)


_readers: dict[int, _Reader] = {}
"""By process id, because a thread does not survive a fork."""
