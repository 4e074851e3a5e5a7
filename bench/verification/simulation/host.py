"""A simulated machine that runs async programs on a public `AsyncClient`.

It has its own clock. It can freeze or crash between any two iterations of its event loop.
"""

from __future__ import annotations

import asyncio
import contextvars
import math
import random
from collections import deque
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any, TypeVar

from ....bus.frame import Kind
from ....clients.aio import AsyncClient
from ....clients.core.core import Core
from ....clients.core.sending.window import WindowSizes
from ....clients.errors import CoterieError
from ....clients.runtime.host import REAL_HOST, Host
from ....clients.settings import Settings
from .bandwidth import Express
from .clock import WALL_START_S, Clock
from .cluster import Cluster
from .loop import SimulatedLoop
from .violation import Violation

T = TypeVar("T")

INBOX_FRAMES = 1_000
HICCUP_MAX_S = 0.3


class SimulatedHost:
    """It is also its client's `Transport` and wall clock. Call `discard` when the run is over."""

    def __init__(
        self,
        cluster: Cluster,
        name: str,
        source: random.Random,
        session_ttl_s: float = 10.0,
        timeout_s: float = 5.0,
        windows: WindowSizes = REAL_HOST.window_sizes,
    ) -> None:
        self.name = name
        self.scenario = cluster.scenario
        self.scheduler = cluster.scheduler
        self.network = cluster.network
        self.loop = SimulatedLoop(self.scheduler, Clock(source), self._on_iteration)
        self.loop.set_exception_handler(self._on_error)
        self.now = self.loop.time
        self.lag_s = 0.0
        """How long a frame waits for the loop. Frames that arrive meanwhile share its turn."""
        self.hiccups = 0.0
        """The share of the loop's iterations after which it freezes for a moment."""
        self.after_receive: list[Callable[[Core], None]] = []
        self.after_send: list[Callable[[Core], None]] = []
        self.on_error: Callable[[CoterieError], None] = self.fail
        """Gets what the client reports in the background, such as a failed ack."""
        self.expected: tuple[type[BaseException], ...] = ()
        """Any other error that reaches the loop's exception handler fails the run."""
        self.tasks: dict[asyncio.Task[Any], None] = {}
        """The programs that still run."""
        self.relay_of: dict[str, str] = {}
        self._random = source.random
        self._next_freeze_s = 0.0
        self._inbox: deque[tuple[str, bytes]] = deque(maxlen=INBOX_FRAMES)
        self._on_readable: Callable[[], None] | None = None
        own_source = random.Random(source.getrandbits(62))
        warn = partial(cluster.trace.note, "warning", name)
        self.client = AsyncClient._on_host(
            Host(self.now, self, own_source, self._connect, False, windows, warn),
            Settings(tuple(cluster.nodes), name, session_ttl_s, timeout_s),
        )
        self.driver = self.client._driver
        self.driver.use_plugins(self.scenario.added_plugins())

    def spawn(self, program: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Start a program. If it raises, the run fails."""
        task = self.loop.create_task(program, context=contextvars.Context())
        self.tasks[task] = None
        task.add_done_callback(self._on_done)
        if not self.loop.is_running():
            self.loop.wake()
        return task

    @property
    def crashed(self) -> bool:
        return self.loop.frozen_until_s == math.inf

    def crash(self) -> None:
        self.loop.freeze(math.inf)

    def freeze_soon(self, seconds: float) -> None:
        """Freeze within a few iterations, and so often in the middle of a call."""
        self._next_freeze_s = seconds

    def heal(self) -> None:
        self.hiccups = self._next_freeze_s = 0.0
        self.loop.freeze(0.0)

    def discard(self) -> None:
        self.driver.abandon_loop()
        self.driver.teardown()
        self.loop.discard()

    def on_frame(self, sender: str, frame: bytes) -> None:
        if self._on_readable is not None:
            if not self._inbox:
                self.loop.call_soon(self._on_readable)
                self.loop.wake(self.scheduler.now + self.lag_s)
            self._inbox.append((sender, frame))

    def tell_core(self, event: Callable[[Core, str, float], None], endpoint: str) -> None:
        """Report an event of a connection, such as `Core.on_connected`."""

        def tell() -> None:
            if self.driver.core is not None:
                event(self.driver.core, endpoint, self.now())
                self.driver.flush_soon()

        self.call_soon(tell)

    def call_soon(self, callback: Callable[[], object]) -> None:
        if not self.crashed:
            self.loop.call_soon(callback)
            self.loop.wake()

    def fail(self, error: BaseException) -> None:
        if not self.crashed:
            self.scheduler.fail(error)

    def _on_iteration(self) -> None:
        if self._next_freeze_s and self._random() < 0.3:
            self.loop.freeze(self.scheduler.now + self._next_freeze_s)
            self._next_freeze_s = 0.0
        elif self.hiccups and self._random() < self.hiccups:
            self.loop.freeze(self.scheduler.now + self._random() * HICCUP_MAX_S)

    def _on_done(self, task: asyncio.Task[Any]) -> None:
        del self.tasks[task]
        if not task.cancelled() and (error := task.exception()) is not None:
            self.fail(error)

    def _on_error(self, loop: object, context: dict[str, Any]) -> None:
        error = context.get("exception") or Violation(f"{self.name}: {context['message']}")
        # With a handle, the error has escaped from a callback, and is no report of the client's.
        if isinstance(error, CoterieError) and "handle" not in context:
            self.loop.call_soon(self.on_error, error)
        elif not isinstance(error, self.expected):
            self.fail(error)

    # For the client

    def time_ns(self) -> int:
        return round((WALL_START_S + self.scheduler.now) * 1e9)

    def _connect(
        self, owner: object, loop: object, on_readable: Callable[[], None], on_refused: object
    ) -> SimulatedHost:
        self._on_readable = on_readable
        return self

    def receive(self, core: Core) -> None:
        while self._inbox:
            sender, frame = self._inbox.popleft()
            if frame[3] == Kind.PUBLISH:
                core.receive_published(b"", frame, self.now())
            elif type(frame) is Express:
                core.receive_express(sender, frame, self.now())
            else:
                core.receive(sender, frame, self.now())
        for observe in self.after_receive:
            observe(core)

    def send(self, core: Core) -> None:
        core.links.bytes_moved = self._bytes_moved
        core.links.bytes_uploaded = self._bytes_uploaded
        for endpoint, frame in core.flush(self.now()):
            self.network.send(self.scheduler.now, self.name, endpoint, frame)
        for endpoint, frame in core.express:
            self.network.send(self.scheduler.now, self.name, endpoint, Express(frame))
        self.network.subscriptions[self.name] = tuple(core.subscriptions.topics)
        for observe in self.after_send:
            observe(core)

    def _bytes_moved(self, endpoint: str) -> int:
        return self.network.bandwidth.progress(self.name, endpoint, self.scheduler.now)

    def _bytes_uploaded(self, endpoint: str) -> int:
        return self.network.bandwidth.sent(self.name, endpoint, self.scheduler.now)

    def poll(self) -> None:
        """No frame arrives during a turn."""

    def secure(self, raw: object, endpoint: str) -> None:
        """Only threads open further sockets."""

    def close(self) -> None:
        self._on_readable = None
        self._inbox.clear()
