"""Jobs workload: workers that prefetch, and keep their jobs running through outages.

Each process has its own queue, whose leases outlast the round, so only a recall can take a job from
its worker. A rival consumer receives whatever is recalled. When deliveries stall, the worker's
latest jobs become long ones: those are the jobs whose start it may have failed to report.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Sequence

from .....clients.core.queues import prefetch
from .....clients.errors import CoterieError, Empty, StaleLease
from .....clients.queues.message import AsyncMessage
from ...histories.history import Record, by_key
from ...histories.jobs import check_jobs
from ...histories.store_losses import Loss
from .base import CheckResult, Work, Workload, text_of
from .checking import FAILURES_MAX, outcomes, pictures

VISIBILITY_S = 6 * 3600.0
BACKLOG = 200
PADDING = 128
JOB_S = 0.03
PREFETCH_S = 1.0
"""Replaces the client's own value, with which a slow machine or link would never prefetch."""

RUNNING = 8
"""The worker acknowledges a job once it has started at least this many more."""

STALL_S = 0.5
LONG_S, AFTER_OUTAGE_S = 2.5, 15.0
"""How long jobs go on after a stall, and after an outage that outlasted the client's timeout."""

POLL_S = 0.25
AUDIT_POLLS = 60
"""Responses that may show unheld leases. They are counted, so a slow machine gets more time."""


class JobsWorkload(Workload):
    async_only = True

    async def work(self, work: Work) -> None:
        if work.task == 0:
            prefetch.PREFETCH_S = PREFETCH_S
            await Jobs(work).run()

    def check(self, records: Sequence[Record], losses: Sequence[Loss] = ()) -> CheckResult:
        checked = CheckResult(operations=len(records), counts=outcomes(records))
        verdicts = {key: check_jobs(own) for key, own in by_key(records).items()}
        checked.keys = len(verdicts)
        checked.reached = {
            "long jobs": sum(verdict.confirmed for verdict in verdicts.values()),
            "jobs that outlasted a timeout": sum(v.outlasted for v in verdicts.values()),
            "lease audits": sum(verdict.audited for verdict in verdicts.values()),
        }
        for key, verdict in verdicts.items():
            checked.failures += pictures(key, verdict.violations[:FAILURES_MAX])
        return checked


class Jobs:
    """The producer, the worker and the rival of one queue."""

    def __init__(self, work: Work) -> None:
        self._work = work
        self._key = f"chaos/{work.config.name}/{work.config.round}"
        self._queue = work.queue(self._key, VISIBILITY_S)
        self._messages = self._queue.messages(auto_extend=True)

    async def run(self) -> None:
        await asyncio.gather(self._produce(), self._run_worker(), self._run_rival())
        await self._audit()  # Before the iterator closes, which would return its leases.
        await self._messages.close()
        with contextlib.suppress(CoterieError):
            await self._queue.delete()

    async def _produce(self) -> None:
        work = self._work
        while work.running:
            with contextlib.suppress(CoterieError):
                if await self._queue.qsize() < BACKLOG:
                    bodies = [work.body(work.unique(), PADDING) for _ in range(BACKLOG)]
                    await self._queue.put_many(bodies)
            await work.rest(POLL_S)

    async def _run_worker(self) -> None:
        jobs: list[AsyncMessage] = []
        async with asyncio.TaskGroup() as acks:
            while self._work.running:
                try:
                    # Its own timeout would first wait for the leader's answer.
                    async with asyncio.timeout(STALL_S):
                        (job,) = await self._messages.get_many(1)
                except (CoterieError, TimeoutError):
                    await asyncio.gather(*map(self._run_long, jobs[-RUNNING:]))
                    finished, jobs = jobs, []
                    await self._work.rest(JOB_S)
                else:
                    self._record_start(job)
                    jobs.append(job)
                    count = RUNNING if len(jobs) == 2 * RUNNING else 0
                    finished, jobs = jobs[:count], jobs[count:]
                    await asyncio.sleep(JOB_S)
                for job in finished:
                    acks.create_task(self._ack(job))
            await asyncio.gather(*map(self._ack, jobs))

    async def _run_rival(self) -> None:
        while self._work.running:
            with contextlib.suppress(Empty, CoterieError):
                jobs = await self._queue.get_many(RUNNING, timeout=1.0)
                for job in jobs:
                    self._record_start(job)
                await asyncio.gather(*map(self._ack, jobs))
            await self._work.rest(POLL_S)

    def _record_start(self, job: AsyncMessage) -> None:
        self._work.log.done(self._begin("start", job))

    def _begin(self, action: str, job: AsyncMessage) -> Record:
        return self._work.begin(self._key, action, body=text_of(job.body, PADDING), token=job.token)

    async def _run_long(self, job: AsyncMessage) -> None:
        """Keep extending the lease, which shows whether the worker is connected and has it."""
        log, until = self._work.log, time.monotonic() + LONG_S
        while self._work.running and time.monotonic() < until:
            record = self._begin("extend", job)
            try:
                await job.extend(VISIBILITY_S)
            except StaleLease:
                log.done(record, False)
                return
            except CoterieError as error:
                log.failed(record, error)
                until = time.monotonic() + AFTER_OUTAGE_S
            else:
                log.done(record, True)
            await asyncio.sleep(POLL_S)

    async def _ack(self, job: AsyncMessage) -> None:
        """Repeat the ack until the lease has certainly ended."""
        while True:
            try:
                return await job.ack()
            except StaleLease:
                return
            except CoterieError:
                await asyncio.sleep(POLL_S)

    async def _audit(self) -> None:
        """Record how many leases remain, now that the program holds no message."""
        record, polls = self._work.begin(self._key, "audit"), 0
        while True:
            with contextlib.suppress(CoterieError):
                leased = (await self._queue.stats())["leased"]
                polls += 1
                if not leased or polls == AUDIT_POLLS:
                    self._work.log.done(record, leased)
                    return
            await asyncio.sleep(POLL_S)
