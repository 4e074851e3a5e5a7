"""All processes put small and large batches into one short queue that blocks, and drain it slowly.

A producer that stays in a leader's line must not be overtaken again and again. Once the faults have
stopped, every producer must get its turn.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, suppress
from typing import Any

from .....clients.errors import Full
from .....protocols.common.scopes import scoped
from .....protocols.queue.delivery.producers import Line, Wait
from ..mix import LONG_LEASE_US
from ..violation import Violation
from .process import Process

QUEUE = "narrow"
BATCHES = ([b"s"], [b"s"], [b"s"], [b"L" * 250], [b"m" * 60] * 3)

OVERTAKEN_MAX = 2
"""A put may pass a wait that was called, and then lost its room or asked for more."""


class BlockedProducer:
    def __init__(self, process: Process) -> None:
        self._process = process
        self._queue = process.client.queue(
            QUEUE, visibility=LONG_LEASE_US / 1e6, max_length=3, max_bytes=300, on_full="block"
        )
        self._is_done = False
        self._overtaken: list[Wait] = []

    def start(self) -> None:
        self._process.spawn(self._produce())
        self._process.spawn(self._consume())

    @property
    def _nodes_may_refuse(self) -> bool:
        scenario = self._process.scenario
        is_short = scenario.squeezes or scenario.small_disks is not None
        return bool(is_short or self._process.checkers.queues.has_mislaid_file)

    async def _produce(self) -> None:
        process = self._process
        while not process.finishing:
            await process.attempt(self._put(process.random.choice((0.0, 0.3, 3.0, 3.0))), 0.05)
            await process.rest(0.05)
        if process.checkers.healed_s is not None and not self._nodes_may_refuse:
            await process.attempt(self._put(None))
        self._is_done = True

    async def _put(self, timeout: float | None) -> None:
        me = scoped(0, self._process.core.client)
        ahead = [
            (line, client, line.waits[client])
            for line in self._lines()
            if me not in [scoped(0, client) for client in line.waits]
            for _, client in line.order
        ]
        with suppress(Full), ExitStack() as stack:
            stack.callback(ahead.clear)  # An error's traceback must not keep the nodes' objects.
            await self._queue.put_many(self._process.random.choice(BATCHES), timeout=timeout)
            for line, client, wait in ahead:
                self._process.reach("producer_in_line")
                if line.waits.get(client) is wait and not wait.is_called and line in self._lines():
                    self._on_overtaken(wait)

    def _on_overtaken(self, wait: Wait) -> None:
        self._overtaken.append(wait)
        count = sum(one is wait for one in self._overtaken)
        if count > OVERTAKEN_MAX and not self._nodes_may_refuse:
            raise Violation(f"{QUEUE}: {self._process.name} has overtaken {wait} {count} times")

    def _lines(self) -> Iterator[Line]:
        """Not that of a deposed leader, which nobody follows. Nor during a shortage of memory,
        when the leader passes over the puts that do not fit."""
        checker = self._process.checkers.queues
        for engine in checker._up_to_date(QUEUE):
            plugin: Any = engine._plugins["queue"]
            for group, dispatcher in plugin._dispatchers.items():
                if QUEUE in dispatcher.producers.lines and not plugin.port.memory_shortage(group):
                    yield dispatcher.producers.lines[QUEUE]

    async def _consume(self) -> None:
        while not self._is_done:
            await self._process.attempt(self._take())
            await self._process.rest(0.2)

    async def _take(self) -> None:
        await (await self._queue.get(timeout=0.5)).ack()
