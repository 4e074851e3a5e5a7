"""Runs the engine's store tasks without blocking the event loop.

A task starts within `TASK_S` or never, and ends within another `TASK_S`. The engine receives its
outcome or failure exactly once, in a later turn. Running and waiting tasks are both bounded.
"""

from __future__ import annotations

import asyncio
from collections import Counter, deque
from collections.abc import Callable, Sequence
from typing import Any, Protocol, TypeAlias

from ...protocols.errors import Code
from ...protocols.plugin import Failure, GroupId
from ..engine.engine import Engine
from ..monitoring import logs
from ..monitoring.counters import Histogram

TASK_S = 2.0
RUNNING_MAX, WAITING_MAX = 64, 4_096

Submission: TypeAlias = tuple[str, GroupId, Any, Any]
"""(plugin, group, task, token), as in `Effects.store_tasks`."""

NONE = Failure(Code.NO_STORE, "no store is configured; start every node with --store URL")
TOO_MANY = Failure(Code.NO_STORE, f"{WAITING_MAX} tasks wait for the store; retry later")
NOT_STARTED = Failure(Code.NO_STORE, "the store does not keep up; retry later")
LATE = Failure(Code.STORE_UNSURE, f"the store did not answer within {TASK_S:g} s")


class Store(Protocol):
    async def execute(self, group: GroupId, task: Any) -> Any:
        """Return the task's outcome or a `Failure`; an exception is a bug.

        NO_STORE means that the task will never take effect, STORE_UNSURE that it still may.
        """
        ...

    async def close(self) -> None: ...

    def status(self) -> dict[str, Any]:
        """Must contain no secrets."""
        ...


class StoreDispatcher:
    """`schedule` requests a turn, in which the owner must call `deliver`."""

    def __init__(
        self,
        store: Store | None,
        loop: asyncio.AbstractEventLoop,
        schedule: Callable[[], None],
    ) -> None:
        self._store = store
        self._loop = loop
        self._schedule = schedule
        self._waiting: deque[tuple[Submission, float]] = deque()
        self._running: set[asyncio.Task[None]] = set()
        self._ended: list[tuple[Submission, Any]] = []
        self._counts: Counter[str] = Counter()
        self._duration = Histogram()

    def execute(self, tasks: Sequence[Submission]) -> None:
        for submission in tasks:
            if self._store is None:
                self._end(submission, NONE)
            elif len(self._waiting) >= WAITING_MAX:
                self._end(submission, TOO_MANY)
            else:
                self._waiting.append((submission, self._loop.time()))
        self._begin()

    def deliver(self, engine: Engine) -> None:
        """Pass the outcomes of finished tasks to the engine."""
        if self._ended:
            ended, self._ended = self._ended, []
            for (plugin, group, _, token), outcome in ended:
                engine.stored(plugin, group, token, outcome)

    async def close(self) -> None:
        """Cancel all tasks, without outcomes, and close the store."""
        self._waiting.clear()
        running = list(self._running)
        for task in running:
            task.cancel()
        await asyncio.gather(*running, return_exceptions=True)
        if self._store is not None:
            await self._store.close()

    def status(self) -> dict[str, Any] | None:
        """Return the store's status and task counters; None without a store."""
        if self._store is None:
            return None
        return {
            **self._store.status(),
            "running": len(self._running),
            "waiting": len(self._waiting),
            "outcomes": dict(sorted(self._counts.items())),
            "duration": self._duration.status(),
        }

    def _begin(self) -> None:
        while self._waiting and len(self._running) < RUNNING_MAX:
            submission, since = self._waiting.popleft()
            if self._loop.time() - since > TASK_S:
                self._end(submission, NOT_STARTED)
                continue
            task = self._loop.create_task(self._run(submission))
            self._running.add(task)
            task.add_done_callback(self._ran)

    def _ran(self, task: asyncio.Task[None]) -> None:
        self._running.discard(task)
        self._begin()

    async def _run(self, submission: Submission) -> None:
        assert self._store is not None
        _, group, task, _ = submission
        began = self._loop.time()
        try:
            async with asyncio.timeout(TASK_S):
                outcome = await self._store.execute(group, task)
        except TimeoutError:
            outcome = LATE
        except Exception as error:
            # Keep the node running. As after a timeout, the outcome is unknown.
            logs.log(
                logs.error, "unexpected error in the store client", exception=True, reason=error
            )
            outcome = Failure(Code.STORE_UNSURE, f"the store failed: {type(error).__name__}")
        self._duration.observe(self._loop.time() - began)
        self._end(submission, outcome)

    def _end(self, submission: Submission, outcome: Any) -> None:
        failed = type(outcome) is Failure
        self._counts[str(outcome.code.name).lower() if failed else "done"] += 1
        self._ended.append((submission, outcome))
        self._schedule()
