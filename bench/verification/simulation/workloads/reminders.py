"""Puts, finds, cancels, moves and snoozes jobs, and a model checks each result.

The queue belongs to one process, whose steps do not overlap. After a step that fails, the outcome
is unknown, so the process goes on with a new queue. No delay and no lease ends within a run.
"""

from __future__ import annotations

import msgspec

from .....clients.queues.queue import AsyncQueue
from ..violation import Violation
from .process import Process

DAY_S, LEASE_S = 86_400, 12 * 3_600
KEYS = ("a", "b", "c")


class _Job(msgspec.Struct):
    """It is due in `days`, or else ready."""

    id: str
    key: str | None
    days: int


class ReminderUser:
    def __init__(self, process: Process) -> None:
        self._process = process
        self._random = process.random
        self._queues = 0
        self._is_known = False
        self._jobs: list[_Job] = []
        """In the order in which they became ready or were delayed."""
        self._ids: list[str] = []
        """Also of the jobs that are gone."""

    @property
    def _queue(self) -> AsyncQueue:
        name = f"reminders-{self._process.name}-{self._queues}"
        return self._process.client.queue(name, visibility=LEASE_S)

    @property
    def _may_lack_bodies(self) -> bool:
        """Leases and listings pass over a missing body, which the model does not follow."""
        return self._process.checkers.queues.has_mislaid_file

    async def step(self) -> None:
        if self._may_lack_bodies:
            return
        if not self._is_known:
            self._queues += 1
            self._jobs, self._ids = [], []
        self._is_known = False
        steps = (
            self._put_plain,
            self._put,
            self._put,
            self._edit,
            self._edit,
            self._find,
            self._run,
        )
        await (self._random.choice(steps) if self._ids else self._put)()
        self._is_known = True

    def _expect(self, call: str, found: object, expected: object) -> None:
        if found != expected and not self._may_lack_bodies:
            raise Violation(
                f"{self._queue.name}: {call} gave {found}, not {expected}: {self._jobs}"
            )

    def _days(self) -> int:
        return self._random.choice((0, 0, 1, 2, 3))

    def _with_key(self, key: str) -> list[_Job]:
        return [job for job in self._jobs if job.key == key]

    def _add(self, message: str, key: str | None, days: int) -> None:
        self._expect("a new put", message in self._ids, False)
        self._jobs.append(_Job(message, key, days))
        self._ids.append(message)

    def _move(self, job: _Job, days: int) -> None:
        if days or job.days:
            self._jobs.remove(job)
            self._jobs.append(_Job(job.id, job.key, days))

    async def _put_plain(self) -> None:
        for message in await self._queue.put_many([b"plain"] * self._random.randint(1, 6)):
            self._add(message, None, 0)

    async def _put(self) -> None:
        key, days, replaces = self._random.choice(KEYS), self._days(), self._process.chance(0.5)
        message = await self._queue.put(
            b"keyed", delay=days * DAY_S, key=key, if_exists="replace" if replaces else "keep"
        )
        if (held := self._with_key(key)) and not replaces:
            self._expect("a put that keeps", message, held[0].id)
        else:
            self._jobs = [job for job in self._jobs if job not in held]
            self._add(message, key, days)

    async def _edit(self) -> None:
        key = self._random.choice((None, None, *KEYS))
        ids = None if key else list(dict.fromkeys(self._random.choices(self._ids[-12:], k=3)))
        named = [job for one in ids or () for job in self._jobs if job.id == one]
        named += self._with_key(key) if key else []
        if self._process.chance(0.5):
            self._expect("cancel", await self._queue.cancel(ids, key=key), len(named))
            self._jobs = [job for job in self._jobs if job not in named]
            return
        days = self._days()
        count = await self._queue.reschedule(ids, key=key, delay=days * DAY_S)
        self._expect("reschedule", count, len(named))
        for job in named:
            self._move(job, days)

    async def _find(self) -> None:
        message, key = self._random.choice(self._ids), self._random.choice(KEYS)
        found = await self._queue.find(message)
        states = [(j.key, "delayed" if j.days else "ready") for j in self._jobs if j.id == message]
        self._expect("find", [(found.key, found.state)] if found else [], states)
        found = await self._queue.find(key=key)
        self._expect("find", [found.id] if found else [], [j.id for j in self._with_key(key)])
        days = {job.id: job.days for job in self._jobs if job.days}
        listed = [(days.get(one.id), one.id) for one in await self._queue.delayed(1_000)]
        self._expect("delayed", [one for one, _ in listed], sorted(days.values()))

    async def _run(self) -> None:
        """Finish the next job, or snooze it."""
        if (job := next((job for job in self._jobs if not job.days), None)) is None:
            return
        message = await self._queue.get(timeout=self._process.timeout_s)
        self._expect("get", (message.id, message.deliveries), (job.id, 1))
        if days := self._days():
            await message.release(delay=days * DAY_S)
            self._move(job, days)
            self._process.reach("job_snoozed")
        else:
            await message.ack()
            self._jobs.remove(job)
