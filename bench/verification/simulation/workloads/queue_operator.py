"""An operator who reads failures, ends delays, discards dead letters, and mislays a body file.

The file is missing on all nodes, and is always put back after a while.
Sometimes it has been given up by then.
"""

from __future__ import annotations

from typing import Any

from .....clients.queues.queue import OTHER_CAUSES, AsyncQueue
from .....nodes.storage.bodies import file_name
from .....protocols.placement.ring import partition_of
from .....protocols.queue.messages import (
    GiveUpBodies,
    ListLostBodies,
    Peek,
    QueueSettings,
)
from .....protocols.replica.body_files import FileName
from ..disk import SimulatedDisk
from ..violation import Violation
from .process import Process

PAUSE_MAX_S = 4.0
AWAY_MAX_S = 5.0


class QueueOperator:
    def __init__(self, process: Process, queues: list[AsyncQueue]) -> None:
        self._process = process
        self._queues = queues
        self._random = process.random
        self._checker = process.checkers.queues

    async def run(self) -> None:
        while True:
            await self._process.linger(self._random.random() * PAUSE_MAX_S)
            if self._process.finishing:
                return
            last = self._random.choice((self._discard_dead_letters, self._mislay_file))
            queue = self._random.choice(self._queues)
            for action in (self._read_failures, self._continue_listing, self._end_delays, last):
                self._process.spawn(self._process.attempt(action(queue)))

    async def _read_failures(self, queue: AsyncQueue) -> None:
        for message in await self._random.choice((queue.retrying, queue.dead_letters))(10):
            last = message.failure
            if last is None or not (last.type.startswith("Error") or last.text.startswith("Error")):
                continue
            named = last.text.rpartition(": ")[2].rstrip()
            may_be_lost = last.state == "dead" and not named and self._checker.has_mislaid_file
            if named != message.id and not may_be_lost:
                raise Violation(f"{queue.name}: message {message.id} has another's failure, {last}")
        await queue.dead_causes()

    async def _continue_listing(self, queue: AsyncQueue) -> None:
        if not any(state.store.dead for state in self._checker.current(queue.name)):
            return
        for first in await queue.dead_letters(1):
            ids = [int(one.id) for one in (first, *await queue.dead_letters(10, after=first.id))]
            if ids != sorted(set(ids)):
                raise Violation(f"{queue.name}: the dead letters {ids} are out of order")

    async def _end_delays(self, queue: AsyncQueue) -> None:
        if any(state.store.delayed for state in self._checker.current(queue.name)):
            ids = [int(one.id) for one in await queue._peeked(Peek(queue.name, 3, delayed=3))]
            await queue.reschedule([str(one) for one in ids[:2]], delay=0)
            after = str(max(ids, default=0))
            if after in [one.id for one in await queue.delayed(3, after=after)]:
                raise Violation(f"{queue.name}: the page after message {after} repeats it")

    async def _discard_dead_letters(self, queue: AsyncQueue) -> None:
        # With few deliveries, a message can die unseen, and the checker would miss it.
        settings = self._process.scenario.queues[queue.name]
        if settings.max_deliveries < QueueSettings().max_deliveries:
            return
        self._checker.discarding.add(queue.name)
        if self._process.chance(0.25):
            if causes := [one for one in await queue.dead_causes() if one != OTHER_CAUSES]:
                await queue.discard(cause=self._random.choice(causes))
        elif self._process.chance(0.33):
            await queue.discard([message.id for message in await queue.dead_letters()][::2])
        elif self._process.chance(0.5):
            await queue.purge(dead=True)
        else:
            given: dict[str, Any] = {"dead_retention": self._random.choice((None, 1e-6, 1.0))}
            await queue.configure(**given)

    async def _mislay_file(self, queue: AsyncQueue) -> None:
        name = queue.name
        queues = self._checker.current(name)
        files = list(queues[0].store.shared.files.ledger.live.values()) if queues else []
        if not files:
            return
        file = self._random.choice(files)
        mislaid = FileName(partition_of(name, self._checker.partitions), file.number, file.size)
        path = file_name(mislaid)
        self._checker.has_mislaid_file = True
        away_s = self._random.random() * AWAY_MAX_S
        for node in self._checker.nodes.values():
            self._move(node.storage.snapshot_disk, path, f"{path}.away", back_s=away_s)
        if self._random.random() < 0.4 and not self._process.scenario.deployment.users:
            await self._process.linger(self._random.random() * away_s)
            await self._give_up(mislaid)

    def _move(self, disk: SimulatedDisk, path: str, to: str, back_s: float | None = None) -> None:
        """Rename a file between two of the node's own disk tasks, and back after `back_s`."""
        scheduler = self._process.scheduler
        if disk._calls:
            scheduler.at(scheduler.now + 0.01, self._move, disk, path, to, back_s)
            return
        names = disk.names()
        if path not in names:
            return
        if to not in names:
            disk.rename(path, to)
            if back_s is not None:
                scheduler.at(scheduler.now + back_s, self._move, disk, to, path)
        elif back_s is None:  # the node has repaired it
            disk.remove(path)
        disk.settle()

    async def _give_up(self, mislaid: FileName) -> None:
        process, group = self._process, mislaid.group
        for lost in (await process.request("queue", ListLostBodies(), group)).files:
            if lost.number == mislaid.number and not process.finishing:
                self._checker.allow_loss(lost)
                await process.request("queue", GiveUpBodies(lost.number, lost.blocks), group)
