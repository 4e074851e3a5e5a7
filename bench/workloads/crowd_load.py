"""A client process of `coterie bench crowd`.

Each client is the library's own core, with its own clock and TCP connections. Only the runtime is
left out: ZeroMQ's sockets and monitors would cost more than the nodes do.
"""

from __future__ import annotations

import asyncio
import gc
import os
import random
import time
from collections.abc import Callable
from functools import partial

import msgspec
import uvloop

from ...bus.bundle import unbundle
from ...bus.routes import named_route
from ...clients.core.core import Call, Core
from ...clients.core.policy import NEVER, QUIET_MAX_S
from ...clients.core.queues.plugin import QueueClientPlugin
from ...clients.core.queues.records import Receiver
from ...clients.runtime.wire_codec import codec_for
from ...nodes.system import raise_descriptor_limit
from ...protocols.lock.messages import Acquire, Granted
from ..harness.loops import Load
from ..harness.worker import Parent
from ..harness.zmtp import Dealer
from .fleet_load import SESSION_TTL_S, Stopwatch

JOINING = 16
"""Clients of one process that connect at the same time."""


class CrowdLoad(Load, frozen=True, kw_only=True):
    """`tasks` is the number of clients. `name` is that of the queue."""

    name: str


class CrowdResult(msgspec.Struct):
    """`least_left_s`: how close any client came to giving up its session."""

    quiet_cores: float
    lost_locks: int
    failed_waits: int
    least_left_s: float


class LightClient:
    """Holds a lock and waits on an empty queue. A connection that closes stays closed."""

    def __init__(self, load: CrowdLoad, number: int) -> None:
        source = random.Random()
        self._loop = asyncio.get_running_loop()
        self._name = f"bench crowd {number}"
        self._offset_s = source.uniform(0, QUIET_MAX_S)  # as if it had a host of its own
        self._dealers: dict[str, Dealer] = {}
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = NEVER
        self._on_completed: Callable[[], None] = lambda: None
        self.core = Core(
            load.endpoints, codec_for([]), source, name=self._name, session_ttl=SESSION_TTL_S
        )
        self._queues = QueueClientPlugin(self.core)
        self.core.add_plugin(self._queues)
        self.acquire = Call("lock", Acquire(f"{load.name}/{number}"), waits=True)
        self.receiver = Receiver(key=load.name, waits=True)
        self.least_left_s = SESSION_TTL_S

    def now(self) -> float:
        return time.monotonic() + self._offset_s

    async def start(self) -> None:
        for endpoint in self.core.nodes.configured:
            on_part = partial(self._on_part, endpoint)
            on_closed = partial(self.core.on_disconnected, endpoint)
            self._dealers[endpoint] = await Dealer.connect(
                endpoint, named_route(self._name), on_part, on_closed
            )
        completed = asyncio.Event()
        self._on_completed = completed.set
        self.core.submit(self.acquire, self.now())
        self._flush()
        await completed.wait()
        self._queues.submit(self.receiver, self.now())
        self._flush()

    def holds_lock(self) -> bool:
        session = self.acquire.session
        is_granted = type(self.acquire.result) is Granted
        return is_granted and session is not None and not session.is_lost(self.now())

    def _on_part(self, endpoint: str, part: bytes) -> None:
        now = self.now()
        if (session := self.core.session) is not None:
            self.least_left_s = min(self.least_left_s, session.lost_at - now)
        for frame in unbundle(part):
            self.core.receive(endpoint, frame, now)
        self._flush()

    def _on_timer(self) -> None:
        self._timer_at = NEVER
        self.core.on_deadline(self.now())
        self._flush()

    def _flush(self) -> None:
        core, now = self.core, self.now()
        outgoing: dict[str, list[bytes]] = {}
        for endpoint, frame in core.flush(now):
            outgoing.setdefault(endpoint, []).append(frame)
        for endpoint, frames in outgoing.items():
            if endpoint in self._dealers:
                self._dealers[endpoint].send(frames)
        if core.take_completed():
            self._on_completed()
        at = core.deadline()
        if at is not None and at != self._timer_at:
            if self._timer is not None:
                self._timer.cancel()
            self._timer_at = at
            # The loop rounds to milliseconds, and an early timer would only be set again.
            self._timer = self._loop.call_later(max(0.0, at - now) + 0.001, self._on_timer)


def run(load: CrowdLoad, parent: Parent) -> CrowdResult:
    raise_descriptor_limit()
    os.nice(5)  # Real clients have their own machines, and cannot starve the nodes.
    gc.disable()  # One collection would pause all clients of this process.
    return uvloop.run(_run(load, parent))


async def _run(load: CrowdLoad, parent: Parent) -> CrowdResult:
    clients = [LightClient(load, number) for number in load.numbers]

    async def start_each(part: list[LightClient]) -> None:
        for client in part:
            await client.start()

    await asyncio.gather(*(start_each(clients[first::JOINING]) for first in range(JOINING)))
    await asyncio.to_thread(parent.ready)
    stopwatch = Stopwatch()
    await asyncio.to_thread(parent.wait)
    quiet_cores = stopwatch.cores()
    await asyncio.to_thread(parent.wait)
    return CrowdResult(
        quiet_cores=quiet_cores,
        lost_locks=sum(not client.holds_lock() for client in clients),
        failed_waits=sum(client.receiver.completed for client in clients),
        least_left_s=min(client.least_left_s for client in clients),
    )
