"""What consumers do with their messages: they ack, nack, fail, hang or take very long."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Sequence
from functools import partial
from typing import Any

from .....clients.core.policy import NEVER
from .....clients.errors import CoterieError, StaleLease, TimeLimitExceeded
from .....clients.queues.message import AsyncMessage
from ...programs.queues import RecordedQueue
from ..checkers.jobs import RunningJob
from ..mix import LONG_LEASE_US
from ..violation import Violation
from .process import Process

JOB_MAX_S, CONSUMER_MAX_S = 12.0, 6.0
LATE_S = 5.0
"""Longer than most leases."""


class ErrorInJob(Exception):
    """Its text is the message's id, which `QueueOperator` checks."""


class Jobs:
    """One process's jobs from one queue."""

    def __init__(self, process: Process, name: str) -> None:
        settings = process.scenario.queues[name]
        self.visibility_us = settings.visibility_us
        self.queue = process.client.queue(
            name, visibility=self.visibility_us / 1e6, max_deliveries=settings.max_deliveries
        )
        self.recorded = RecordedQueue(self.queue, process.checkers.queues.log, process.name)
        self._process = process
        process.host.expected = (ErrorInJob, TimeLimitExceeded)

    def start(self, messages: Sequence[AsyncMessage], extended: bool) -> None:
        for message in messages:
            self._note(message)
            self._process.spawn(self._work(message, extended))

    def run_selected(self, message: AsyncMessage) -> Awaitable[None]:
        self._note(message, is_selected=True)
        return self._work(message, extended=True)

    async def consume(self) -> None:
        process, choice = self._process, self._process.random.choice
        limit_s = None if process.scenario.options.strict else choice((None, 0.1, 0.1, 1.0))
        handler, count = partial(self._handle, limit_s), choice((1, 4))
        async with self.queue.consume(
            handler, concurrency=count, time_limit=limit_s, retry_delay=(0.05, 0.5)
        ):
            await process.linger(process.random.random() * CONSUMER_MAX_S)

    def _note(self, message: AsyncMessage, is_selected: bool = False) -> None:
        is_begun = message._lease.delivery.begun
        if is_begun and not is_selected and message._lease.certain_until != NEVER:
            self._process.reach("taken")
        if message.deliveries > 1:
            self._process.checkers.strict.forbid(f"{message} is redelivered")
        self.recorded.received(self.recorded.begin("get"), message, prefetched=not is_begun)

    def _misbehaves(self, share: float) -> bool:
        process = self._process
        return not (process.finishing or process.scenario.options.strict) and process.chance(share)

    async def _handle(self, limit_s: float | None, message: AsyncMessage) -> None:
        process, began = self._process, self._process.host.now()
        self._note(message)
        if limit_s is None and process.chance(0.3):
            await self._work(message, extended=True, cancels=0.0)
            return
        try:
            hangs = limit_s is not None and self._misbehaves(0.1)
            await (asyncio.Event().wait() if hangs else process.rest(0.02))
        except asyncio.CancelledError:
            process.reach("time_limit")
            ran_s = process.host.now() - began
            if limit_s is None or ran_s < limit_s - 1e-6:
                text = f"the job of {message} was cancelled after {ran_s:.3f} s of its {limit_s} s"
                process.host.fail(Violation(text))
            raise
        if self._misbehaves(0.15):
            raise ErrorInJob(message.id)
        self.recorded.settling(message, "ack")  # The consumer does not tell us the outcome.

    async def _work(self, message: AsyncMessage, extended: bool, cancels: float = 0.05) -> None:
        """Settle the message after a think time, or after a long job."""
        process, delivery, verb = self._process, message._lease.delivery, "ack"
        # A lease of 1 s leaves a worker too little time to find a new leader.
        lasts = self.visibility_us == LONG_LEASE_US or (extended and self.visibility_us > 1_000_000)
        if lasts and not process.finishing and process.chance(0.1 if delivery.begun else 0.6):
            if not delivery.begun:
                process.reach("prefetched_job")
            done, work_s = asyncio.Event(), process.random.random() * JOB_MAX_S
            checker, finish = process.checkers.queues, partial(process.host.call_soon, done.set)
            RunningJob(process, checker, self.queue.name, delivery, work_s, finish).watch()
            await done.wait()
        elif self._misbehaves(0.05 if message.deliveries == 1 else 0.3):
            # A late ack can do harm only while the next worker still has the message.
            await process.linger(LATE_S)
        else:
            await process.rest()
            if self._misbehaves(0.25):
                verb = process.random.choice(("nack", "release", "reject"))
        await self._settle(message, verb, cancels)

    async def _settle(self, message: AsyncMessage, verb: str, cancels: float) -> None:
        """Retry after an error, because the client may still hold and extend the lease. After a
        cancellation, the client must do that."""
        process = self._process
        options: dict[str, Any] = {}
        if verb in ("nack", "reject"):
            padding = " " * (message.token % 5 * 30)  # A long reason goes to a body file.
            options["reason"] = f"Error{message.token % 3}: {message.id}{padding}"
        if verb == "nack" or (verb == "release" and message.token % 2):
            options["delay"] = process.random.random()
        while True:
            try:
                await process.impatiently(self.recorded.settle(message, verb, **options), cancels)
                return
            except CoterieError as error:
                process.on_error(error)
                if isinstance(error, StaleLease):
                    return
            await process.rest()
