"""Lets taskiq's event loop use the worker layer, whose calls block.

taskiq handles one message per turn of the loop, and a thread for each would cost more than a short
task. So jobs are received and acked in batches.
"""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Callable

from .._shared.site import Site
from .._shared.workers.intake import Intake
from .._shared.workers.jobs import Job, Source
from .._shared.workers.upkeep import Upkeep
from .._shared.workers.waiting import WORKER, in_thread

BATCH_MAX = 100
BATCH_S = 0.1
"""A batch has as many jobs as the worker has lately taken in this time."""
ACK_DELAY_S = 0.02


class Listener:
    """The jobs of one queue, for one caller at a time."""

    def __init__(self, source: Source, upkeep: Upkeep) -> None:
        self.intake = Intake(source, upkeep)
        self._loop = asyncio.get_running_loop()
        self._taken = 0
        self._received_at = 0.0
        self._finished: list[Job] = []
        self._mutex = threading.Lock()
        self._asking = asyncio.Lock()

    @classmethod
    async def open(
        cls, site: Site, name: str, start_upkeep: Callable[[Source], Upkeep]
    ) -> Listener:
        async def configure() -> Source:
            label = site.url.prefix + name
            making = in_thread(lambda: Source(site, name, "taskiq.retries", label))
            return await asyncio.wrap_future(making)

        source = await WORKER.call_async(configure)
        return cls(source, start_upkeep(source))

    async def take(self) -> Job | None:
        """Wait for the next job. Return None once the listener has stopped."""
        while (job := self.intake.pop()) is None and not self.intake.is_stopped:
            fits = self._taken * BATCH_S / max(time.monotonic() - self._received_at, 1e-6)
            count = max(1, min(int(fits), 2 * self._taken, BATCH_MAX))
            await asyncio.wrap_future(self.intake.receive_in_thread(count))
            self._taken = 0
            self._received_at = time.monotonic()
        self._taken += 1
        return job

    async def may_start(self, job: Job) -> bool:
        """See `Job.may_start`. One job asks at a time, as its answer often serves the next too."""
        async with self._asking:
            is_certain = job.message.may_start(wait=False)
            return is_certain or await asyncio.wrap_future(in_thread(job.may_start))

    async def settle(self, action: Callable[[], object]) -> None:
        await asyncio.wrap_future(self.intake.in_background(action))

    def ack_soon(self, job: Job) -> None:
        """Ack a job with others that finish at about the same time."""
        with self._mutex:
            self._finished.append(job)
            if len(self._finished) == 1:
                self.intake.in_background(self._ack_finished)

    def _ack_finished(self) -> None:
        time.sleep(ACK_DELAY_S)
        with self._mutex:
            jobs = self._finished
            self._finished = []
        for job in jobs:
            job.ack()

    def runs_elsewhere(self) -> bool:
        """Whether it is in use on another loop than the caller's."""
        return self._loop.is_running() and self._loop is not asyncio.get_running_loop()
