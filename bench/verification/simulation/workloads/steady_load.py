"""Once a fault has ended, the load that a narrow link carried before must be carried again.

Readers use half of their link, and then meet a stall, a cut or their own burst. They run on the
converged cluster, so that this is the only fault. Their lock must outlast it.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools

from .....clients.errors import Busy, Unavailable
from ..host import SimulatedHost
from ..violation import Violation
from .pool import ClientPool

NAME = "client0"
KEYS, VALUE = 12, bytes(16_000)
READS_PER_S = 8
FAULT_S, BURST_S, RECOVERY_S, PROMPT_S = 2.0, 12.0, 10.0, 1.0
FAULTS = ("stall", "cut", "burst")
SESSION_TTL_S = 3 * FAULT_S
"""Shorter than a window of reads takes to cross the link."""


class SteadyLoad:
    def __init__(self, pool: ClientPool, fault: str = "", near: int | None = None) -> None:
        source = pool.cluster.scenario.stream("steady load")
        self._fault = fault or source.choice(FAULTS)
        self._near = source.choice((0, 1)) if near is None else near
        self._nodes = list(pool.cluster.nodes)
        self._host = pool.hosts[NAME] = SimulatedHost(pool.cluster, NAME, source, SESSION_TTL_S)
        self._keys = itertools.cycle(map(str, range(KEYS)))
        self._prompt_reads = 0

    def check(self) -> None:
        host = self._host
        host.spawn(asyncio.wait_for(self._run(), 120))
        while host.tasks:
            host.scheduler.run_until(host.scheduler.now + 0.1)

    async def _run(self) -> None:
        client, network = self._host.client, self._host.network
        self._cache = client.cache("pages", near=self._near, durable=False)
        for key in itertools.islice(self._keys, KEYS):
            await self._cache.set(key, VALUE)
        lock = client.lock("pages")
        await lock.acquire()
        network.bandwidth.bytes_per_s = {NAME: 2 * READS_PER_S * len(VALUE)}
        await self._until_carried("before any fault")
        if self._fault == "burst":
            await asyncio.gather(*(self._read() for _ in range(int(BURST_S * 2 * READS_PER_S))))
        else:
            interrupt = network.clog if self._fault == "stall" else network.cut
            for node in self._nodes:
                interrupt(node, NAME, self._host.scheduler.now + FAULT_S)
            await self._offer(FAULT_S)
        await self._until_carried(f"after a {self._fault}")
        if lock.lost:
            raise Violation(f"a {self._fault} on its link cost a client its session")

    async def _until_carried(self, when: str) -> None:
        self._prompt_reads, end = 0, self._host.now() + RECOVERY_S
        while self._prompt_reads < KEYS:
            if self._host.now() > end:
                raise Violation(f"half a link's load is not carried within {RECOVERY_S} s {when}")
            await self._offer(0.5)

    async def _offer(self, seconds: float) -> None:
        for _ in range(int(seconds * READS_PER_S)):
            self._host.spawn(self._read())
            await asyncio.sleep(1 / READS_PER_S)

    async def _read(self) -> None:
        prompt_until, is_prompt = self._host.now() + PROMPT_S, False
        with contextlib.suppress(Busy, Unavailable):
            await self._cache.get(next(self._keys))
            is_prompt = self._host.now() < prompt_until
        self._prompt_reads = self._prompt_reads + 1 if is_prompt else 0
