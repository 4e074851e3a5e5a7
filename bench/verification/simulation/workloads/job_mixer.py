"""Combines all options and calls of jobs at random, on one queue that the processes share.

It keeps no history, because `checkers/job_rules.py` checks each operation against the model.
"""

from __future__ import annotations

import asyncio
import contextlib
from typing import Any

from .....clients.errors import CoterieError, Full, KeyExists, Unsupported
from .....clients.queues.cancelled import next_cancelled
from .....clients.queues.message import AsyncMessage
from .....clients.queues.requests import datetime_of
from .....protocols.versions import CLUSTER_VERSION
from ..violation import Violation
from .process import Process

KEYS, GROUPS = ("a", "b", "c"), ("tenant/1", "tenant/2")
BATCHES = 12
LENGTH_MAX = 25
WORK_MAX_S = 1.5


class JobMixer:
    def __init__(self, process: Process) -> None:
        self._process = process
        self._pick = process.random.choice
        self._queue = process.client.queue(
            "mixed", visibility=2, max_deliveries=3, max_length=LENGTH_MAX
        )

    def start(self) -> None:
        self._process.repeat(self._step, pace_s=0.1, cancels=0.02)
        self._process.repeat(self._consume, cancels=0.0)

    async def _step(self) -> None:
        steps = (*[self._put] * 3, self._put_batch, self._cancel, self._move, self._operate)
        try:
            await self._pick(steps)()
        except (Full, KeyExists):
            pass
        except Unsupported:
            if self._process.scenario.deployment.first_version == CLUSTER_VERSION:
                raise

    def _when(self) -> dict[str, Any]:
        soon = datetime_of(self._queue._wall.time_ns() // 1_000 + 500_000)
        return self._pick(({"delay": 0}, {"delay": 0}, {"delay": 0.3}, {"at": soon}))

    def _selection(self) -> dict[str, Any]:
        return self._pick(({"key": self._pick(KEYS)}, {"group": self._pick(GROUPS)}))

    async def _put(self) -> None:
        pick = self._pick
        options: dict[str, Any] = self._when() | {
            "group": pick((None, *GROUPS)),
            "priority": pick((0, 0, 0, 1)),
            "ttl": pick((None, None, 2)),
        }
        if_exists: Any = pick(("keep", "replace", "add", "raise"))
        if self._process.chance(0.5):
            await self._queue.put(b"keyed", key=pick(KEYS), if_exists=if_exists, **options)
        else:
            keys = [None, pick(KEYS), None]
            await self._queue.put_many([b"job"] * 3, keys=keys, if_exists=if_exists, **options)

    async def _put_batch(self) -> None:
        """Several processes repeat each call."""
        queue, number = self._queue, self._process.random.randrange(BATCHES)
        name, group = f"batch/{number}", (None, *GROUPS)[number % 3]
        ids = await queue.put_many([b"part"] * (number % 4), batch=name, then=b"then", group=group)
        if self._process.chance(0.3):
            await queue.cancel(batch=name, running=True)
        status = await anext(queue.watch_batch(name))
        ended = status.done + status.dead + status.cancelled
        if status.stored != len(set(ids)) or status.finished != (ended == status.total):
            raise Violation(f"a batch with the parts {ids} has the counts {status}")

    async def _cancel(self) -> None:
        await self._queue.cancel(**self._selection(), running=self._process.chance(0.7))

    async def _move(self) -> None:
        await self._queue.reschedule(**self._selection(), **self._when())

    async def _operate(self) -> None:
        queue, pick = self._queue, self._pick
        await queue.configure(
            group_order=pick((True, False)),
            group_concurrency=pick((1, 1, 2)),
            group_rate=pick((None, None, "3/s", "80/s")),
            keep_cancelled=pick((True, False)),
            on_full=pick(("reject", "drop_oldest")),
        )
        await next_cancelled(queue, await next_cancelled(queue, []))
        await (queue.redrive() if self._process.chance(0.5) else queue.purge(dead=True))

    async def _consume(self) -> None:
        async with self._queue.consume(self._handle, concurrency=2):
            await self._process.linger(3 * self._process.random.random())

    async def _handle(self, message: AsyncMessage) -> None:
        process = self._process
        try:
            await process.rest(WORK_MAX_S if process.chance(0.3) else 0.02)
        except asyncio.CancelledError:
            if not (message.cancelled or process.crashed):
                process.host.fail(Violation(f"the handler of {message} was cancelled in vain"))
            process.reach("handler_cancelled")
            raise
        with contextlib.suppress(CoterieError):
            verb = self._pick(("ack", "ack", "retry", "retry", "nack", "release", "reject"))
            if verb == "retry":
                await message.retry(b"again", self._pick((0, 0.2)), reason="Error: once more")
                process.reach("job_retried")
            else:
                await getattr(message, verb)()
