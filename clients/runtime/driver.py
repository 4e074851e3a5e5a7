"""The pure core on real sockets: one loop, one timer, one flush a turn.

The law: the core decides, the driver carries. Frames received in a turn are completed together,
and what their callers then submit leaves together. After a fork the child's copy touches nothing
of the parent's; when the interpreter exits, sessions still open are ended.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import random
import threading
import time
from collections.abc import Callable
from typing import Any
from weakref import WeakValueDictionary

import zmq

from ...bus.bundle import unbundle
from ...bus.client_sockets import ClientSockets
from ...bus.frame import PEER_FRAME_BYTES
from ...bus.options import new_socket
from ...protocols.plugin import Plugin
from ..cache.core import CacheClientPlugin, WriteRequest
from ..core.core import CONTROL_PLUGINS, Call, ClientPlugin, Core
from ..core.reads import ReadRequest
from ..core.records import Session
from ..core.waits import ACQUIRING
from ..errors import CLOSED, FORKED, CoterieError, Unavailable
from ..locks.grant import tell
from ..locks.held_locks import Nests
from ..queues.core.plugin import QueueClientPlugin
from ..queues.core.records import QueueRequest
from ..settings import Settings
from . import lifecycle
from .clock import now
from .wire_codec import codec_for

MESSAGES_PER_TURN = 256
GATHERED_MIN, GATHERED_MAX = 64, 512
"""When a turn has gathered half of all calls under way they leave before it ends: the cluster works
on them while the rest is still being submitted. Else all would be answered in one turn, and from
then on this process and the cluster would work by turns (measured at 256 tasks: a fifth more)."""

LINGER_US = 700_000
"""How long a node may hold back the answer to who watches: less than the core waits with asking
again."""

CLOSE_S = 2.0
"""How long `close` waits for the end of the session to be confirmed."""

EXIT_S = 0.7
"""The same when the interpreter exits."""


class Driver:
    """A core, its sockets and its timer on the loop that first used it."""

    def __init__(self, settings: Settings) -> None:
        self.settings = settings
        self.core: Core | None = None
        self.call_back: Callable[[list[Callable[[], object]]], None] = self._call_soon
        self.at_exit: Callable[[], None] = self.farewell
        self.nests = Nests()
        self.rlocks: WeakValueDictionary[str, Any] = WeakValueDictionary()
        """The re-entrant lock of each name."""
        self.rlocks_held: dict[str, object] = {}
        self.permits: dict[str, list[Any]] = {}
        """Of each semaphore, the permits in hand, oldest first."""
        self.read_at: tuple[str, ...] = ()
        """The endpoints one of which caches are read at; empty: any of those given."""
        self._caches: CacheClientPlugin | None = None
        self._queues: QueueClientPlugin | None = None
        self._plugins: list[Plugin] = []
        self._pid = os.getpid()
        self._loop: asyncio.AbstractEventLoop | None = None
        self._context: zmq.Context[Any] | None = None
        self._sockets: ClientSockets | None = None
        self._connected: set[str] = set()
        self._closed = False
        self._flush_scheduled = False
        self._gathered = 0
        self._enough = GATHERED_MIN
        self._under_way = 0
        """Calls that somebody waits for, about: some that are given up stay counted."""
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = float("inf")
        self._turned = asyncio.Event()
        """Set at the end of each turn: for the few who wait for the core to be in a state."""

    # --- what clients and locks call, on the loop -------------------------------------------------

    def future(self) -> asyncio.Future[Any]:
        """A future of the loop; connects at first use. Raises `CoterieError`."""
        loop = self._loop
        # Who awaits it on another running loop is told so by asyncio itself; asking which loop
        # runs here costs a system call.
        if loop is None or not loop.is_running():
            loop = asyncio.get_running_loop()
            if loop is not self._loop:
                self._start(loop)
        return loop.create_future()

    def task(self) -> asyncio.Task[Any] | None:
        """The task that runs now."""
        return asyncio.current_task(self._loop)

    @property
    def leader(self) -> str | None:
        """The endpoint of who leads, if that is known. On any thread."""
        return self.core.nodes.leader if self.core is not None else None

    def attach(self) -> None:
        """Belong to the running loop from now on. Raises `CoterieError`."""
        loop = asyncio.get_running_loop()
        if loop is not self._loop:
            self._start(loop)

    def submit(self, call: Call) -> None:
        """Take on a call; its `future` is completed later. Raises `CoterieError`."""
        core = self.core
        if core is None or self._loop is None:
            raise self._unusable()
        taker = core if type(call) is Call else self._taker(call)
        taker.submit(call, now())
        self._gathered += 1
        self._under_way += call.future is not None and call.done is None
        if self._gathered >= self._enough:
            self._leave()
        elif not self._flush_scheduled:
            self._flush_scheduled = True
            self._loop.call_soon(self._flush)

    def submit_soon(self, call: Call) -> None:
        """The same from any thread; nobody waits for it."""
        loop = self._loop
        if loop is not None:
            with contextlib.suppress(RuntimeError):  # closed since
                loop.call_soon_threadsafe(self.submit_quietly, call)

    def submit_quietly(self, call: Call) -> None:
        """Take on a call that nobody waits for, unless the client is closed."""
        with contextlib.suppress(CoterieError):
            self.submit(call)

    def cancel(self, call: Call) -> None:
        """Nobody waits for this call any more."""
        if self.core is not None and self._loop is not None and not self._loop.is_closed():
            self._under_way -= type(call) is ReadRequest and not call.completed  # it never will be
            self._taker(call).cancel(call, now())
            self._schedule_flush()

    def _taker(self, call: Call) -> Core | CacheClientPlugin | QueueClientPlugin:
        """Whose kind of call this is."""
        if isinstance(call, QueueRequest):
            return self.queues()
        if isinstance(call, ReadRequest | WriteRequest):
            return self.caches()
        assert self.core is not None
        return self.core

    def caches(self) -> CacheClientPlugin:
        """The pure client side of caches; takes part from its first use on."""
        if self._caches is None:
            core, made = self.core, self.settings
            assert core is not None
            source = random.Random(core.client)
            read_at = self.read_at or made.endpoints
            self._caches = CacheClientPlugin(core, now, read_at, source, made.timeout)
            core.add_plugin(self._caches)
        return self._caches

    def queues(self) -> QueueClientPlugin:
        """The pure client side of queues; takes part from its first use on."""
        if self._queues is None:
            assert self.core is not None
            self._queues = QueueClientPlugin(self.core)
            self.core.add_plugin(self._queues)
        return self._queues

    async def request(self, call: Call) -> Any:
        """Submit a call and wait for its result. Cancelled, it leaves nothing held; what takes
        nothing goes on by itself."""
        call.future = self.future()
        self.submit(call)
        try:
            return await call.future
        except BaseException:
            if type(call.operation) in ACQUIRING:
                self.cancel(call)
            raise

    def limit(self, call: Call, deadline: float | None) -> None:
        """Let a call under way end at `deadline`."""
        if self.core is not None and deadline is not None:
            self.core.set_deadline(call, deadline)
            self._schedule_flush()

    def take_back(self, call: Call) -> None:
        """Undo what a completed call stands for, without waiting."""
        if self.core is not None and self._loop is not None and not self._loop.is_closed():
            self.core.undo(call, now())
            self._schedule_flush()

    def use(self, plugins: list[Plugin]) -> None:
        """Understand further plugins from now on."""
        self._plugins = plugins
        if self.core is not None:
            self.core.set_codec(codec_for(plugins), [plugin.name for plugin in plugins])

    def attend(self, attendant: ClientPlugin) -> None:
        """Let the pure client side of a partitioned plugin take part. Raises `CoterieError`."""
        self.attach()
        assert self.core is not None
        self.core.add_plugin(attendant)

    def flush_soon(self) -> None:
        """An attendant has gathered something, or a beat is wanted: let this turn end with it."""
        self._schedule_flush()

    def locate(self) -> None:
        """Ask all nodes who leads; `core.nodes.located` fills."""
        if self.core is not None:
            self.core.locate(now())
            self._schedule_flush()

    async def until(self, condition: Callable[[], bool], seconds: float) -> bool:
        """Wait for the core to come into a state; False if it does not in time."""
        try:
            async with asyncio.timeout(seconds):
                while not condition():
                    self._turned.clear()
                    await self._turned.wait()
        except TimeoutError:
            return condition()
        return True

    async def close(self, grace_s: float = CLOSE_S) -> None:
        """End the session and close the sockets. Idempotent; in a forked child it does nothing."""
        self._closed = True
        if self.core is None or self._loop is None:
            return
        if self._loop.is_closed():
            if self._context is not None:
                self.farewell()
                self._teardown()
            return
        self.core.close(now(), grace_s)
        self._schedule_flush()
        await self.until(lambda: self._context is None, grace_s + 1.0)

    def forget(self) -> None:
        """This process is a fork of the one that made the client: let everything be."""
        self._loop = None
        self._closed = True
        if self._caches is not None:
            self._caches.forget()
        if self.core is not None and self.core.session is not None:
            self.core.session.lost = True

    def farewell(self) -> None:
        """The interpreter exits and the loop with it: end the session without a loop."""
        core, context = self.core, self._context
        if core is None or context is None or os.getpid() != self._pid:
            return
        core.close(now(), EXIT_S)
        sockets: dict[str, zmq.Socket[Any]] = {}
        try:
            end = time.monotonic() + EXIT_S
            while not core.closed and time.monotonic() < end:
                self._exchange(context, core, sockets)
        finally:
            for raw in sockets.values():
                raw.close(0)

    # --- turns ------------------------------------------------------------------------------------

    def _unusable(self) -> CoterieError:
        if os.getpid() != self._pid:
            return CoterieError(FORKED)
        return CoterieError(CLOSED)

    def _start(self, loop: asyncio.AbstractEventLoop) -> None:
        if self._closed or os.getpid() != self._pid:
            raise self._unusable()
        if self._loop is not None:
            raise CoterieError(
                "a client belongs to the event loop that first used it; make one each"
            )
        made = self.settings
        try:
            context = zmq.Context()
        except zmq.ZMQError as error:
            raise Unavailable(f"this process has no file descriptor left: {error}") from error
        self.core = Core(
            made.endpoints,
            codec_for(self._plugins),
            random.Random(random.SystemRandom().getrandbits(128)),
            plugins=("session", *CONTROL_PLUGINS, *(plugin.name for plugin in self._plugins)),
            name=made.name,
            session_ttl=made.session_ttl,
            timeout=made.timeout,
        )
        self._loop = loop
        self._context = context
        self._sockets = ClientSockets(context, loop, self._on_readable)
        lifecycle.begins(self)

    def _on_readable(self) -> None:
        sockets, core = self._sockets, self.core
        if sockets is None or core is None:
            return
        at = now()
        for endpoint, frame in sockets.receive(MESSAGES_PER_TURN):
            core.receive(endpoint, frame, at)
        if core.subscriptions.topics:
            for topic, frame in sockets.receive_published(MESSAGES_PER_TURN):
                core.receive_published(topic, frame, at)
        self._complete(core)
        # after the callers that were just woken, so that what they submit leaves in one frame
        self._schedule_flush()

    def _schedule_flush(self) -> None:
        if not self._flush_scheduled and self._loop is not None:
            self._flush_scheduled = True
            self._loop.call_soon(self._flush)

    def _flush(self) -> None:
        self._flush_scheduled = False
        self._enough = min(max(GATHERED_MIN, self._under_way // 2), GATHERED_MAX)
        self._leave()

    def _leave(self) -> None:
        self._gathered = 0
        core, sockets = self.core, self._sockets
        if core is None or sockets is None:
            return
        sockets.attended = True
        try:
            leaving: dict[str, list[bytes]] = {}
            for endpoint, frame in core.flush(now()):
                leaving.setdefault(endpoint, []).append(frame)
            for endpoint, frames in leaving.items():
                if endpoint not in self._connected:
                    self._connect(sockets, endpoint)
                sockets.send(endpoint, *frames)
            sockets.listen(core.nodes.publishers, core.subscriptions.topics)
        finally:
            sockets.attended = False
        self._complete(core)
        if core.closed:
            self._teardown()
            return
        deadline = core.deadline()
        if deadline is not None and deadline < self._timer_at:
            self._arm(deadline)
        sockets.look()

    def _connect(self, sockets: ClientSockets, endpoint: str) -> None:
        try:
            sockets.connect(endpoint)
        except ValueError:
            pass  # like an endpoint at which nobody answers
        except zmq.ZMQError:
            return  # no descriptor is left: it is tried again with the next frame
        self._connected.add(endpoint)

    def _complete(self, core: Core) -> None:
        for call in core.take_completed():
            future = call.future
            if future is not None:
                self._under_way -= 1
                if not future.done():
                    future.set_result(call.result)
            if call.queued is not None and not call.queued.done():
                call.queued.set_result(None)
        for call in core.take_queued():
            if not call.queued.done():
                call.queued.set_result(None)
        for session in core.take_losses():
            self.tell_lost(session)
        if not self._turned.is_set():
            self._turned.set()

    def tell_lost(self, session: Session) -> None:
        """Call back those who watch what this session has lost."""
        callbacks: list[Callable[[], object]] = []
        for grant, _ in list(session.watched.values()):  # other threads may add to it now
            if grant.lost:
                callbacks += session.unwatch(grant)
        if callbacks:
            self.call_back(callbacks)

    def _call_soon(self, callbacks: list[Callable[[], object]]) -> None:
        if self._loop is not None:
            for callback in callbacks:
                self._loop.call_soon(tell, callback)

    def _arm(self, deadline: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        assert self._loop is not None
        self._timer_at = deadline
        self._timer = self._loop.call_later(max(0.0, deadline - now()), self._on_timer)

    def _on_timer(self) -> None:
        self._timer = None
        self._timer_at = float("inf")
        if self.core is not None:
            self.core.on_deadline(now())
            self._complete(self.core)
            self._flush()

    def _teardown(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        sockets, self._sockets = self._sockets, None
        context, self._context = self._context, None
        if sockets is not None:
            sockets.close()
        if context is not None:  # waits for what is still being sent: not on the loop
            with contextlib.suppress(RuntimeError):  # the interpreter exits, and takes no more
                threading.Thread(target=context.term, name="coterie-term", daemon=True).start()
        lifecycle.has_ended(self)
        self._turned.set()

    def _exchange(
        self, context: zmq.Context[Any], core: Core, sockets: dict[str, zmq.Socket[Any]]
    ) -> None:
        """One round without a loop: send what there is, wait briefly for what comes."""
        core.on_deadline(now())
        for endpoint, frame in core.flush(now()):
            if endpoint not in sockets:
                raw = new_socket(context, zmq.DEALER, endpoint, max_bytes=PEER_FRAME_BYTES)
                raw.connect(endpoint)
                raw.poll(200, zmq.POLLOUT)
                sockets[endpoint] = raw
            with contextlib.suppress(zmq.Again):
                sockets[endpoint].send(frame, zmq.NOBLOCK)
        endpoints = {raw: endpoint for endpoint, raw in sockets.items()}
        for raw in zmq.select(list(endpoints), [], [], 0.05)[0]:
            for frame in unbundle(raw.recv()):
                core.receive(endpoints[raw], frame, now())
