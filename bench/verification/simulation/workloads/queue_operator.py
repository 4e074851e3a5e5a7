"""An operator who reads failures, ends delays, discards dead letters, and mislays a body file.

The file is missing on all nodes, and is always put back after a while.
Sometimes it has been given up by then.
"""

from __future__ import annotations

import random
from functools import partial

from .....clients.core.core import Call
from .....nodes.storage.bodies import file_name
from .....protocols.body_files import FileName
from .....protocols.placement.ring import partition_of
from .....protocols.queue.messages import (
    Configure,
    CountCauses,
    Discard,
    EndDelays,
    GiveUpBodies,
    ListLostBodies,
    LostBodies,
    Peek,
    Peeked,
    Purge,
    QueueSettings,
)
from ..checkers.queues import QueueChecker
from ..client import SimulatedClient
from ..disk import SimulatedDisk
from ..violation import Violation

PAUSE_MAX_S = 4.0
AWAY_MAX_S = 5.0


class QueueOperator:
    def __init__(
        self, client: SimulatedClient, source: random.Random, checker: QueueChecker
    ) -> None:
        self._client = client
        self._random = source
        self._checker = checker

    def schedule(self) -> None:
        self._client.after(self._random.random() * PAUSE_MAX_S, self._act)

    def _act(self) -> None:
        if not self._client.finishing:
            action = self._random.choice((self._discard_dead_letters, self._mislay_file))
            name = self._random.choice(self._checker.names)
            self._read_failures(name)
            self._end_delays(name)
            action(name)
            self.schedule()

    def _read_failures(self, name: str) -> None:
        def check(call: Call) -> None:
            for row in call.result.messages if type(call.result) is Peeked else ():
                last = row.failure
                if last and last.type.startswith("Error") and last.text != str(row.id):
                    raise Violation(f"{name}: message {row.id} has another's failure, {last}")

        queries = (Peek(name, 10, retrying=True), Peek(name, 10, dead=True), CountCauses(name))
        self._client.submit("queue", self._random.choice(queries), check, key=name)

    def _end_delays(self, name: str) -> None:
        def end(call: Call) -> None:
            if type(call.result) is Peeked and not self._client.finishing:
                operation = EndDelays(name, tuple(row.id for row in call.result.messages))
                self._client.submit("queue", operation, lambda call: None, key=name)

        if any(queue.store.delayed for queue in self._checker.current(name)):
            self._client.submit("queue", Peek(name, 2, delayed=3), end, key=name)

    def _discard_dead_letters(self, name: str) -> None:
        # With few deliveries, a message can die unseen, and the checker would miss it.
        if self._client.scenario.queues[name].max_deliveries < QueueSettings().max_deliveries:
            return
        retention_us = self._random.choice((0, 1, 1_000_000))
        dead = [one for queue in self._checker.current(name)[:1] for one in queue.store.dead]
        operations = (
            Discard(name, tuple(dead[::2])),
            Purge(name, dead=True),
            Configure(name, dead_retention_us=retention_us),
        )
        self._checker.discarding.add(name)
        self._client.submit("queue", self._random.choice(operations), lambda call: None, key=name)

    def _mislay_file(self, name: str) -> None:
        queues = self._checker.current(name)
        files = list(queues[0].store.shared.files.ledger.live.values()) if queues else []
        if not files:
            return
        file = self._random.choice(files)
        mislaid = FileName(partition_of(name, self._checker.partitions), file.number, file.size)
        path = file_name(mislaid)
        away_s = self._random.random() * AWAY_MAX_S
        for node in self._checker.nodes.values():
            self._move(node.storage.snapshot_disk, path, f"{path}.away", back_s=away_s)
        if self._random.random() < 0.4 and not self._client.scenario.deployment.users:
            self._client.after(self._random.random() * away_s, self._list, mislaid)

    def _move(self, disk: SimulatedDisk, path: str, to: str, back_s: float | None = None) -> None:
        """Rename a file between two of the node's own disk tasks, and back after `back_s`."""
        scheduler = self._client.scheduler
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

    def _list(self, mislaid: FileName) -> None:
        if not self._client.finishing:
            done = partial(self._give_up, mislaid)
            self._client.submit("queue", ListLostBodies(), done, group=mislaid.group)

    def _give_up(self, mislaid: FileName, call: Call) -> None:
        if type(call.result) is not LostBodies or self._client.finishing:
            return
        for lost in call.result.files:
            if lost.number == mislaid.number:
                self._checker.allow_loss(lost)
                operation = GiveUpBodies(lost.number, lost.blocks)
                self._client.submit("queue", operation, lambda call: None, group=mislaid.group)
