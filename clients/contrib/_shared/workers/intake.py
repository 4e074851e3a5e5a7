"""The receive buffer between a queue and a framework that asks for one job at a time.

It waits for messages without a timeout, on a thread of its own. The nodes park such a wait, which
then costs them nothing, whereas they would serve each of the frameworks' short waits.
"""

from __future__ import annotations

import contextlib
import threading
from collections import deque
from collections.abc import Callable
from concurrent import futures
from concurrent.futures import Future

from ....errors import Empty
from .jobs import Job, Source
from .upkeep import Upkeep
from .waiting import WORKER, in_thread

BATCH_MAX = 1_000
HOLD_S = 0.5
"""After this time, what a busy worker has not taken goes back to the queue."""
CLOSE_S = 3.0
"""How long a worker that stops waits for its settlements. In an outage, its leases expire."""


class Intake:
    """Receives the jobs of one source, for one caller at a time.

    With `starts_directly`, the caller takes prefetched jobs without a turn of the client's loop.
    That pays if it asks for few at a time. No signal may interrupt its thread. `upkeep` stops
    with it.
    """

    def __init__(
        self, source: Source, upkeep: Upkeep | None = None, *, starts_directly: bool = False
    ) -> None:
        self.source = source
        self._upkeep = upkeep
        self.is_stopped = False
        self._messages = source.queue.messages()
        self._messages._impl._subscription.starts_directly = starts_directly
        self._received: deque[Job] = deque()
        self._asked_again = threading.Event()
        self._background: dict[Future[object], None] = {}

    def pop(self) -> Job | None:
        """Take the next job from the buffer."""
        try:
            return self._received.popleft()
        except IndexError:
            return None

    def receive(self, count: int, timeout_s: float | None) -> int:
        """Add up to `count` jobs to the empty buffer, and return their number."""
        self._asked_again.set()
        self._asked_again = threading.Event()
        count = min(count, BATCH_MAX)
        try:
            messages = WORKER.call(lambda: self._messages.get_many(count, timeout_s))
        except Empty:
            return 0
        jobs = [Job(message, self.source) for message in messages]
        try:
            for job in jobs:
                job.load()
        finally:
            self._received.extend(jobs)
            if self.is_stopped:
                self._give_back()
        return len(jobs)

    def receive_in_thread(self, count: int) -> Future[int]:
        """Start a `receive` without a timeout."""
        receiving = in_thread(lambda: self.receive(count, None))
        receiving.add_done_callback(lambda _: in_thread(self._hold))
        return receiving

    def _hold(self) -> None:
        if self._received and not self._asked_again.wait(HOLD_S):
            self._give_back()

    def in_background(self, settle: Callable[[], object]) -> Future[object]:
        """Run a settlement on a thread. `close` waits for it."""
        future = in_thread(settle, or_here=True)
        self._background[future] = None
        future.add_done_callback(self._background.pop)
        return future

    def is_finished(self) -> bool:
        return self.is_stopped and not self._background

    def stop(self) -> None:
        """Receive nothing more, and give back the buffer. It does not wait."""
        self.is_stopped = True
        if self._upkeep is not None:
            self._upkeep.stop()
        self.in_background(self._messages.close)
        self._give_back()

    def close(self) -> None:
        """Stop, and wait for the settlements and the unconfirmed acks."""
        self.stop()
        futures.wait(list(self._background), CLOSE_S)

    def _give_back(self) -> None:
        with contextlib.suppress(IndexError):
            while True:
                self.in_background(self._received.pop().release)
