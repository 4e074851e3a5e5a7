"""Between the turns of an engine and the store outside the cluster, if there is one.

The law: the loop never waits for the store. Every task begins within `TASK_S` or never, and ends
within `TASK_S` of its begin, as an outcome or a typed failure; the engine hears of each once, in a
later turn. So many run at once, so many wait; what is asked beyond that is refused at once.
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

TASK_S = 2.0
RUNNING_MAX, WAITING_MAX = 64, 4_096

Asked: TypeAlias = tuple[str, GroupId, Any, Any]
"""(plugin, group, task, token), as in `Effects.store_tasks`."""

NONE = Failure(Code.NO_STORE, "no store is configured; start every node with --store URL")
TOO_MANY = Failure(Code.NO_STORE, f"{WAITING_MAX} tasks wait for the store; retry later")
NOT_BEGUN = Failure(Code.NO_STORE, "the store does not keep up; retry later")
LATE = Failure(Code.STORE_UNSURE, f"the store did not answer within {TASK_S:g} s")


class Store(Protocol):
    """A store outside the cluster."""

    async def carry_out(self, group: GroupId, task: Any) -> Any:
        """The outcome of a task, or a `Failure`: NO_STORE if it surely was not done and will not
        be, STORE_UNSURE if it may be done yet. Raises nothing but what is a defect."""
        ...

    async def close(self) -> None: ...

    def status(self) -> dict[str, Any]:
        """What it says of itself; no secrets."""
        ...


class Storing:
    """Carries out the store tasks of an engine's effects; `schedule` asks for a turn, in which
    `tell` is to be called."""

    def __init__(
        self,
        store: Store | None,
        loop: asyncio.AbstractEventLoop,
        schedule: Callable[[], None],
    ) -> None:
        self._store = store
        self._loop = loop
        self._schedule = schedule
        self._waiting: deque[tuple[Asked, float]] = deque()
        self._running: set[asyncio.Task[None]] = set()
        self._ended: list[tuple[Asked, Any]] = []
        self._counts: Counter[str] = Counter()

    def carry_out(self, tasks: Sequence[Asked]) -> None:
        """Begin what a turn wants of the store."""
        for asked in tasks:
            if self._store is None:
                self._end(asked, NONE)
            elif len(self._waiting) >= WAITING_MAX:
                self._end(asked, TOO_MANY)
            else:
                self._waiting.append((asked, self._loop.time()))
        self._begin()

    def tell(self, engine: Engine) -> None:
        """Within a turn: hand over what ended since the last one."""
        if self._ended:
            ended, self._ended = self._ended, []
            for (plugin, group, _, token), outcome in ended:
                engine.stored(plugin, group, token, outcome)

    async def close(self) -> None:
        """Give up what is under way, close the store. Nothing is told any more."""
        self._waiting.clear()
        running = list(self._running)
        for task in running:
            task.cancel()
        await asyncio.gather(*running, return_exceptions=True)
        if self._store is not None:
            await self._store.close()

    def status(self) -> dict[str, Any] | None:
        """What the store says of itself, and how its tasks ended; None if there is none."""
        if self._store is None:
            return None
        return {
            **self._store.status(),
            "running": len(self._running),
            "waiting": len(self._waiting),
            "outcomes": dict(sorted(self._counts.items())),
        }

    def _begin(self) -> None:
        while self._waiting and len(self._running) < RUNNING_MAX:
            asked, since = self._waiting.popleft()
            if self._loop.time() - since > TASK_S:
                self._end(asked, NOT_BEGUN)
                continue
            task = self._loop.create_task(self._run(asked))
            self._running.add(task)
            task.add_done_callback(self._ran)

    def _ran(self, task: asyncio.Task[None]) -> None:
        self._running.discard(task)
        self._begin()

    async def _run(self, asked: Asked) -> None:
        assert self._store is not None
        _, group, task, _ = asked
        try:
            async with asyncio.timeout(TASK_S):
                outcome = await self._store.carry_out(group, task)
        except TimeoutError:
            outcome = LATE
        except Exception as error:
            # The node goes on: what came of the task is unknown, as after a time-out.
            logs.log(logs.error, "a defect of the store", exception=True, reason=error)
            outcome = Failure(Code.STORE_UNSURE, f"the store failed: {error!r}")
        self._end(asked, outcome)

    def _end(self, asked: Asked, outcome: Any) -> None:
        failed = type(outcome) is Failure
        self._counts[str(outcome.code.name).lower() if failed else "done"] += 1
        self._ended.append((asked, outcome))
        self._schedule()
