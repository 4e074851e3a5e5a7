"""Puts jobs with keys, cancels and moves jobs, and limits queues, while the workers run."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import Any

from .....clients.queues.queue import AsyncQueue
from ...programs.queues import RecordedQueue
from ..mix import LONG_LEASE_US, QueueLimits
from .jobs import Jobs
from .process import Process

KEY_S = 2.0
"""All processes share a few keys for this long. Nothing excuses the loss of a key's last job."""

LIFT_S = 0.3


class JobEditor:
    def __init__(self, process: Process, jobs: Sequence[Jobs]) -> None:
        self._process = process
        self._random = process.random
        self._jobs = jobs
        self._checker = process.checkers.queues

    def start(self, has_work: Callable[[], bool]) -> None:
        process = self._process
        process.repeat(self._step, pace_s=0.1, cancels=0.05)
        for name, limits in process.scenario.queue_limits.items():
            process.spawn(self._limit(name, limits, has_work))

    async def _step(self) -> None:
        jobs = self._random.choice(self._jobs)
        steps = (self._put, self._put, self._edit_by_id, self._edit_by_id, self._edit_by_key)
        await self._random.choice(steps)(jobs)

    def _key(self) -> str:
        return f"key/{self._process.scheduler.now // KEY_S:.0f}/{self._random.randrange(4)}"

    def _delay_s(self) -> float:
        return self._random.choice((0.0, self._random.random()))

    async def _put(self, jobs: Jobs) -> None:
        process, queue, body = self._process, jobs.queue, self._checker.body()
        key, replaces = self._key(), process.chance(0.3)
        options: dict[str, Any] = {"key": key, "if_exists": "replace" if replaces else "keep"}
        if jobs.visibility_us < LONG_LEASE_US and process.chance(0.4):
            options["group"] = f"{process.name}/1"
        put = self._put_alone(queue, body.encode(), delay=self._delay_s(), **options)
        self._checker.puts_in_flight[process] += 1
        try:
            await self._record(jobs.recorded, put, "put", body=body, job_key=key, replaces=replaces)
        finally:
            self._checker.puts_in_flight[process] -= 1

    async def _put_alone(self, queue: AsyncQueue, body: bytes, key: str, **options: Any) -> str:
        """A put that shares its operation with others would need the latest cluster version."""
        return (await queue.put_many([body], keys=[key], **options))[0]

    async def _edit_by_key(self, jobs: Jobs) -> None:
        queue, key = jobs.queue, self._key()
        if self._process.chance(0.3):
            await self._record(jobs.recorded, queue.cancel(key=key), "cancel", job_key=key)
        else:
            moved = queue.reschedule(key=key, delay=self._delay_s())
            await self._record(jobs.recorded, moved, "reschedule")

    async def _edit_by_id(self, jobs: Jobs) -> None:
        """Pick a message in any state, so that the call races with its workers."""
        queue, ids = jobs.queue, list[int]()
        for state in self._checker.current(queue.name)[:1]:
            ids += [*state.store.waiting, *state.store.delayed, *state.store.leased]
            ids += [message for message, _ in state.store.fresh_rows()]
        found = await queue.find(str(self._random.choice(ids))) if ids else None
        if found is None or not found.body:  # Its body file may be missing.
            return
        if self._process.chance(0.5):
            moved = queue.reschedule([found.id], delay=self._delay_s())
            if await self._record(jobs.recorded, moved, "reschedule"):
                self._process.reach("job_moved")
        else:
            cancel = queue.cancel([found.id])
            if await self._record(jobs.recorded, cancel, "cancel", body=found.body.decode()):
                self._process.reach("job_cancelled")

    async def _record(
        self, recorded: RecordedQueue, call: Awaitable[Any], action: str, **arguments: Any
    ) -> Any:
        record = recorded.begin(action, **arguments)
        with recorded.log.failures_of(record):
            result = await call
        recorded.log.done(record, result)
        return result

    async def _limit(self, name: str, limits: QueueLimits, has_work: Callable[[], bool]) -> None:
        """Set the limits. Once the faults have stopped, lift the rate, so that the queue drains."""
        process, checker = self._process, self._process.checkers.queue_limits[name]
        queue = next(jobs.queue for jobs in self._jobs if jobs.queue.name == name)
        rate = f"{limits.per_second}/s" if limits.per_second else None
        if not checker.is_watching:
            checker.watch()
        while has_work():
            states = self._checker.current(name)[:1]
            if process.checkers.healed_s is None:
                if not all(state.configured().count("max_rate") for state in states):
                    values = {"group_concurrency": limits.group_concurrency, "max_rate": rate}
                    await process.attempt(queue.configure(reset=(), **values))
            elif any(state.max_rate for state in states):
                checker.is_lifted = True
                await process.attempt(queue.configure(reset=["max_rate"]))
            await process.rest(LIFT_S)
