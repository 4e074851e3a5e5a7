"""Repeats a call through an outage, or until there is room.

The frameworks log a failed write and then ack the job, which would lose a result or a next step.
So a worker waits where another caller gets the error. The call must be safe to repeat.
"""

from __future__ import annotations

import asyncio
import logging
import math
import threading
import time
from collections.abc import Awaitable, Callable
from concurrent.futures import Future
from typing import NamedTuple, TypeVar

from ....errors import Busy, CoterieError, Full, Indeterminate, Unavailable

OUTAGE_ERRORS = (Unavailable, Indeterminate, Busy)
PAUSE_S = 0.5
ROOM_WAIT_S = 30.0
"""How long a finished job waits for room for its result or its successors. An endless wait could
block the only workers that make room."""

T = TypeVar("T")

logger = logging.getLogger("coterie.workers")


class Patience(NamedTuple):
    """Whether a caller waits out an outage, and for how long it waits for room."""

    outage: bool = False
    room_s: float = 0.0

    def call(self, function: Callable[[], T]) -> T:
        """Call `function` until it succeeds, or raise the error that this caller gets."""
        began = time.monotonic()
        while True:
            try:
                return function()
            except CoterieError as error:
                self._raise_or_log(error, began)
            time.sleep(PAUSE_S)

    async def call_async(self, function: Callable[[], Awaitable[T]]) -> T:
        """As `call`, on an event loop."""
        began = time.monotonic()
        while True:
            try:
                return await function()
            except CoterieError as error:
                self._raise_or_log(error, began)
            await asyncio.sleep(PAUSE_S)

    def _raise_or_log(self, error: CoterieError, began: float) -> None:
        may_end = self.outage and isinstance(error, OUTAGE_ERRORS)
        may_fit = isinstance(error, Full) and time.monotonic() < began + self.room_s
        if not (may_end or may_fit):
            raise error
        logger.warning("Waiting for the cluster: %s", error)


WORKER = Patience(outage=True)
STORING = Patience(outage=True, room_s=math.inf)
"""For a worker's write of a result. Full nodes take it, but a full Redis store is an outage."""


def in_thread(function: Callable[[], T], *, or_here: bool = False) -> Future[T]:
    """Run `function` on a new daemon thread. A pool's threads would delay an exit in an outage.

    With `or_here`, it runs on this thread if no other can start.
    """
    future: Future[T] = Future()
    future.set_running_or_notify_cancel()

    def run() -> None:
        try:
            future.set_result(function())
        except BaseException as error:
            future.set_exception(error)

    try:
        threading.Thread(target=run, name="coterie-worker", daemon=True).start()
    except RuntimeError:  # From Python 3.12, none starts in an `atexit` handler.
        if not or_here:
            raise
        run()
    return future
