"""Runs the sans-I/O core on sockets and an asyncio loop, with one timer and one flush per turn.

Calls answered in one turn complete together, and what their callers submit next is sent together.
Methods must be called on the loop's thread unless they say otherwise.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import operator
import os
import random
import socket
import threading
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from typing import Any, TypeVar

import zmq

from ...bus import resolver, timers
from ...bus.bundle import unbundle
from ...bus.client_sockets import ClientSockets
from ...bus.frame import PEER_FRAME_BYTES
from ...bus.options import connect, new_socket
from ...bus.timers import Timer, call_later, monotonic
from ...protocols.plugin import Plugin, Query
from ...protocols.session.messages import Locate
from ..core.cache import CacheClientPlugin, WriteRequest
from ..core.core import CONTROL_PLUGINS, Call, Core
from ..core.direct import Attempt
from ..core.near_writes import FlushRequest
from ..core.operations import ACQUIRING
from ..core.queues.plugin import QueueClientPlugin
from ..core.queues.records import JoinRequest, QueueRequest, Receiver
from ..core.reads import ReadRequest
from ..core.records import Session
from ..core.topics.plugin import TopicClientPlugin
from ..core.topics.records import TopicRequest
from ..errors import CLOSED, CoterieError, Indeterminate, PermissionDenied, Unavailable
from ..settings import Settings
from . import forks, lifecycle
from .clock import now
from .context import shared
from .state import ClientState
from .threads import OsThread, os_thread_id, run_callback
from .wire_codec import codec_for

T = TypeVar("T")
S = TypeVar("S", bound=ClientState)
MESSAGES_PER_TURN = 256
BATCH_MIN, BATCH_MAX = 64, 512
"""A turn flushes early once it has batched half of the calls in flight, within these bounds.
Without that, client and cluster would alternate instead of working in parallel (the early flush
adds 20 % throughput at 256 tasks)."""

EARLY_S = 1.0
"""A timer stays set if it is at most this early. Most deadlines move again before it fires."""

CLOSE_S = 2.0
"""How long `close` waits for the cluster to confirm that the session ended."""

EXIT_S = 0.7
"""The same limit at interpreter exit."""

DROPPED_S = 1.0
"""How often a dropped client checks whether it still holds anything."""


class Driver:
    """Owns a core, its sockets and its timer. It is also the `Channel` of the async API."""

    def __init__(self, settings: Settings) -> None:
        self.settings = settings
        self.run_callbacks: Callable[[list[Callable[[], object]]], None] = self._call_soon
        self.at_exit: Callable[[], None] = self.close_without_loop
        self.close_dropped: Callable[[], None] = self._close_in_background
        self.user = 0
        """The id of the user that a gateway acts as."""
        self.read_at: tuple[str, ...] = ()
        """Endpoints for cache reads. Empty means any configured endpoint."""
        self.closed = False
        self.is_sync = False
        self.eager = False
        """Flush without another loop iteration. For callers that are threads and not tasks."""
        self._states: dict[object, Any] = {}
        self._plugins: list[Plugin] = []
        self._reset()
        forks.register(self)

    def _reset(self) -> None:
        """Set the state that belongs to one process."""
        name = self.settings.name
        self.name = f"{socket.gethostname()}-{os.getpid()}" if name is None else name
        self.mutex = threading.RLock()
        """Guards short updates by application threads."""
        self.before_close: dict[Callable[[], None], None] = {}
        """What a sync client runs before it closes."""
        self.core: Core | None = None
        self.cache_plugin: CacheClientPlugin | None = None
        self.queue_plugin: QueueClientPlugin | None = None
        self.topic_plugin: TopicClientPlugin | None = None
        self._dropped = False
        self._refusal: PermissionDenied | None = None
        self._thread_id = 0
        self._loop: asyncio.AbstractEventLoop | None = None
        self.context: zmq.Context[Any] | None = None
        self._sockets: ClientSockets | None = None
        self._connected: set[str] = set()
        self._flush_scheduled = False
        self._batched = 0
        self._batch_limit = BATCH_MIN
        self._in_flight = 0
        """Approximate number of awaited calls; some cancelled ones stay counted."""
        self._timer: Timer | None = None
        self._timer_at = float("inf")
        self._turn_ended = asyncio.Event()
        """Set at the end of each turn, for `until`."""

    def future(self) -> asyncio.Future[Any]:
        """Create a future, connecting on first use. Raises `CoterieError`."""
        loop = self._loop if forks.checked[0] else None
        # Cheaper than get_running_loop(), which makes a system call.
        if loop is None or not loop.is_running() or os_thread_id() != self._thread_id:
            loop = self.attach()
        return loop.create_future()

    def caller(self) -> object:
        forks.check()
        if self._loop is not None and (task := asyncio.current_task(self._loop)) is not None:
            return task
        loop = asyncio._get_running_loop()  # not yet attached to it
        return loop and asyncio.current_task(loop)

    def state(self, kind: Callable[[Driver], S]) -> S:
        """Return this client's state of a kind, creating it on first use. Thread-safe."""
        found: S = self._states.get(kind) or self._states.setdefault(kind, kind(self))
        return found

    def _all_states(self) -> list[ClientState]:
        return list(self._states.values())  # other threads may add one

    def can_wait(self) -> bool:
        return True

    # Tasks are already on the loop and are cancelled only at an await, so these two just call.
    commit: Any = operator.call

    def run(
        self,
        start: Callable[[], Coroutine[Any, Any, T]],
        undo: Callable[[T], object] | None = None,
        releases: bool = False,
    ) -> Awaitable[T]:
        forks.check()
        return start()

    @property
    def driver(self) -> Driver:
        return self

    @property
    def leader(self) -> str | None:
        """The leader's endpoint, if known. Thread-safe."""
        return self.core.nodes.leader if self.core is not None else None

    @property
    def disk_full(self) -> str | None:
        """The error text if full disks block writes. Thread-safe."""
        return self.core.nodes.disk_full(now()) if self.core is not None else None

    @property
    def outage(self) -> str | None:
        """The error text if the cluster is why a wait has just timed out. Thread-safe."""
        return self.core.outage(now()) if self.core is not None else None

    def attach(self) -> asyncio.AbstractEventLoop:
        """Bind to the running loop. Raises `CoterieError`."""
        forks.check()
        loop = asyncio.get_running_loop()
        if loop is not self._loop:
            with self.mutex:
                self._start(loop)
        self._thread_id = os_thread_id()
        return loop

    def submit(self, call: Call) -> None:
        """Start a call; its `future` completes later. Raises `CoterieError`."""
        core = self.core
        if core is None or self._loop is None:
            raise CoterieError(CLOSED)
        if call.plugin == "coordination":
            for state in self._all_states():
                state.on_coordination(call.operation)
        handler = core if type(call) is Call else self._handler_for(call)
        handler.submit(call, now())
        self._batched += 1
        if call.future is not None and call.done is None:
            self._in_flight += 1
        if self._batched >= self._batch_limit:
            self._send()
        elif not self._flush_scheduled:
            self._flush_scheduled = True
            self._loop.call_soon(self._flush)

    submit_later = submit

    def adopt(self, attempt: Attempt) -> None:
        """As `submit`, for a call that its thread has already sent."""
        core = self.core
        assert core is not None
        submit = core.submit if type(attempt.call) is Call else self.queues().submit_alone
        core.adopt(attempt, submit, now())
        self._in_flight += 1
        self.flush_soon()

    def submit_all(self, calls: Sequence[Call]) -> None:
        for call in calls:
            call.future = self.future()
            self.submit(call)

    def submit_soon(self, call: Call) -> None:
        """Start a call that nobody waits for. Thread-safe."""
        forks.check()
        self._post(self.submit_quietly, call)

    def submit_quietly(self, call: Call) -> None:
        """Start a call that nobody waits for, unless the client is closed."""
        with contextlib.suppress(CoterieError):
            self.submit(call)

    def cancel(self, call: Call) -> None:
        """Withdraw a call and give back anything it acquired."""
        if isinstance(call, QueueRequest) and self.core and call.queue.client != self.core.client:
            return  # submitted to an earlier core
        if self.core is not None and self._loop is not None and not self._loop.is_closed():
            if type(call) is ReadRequest and not call.completed:
                self._in_flight -= 1  # A cancelled read never completes, so stop counting it.
            self._handler_for(call).cancel(call, now())
            self.flush_soon()

    def _handler_for(
        self, call: Call
    ) -> Core | CacheClientPlugin | QueueClientPlugin | TopicClientPlugin:
        if isinstance(call, QueueRequest):
            return self.queues()
        if isinstance(call, (ReadRequest, WriteRequest, FlushRequest)):
            return self.caches()
        if isinstance(call, TopicRequest):
            return self.topics()
        assert self.core is not None
        return self.core

    def caches(self) -> CacheClientPlugin:
        """Return the client-side cache plugin, adding it on first use."""
        if self.cache_plugin is None:
            core, settings = self.core, self.settings
            assert core is not None
            source = random.Random(core.client)
            read_at = self.read_at or settings.endpoints
            self.cache_plugin = CacheClientPlugin(core, now, read_at, source, settings.timeout)
            core.add_plugin(self.cache_plugin)
        return self.cache_plugin

    def queues(self) -> QueueClientPlugin:
        """Return the client-side queue plugin, adding it on first use."""
        if self.queue_plugin is None:
            assert self.core is not None
            self.queue_plugin = QueueClientPlugin(
                self.core, logging.getLogger("coterie.client").warning
            )
            self.core.add_plugin(self.queue_plugin)
        return self.queue_plugin

    def topics(self) -> TopicClientPlugin:
        """Return the client-side topic plugin, adding it on first use."""
        if self.topic_plugin is None:
            assert self.core is not None
            self.topic_plugin = TopicClientPlugin(self.core)
            self.core.add_plugin(self.topic_plugin)
        return self.topic_plugin

    async def request(self, call: Call, cancel: bool = False) -> Any:
        """See `Channel.request`."""
        call.future = self.future()
        self.submit(call)
        try:
            return await call.future
        except BaseException:
            if cancel or type(call.operation) in ACQUIRING:
                self.cancel(call)
            raise

    def set_deadline(self, call: Call, deadline: float | None) -> None:
        """Set the deadline of a call in flight."""
        if self.core is not None and deadline is not None:
            self.core.set_deadline(call, deadline)
            self.flush_soon()

    def undo(self, call: Call) -> None:
        """Undo a completed call without waiting."""
        if self.core is not None and self._loop is not None and not self._loop.is_closed():
            self.core.undo(call, now())
            self.flush_soon()

    def use_plugins(self, plugins: list[Plugin]) -> None:
        """Add third-party plugins to the codec."""
        self._plugins = plugins
        if self.core is not None:
            self.core.set_codec(codec_for(plugins), [plugin.name for plugin in plugins])

    def wake(self) -> None:
        """As `flush_soon`, which also updates the timer. Thread-safe."""
        self._post(self.flush_soon)

    def _post(self, step: Callable[..., None], *args: object) -> None:
        if (loop := self._loop) is not None:
            with contextlib.suppress(RuntimeError):  # the loop has closed
                loop.call_soon_threadsafe(step, *args)

    def grace(self, grace_s: float) -> float:
        """Extend the time for closing if writes are unsent, so that it covers a change of home."""
        unsent = any(state.has_unsent_writes() for state in self._all_states())
        return max(grace_s, self.settings.timeout) if unsent else grace_s

    def _report_closed(self) -> None:
        for state in self._all_states():
            state.on_closed()

    def locate(self) -> None:
        """Ask every node for the leader. Responses arrive in `core.nodes.located`."""
        if self.core is not None:
            self.core.locate(now())
            self.flush_soon()

    async def until(self, condition: Callable[[], bool], seconds: float) -> bool:
        """Wait for a condition on the core's state. Return False on timeout. Raises
        `PermissionDenied`."""
        earlier = self._refusal
        try:
            async with timers.timeout(seconds):
                while not condition():
                    self._turn_ended.clear()
                    await self._turn_ended.wait()
                    if self._refusal is not earlier:
                        raise PermissionDenied(str(self._refusal))
        except TimeoutError:
            return condition()
        return True

    async def close(self, grace_s: float = CLOSE_S) -> None:
        """End the session and close the sockets. Idempotent."""
        forks.check()
        if self.context is not None:
            self.attach()
        self.closed = True
        if self.core is None or self.context is None:
            return
        grace_s = self.grace(grace_s)
        self.core.close(now(), grace_s)
        self.flush_soon()
        await self.until(lambda: self.context is None, grace_s + 1.0)
        self._report_closed()

    def after_fork(self) -> None:
        """Start over in a forked child. What the parent holds counts as lost here."""
        lifecycle.unregister(self)
        core, caches = self.core, self.cache_plugin  # a finalizer may run this method meanwhile
        if core is not None:
            forks.inherited.append(vars(self).copy())
            if core.session is not None:
                core.session.lost = True
        if caches is not None:
            caches.forget()
        self._reset()
        for state in self._all_states():
            state.after_fork()

    def drop(self) -> None:
        """Close as soon as nothing is held, because the program has let go. Thread-safe."""
        self._dropped = True
        if self._loop is not None:
            try:
                self._loop.call_soon_threadsafe(self._close_when_idle)
            except RuntimeError:
                self.close_if_dropped()

    def close_if_dropped(self) -> None:
        """Finish a `drop` whose loop has closed. Thread-safe."""
        if self._dropped and self._loop and self._loop.is_closed() and not self._holds_anything():
            self.close_dropped()

    def _close_when_idle(self) -> None:
        if self._loop is not None and self._holds_anything():
            call_later(self._loop, DROPPED_S, self._close_when_idle)
        else:
            self.close_dropped()

    def _holds_anything(self) -> bool:
        session = self.core.session if self.core is not None else None
        if session is None or session.is_lost(now()):
            return False
        return session.has_grants() or any(one.needs_session(session) for one in self._all_states())

    def _close_in_background(self) -> None:
        """Close on a thread: a client is often dropped just before its loop ends."""
        with self.mutex:
            if self.closed:
                return
            self.closed = True
        self._leave_loop()
        self._loop = None

        def close() -> None:
            try:
                self.close_without_loop()
            finally:
                self._teardown()

        with contextlib.suppress(RuntimeError):  # no new threads during shutdown
            thread = OsThread("coterie-close", close)
            self.at_exit = lambda: thread.join(self.grace(CLOSE_S))

    def close_without_loop(self) -> None:
        """End the session when no event loop is left, as at interpreter exit."""
        core, context = self.core, self.context
        if core is None or context is None:
            return
        grace_s = self.grace(EXIT_S)
        core.close(now(), grace_s)
        sockets: dict[str, zmq.Socket[Any]] = {}
        try:
            end = monotonic() + grace_s
            while not core.closed and monotonic() < end:
                self._exchange(context, core, sockets)
            core.on_deadline(now())
            self._report_closed()
        finally:
            for raw in sockets.values():
                raw.close(0)

    def _start(self, loop: asyncio.AbstractEventLoop) -> None:
        """Connect, or move here from a loop that has stopped. The session carries over."""
        if self.closed and self.context is None:
            raise CoterieError(CLOSED)
        if self._loop is not None and self._loop.is_running():
            raise CoterieError(
                "this client is in use on another running event loop; create one per loop"
            )
        if self.context is None:
            try:
                self.context, self._release_context = shared.acquire(), shared.release
            except zmq.ZMQError as error:
                raise Unavailable(f"this process has no file descriptor left: {error}") from error
            self.core = self._new_core()
            lifecycle.register(self)
        self._loop, self._turn_ended = loop, asyncio.Event()
        self._reopen_sockets()

    def _reopen_sockets(self) -> None:
        assert self.context is not None and self._loop is not None
        self._leave_loop()
        self._sockets = ClientSockets(
            self.context,
            self._loop,
            self._on_readable,
            self.settings.keys,
            self._on_refused,
            self._on_disconnected,
            self._probe,
            self._on_connected,
        )
        self._sockets.name = self.name
        self.secure = self._sockets.secure
        if self.core is not None:
            self.core.watch.on_connections_closed(now())
        self.flush_soon()

    def _leave_loop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer_at, self._flush_scheduled = float("inf"), False
        sockets, self._sockets = self._sockets, None
        if sockets is not None:
            sockets.close()
        self._connected.clear()

    def _new_core(self) -> Core:
        settings = self.settings
        return Core(
            settings.endpoints,
            codec_for(self._plugins),
            random.Random(random.SystemRandom().getrandbits(128)),
            plugins=("session", *CONTROL_PLUGINS, *(plugin.name for plugin in self._plugins)),
            name=self.name,
            session_ttl=settings.session_ttl,
            timeout=settings.timeout,
            user=self.user,
        )

    def _replace_core(self, old: Core) -> None:
        """Fail every call, because another cluster serves the endpoints, and start over."""
        text = old.replacement.describe()
        logging.getLogger("coterie.client").warning("client %r: %s", self.name, text)
        self._fail_all(old, Unavailable, text)

    def _on_connected(self, endpoint: str) -> None:
        if self.core is not None:
            self.core.on_connected(endpoint, now())
            self.flush_soon()

    def _on_disconnected(self, endpoint: str) -> None:
        if self.core is not None:
            self.core.on_disconnected(endpoint)
            self.flush_soon()

    def _probe(self, endpoint: str) -> None:
        if self.core is not None:
            self.core.query_node(endpoint, "session", [self.core.new_sequence()], [Locate()])
            self.flush_soon()

    def _on_refused(self, cause: str) -> None:
        """Fail every call, because the nodes refuse the keys. The next call connects anew."""
        if self.core is not None and not self.core.closing:
            self._refusal = PermissionDenied(cause)
            self._reopen_sockets()
            self._fail_all(self.core, PermissionDenied, cause)

    def _fail_all(self, old: Core, error: type[CoterieError], text: str) -> None:
        session = old.session
        old.close(now(), 0.0)
        old.on_deadline(now())
        self.core, self.cache_plugin, self.queue_plugin = self._new_core(), None, None
        self.topic_plugin = None
        if not old.replacement.certain:
            self.core.nodes.cluster = old.nodes.cluster
            self.core.nodes.endpoints = old.nodes.distinct()
        calls = old.take_completed()
        for call in calls:
            harmless = isinstance(call, Receiver | JoinRequest) or isinstance(call.operation, Query)
            harmless = harmless or type(call.operation) in ACQUIRING
            harmless = harmless or not old.nodes.responded_at  # no leader was ever found
            call.result = error(text) if harmless else Indeterminate(text)
        self._resolve(calls)
        if session is not None:
            self.notify_lost(session)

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
        if core.replacement.endpoints and not core.closing:
            self._replace_core(core)
        if self.eager and self._in_flight <= 1 and not self._flush_scheduled:
            self.eager = False  # a flush may find more input: do not recurse
            try:
                self._flush()
            finally:
                self.eager = True
        else:  # after the callers just woken, so that their next calls share a frame
            self.flush_soon()

    def run_and_flush(self, work: Callable[[], None]) -> None:
        """Run `work`. If little is in flight, send what it submits without a loop iteration."""
        if self._flush_scheduled or self._in_flight > 1:
            work()
            return
        self._flush_scheduled = True
        try:
            work()
        finally:
            self._flush()

    def flush_soon(self) -> None:
        """Flush at the end of this turn."""
        if not self._flush_scheduled and self._loop is not None:
            self._flush_scheduled = True
            self._loop.call_soon(self._flush)

    def _flush(self) -> None:
        self._flush_scheduled = False
        self._batch_limit = min(max(BATCH_MIN, self._in_flight // 2), BATCH_MAX)
        self._send()

    def _send(self) -> None:
        self._batched = 0
        core, sockets = self.core, self._sockets
        if core is None or sockets is None:
            return
        sockets.in_turn = True
        try:
            outgoing: dict[str, list[bytes]] = {}
            for endpoint, frame in core.flush(now()):
                outgoing.setdefault(endpoint, []).append(frame)
            for endpoint, frames in outgoing.items():
                if endpoint not in self._connected:
                    self._connect(sockets, endpoint)
                sockets.send(endpoint, *frames)
            if core.nodes.pruned:
                self._disconnect_forgotten(core, sockets)
            sockets.listen(core.nodes.publishers, core.subscriptions.topics)
        finally:
            sockets.in_turn = False
        self._complete(core)
        if core.closed:
            self._teardown()
            return
        deadline = core.deadline()
        if deadline is not None and not self._timer_at <= deadline <= self._timer_at + EARLY_S:
            self._arm(deadline)
        sockets.poll()

    def _disconnect_forgotten(self, core: Core, sockets: ClientSockets) -> None:
        core.nodes.pruned = False
        for endpoint in self._connected.difference(core.nodes.endpoints):
            self._connected.remove(endpoint)
            sockets.disconnect(endpoint)
            core.on_disconnected(endpoint)

    def _connect(self, sockets: ClientSockets, endpoint: str) -> None:
        try:
            sockets.connect(endpoint)
        except ValueError:
            pass  # treated like an unreachable endpoint
        except zmq.ZMQError:
            return  # out of descriptors: retry with the next frame
        self._connected.add(endpoint)

    def _resolve(self, calls: list[Call]) -> None:
        for call in calls:
            future = call.future
            try:
                if future is not None:
                    self._in_flight -= 1
                    if not future.done():
                        future.set_result(call.result)
                if call.queued is not None and not call.queued.done():
                    call.queued.set_result(None)
            except RuntimeError:  # its task was left behind on a closed loop
                self.cancel(call)

    def _complete(self, core: Core) -> None:
        if calls := core.take_completed():
            self._resolve(calls)
        for call in core.take_queued():
            if not call.queued.done():
                call.queued.set_result(None)
        for session in core.take_losses():
            self.notify_lost(session)
        if not self._turn_ended.is_set():
            self._turn_ended.set()

    def notify_lost(self, session: Session) -> None:
        """Run the `on_lost` callbacks of the session's lost grants."""
        callbacks: list[Callable[[], object]] = []
        for grant, _ in list(session.watched.values()):  # other threads may add entries
            if grant.lost:
                callbacks += session.unwatch(grant)
        if callbacks:
            self.run_callbacks(callbacks)

    def _call_soon(self, callbacks: list[Callable[[], object]]) -> None:
        if self._loop is not None:
            for callback in callbacks:
                self._loop.call_soon(run_callback, callback)

    def _arm(self, deadline: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        assert self._loop is not None
        self._timer_at = deadline
        self._timer = call_later(self._loop, max(0.0, deadline - now()), self._on_timer)

    def _on_timer(self) -> None:
        self._timer = None
        self._timer_at = float("inf")
        if self.core is not None:
            self.core.on_deadline(now())
            self._complete(self.core)
            self._flush()

    def _teardown(self) -> None:
        self._leave_loop()
        context, self.context = self.context, None
        if context is not None:
            self._release_context()
        lifecycle.unregister(self)
        self._turn_ended.set()

    def _exchange(
        self, context: zmq.Context[Any], core: Core, sockets: dict[str, zmq.Socket[Any]]
    ) -> None:
        """Send pending frames and poll briefly for responses, without an event loop."""
        core.on_deadline(now())
        for endpoint, frame in core.flush(now()):
            if endpoint not in sockets:
                if not (found := resolver.addresses(endpoint)):
                    continue
                raw = new_socket(context, zmq.DEALER, endpoint, max_bytes=PEER_FRAME_BYTES)
                self.secure(raw, endpoint)
                connect(raw, found[0])
                sockets[endpoint] = raw
            with contextlib.suppress(zmq.Again):
                sockets[endpoint].send(frame, zmq.NOBLOCK)
        endpoints = {raw: endpoint for endpoint, raw in sockets.items()}
        for raw in zmq.select(list(endpoints), [], [], 0.05)[0]:
            for frame in unbundle(raw.recv()):
                core.receive(endpoints[raw], frame, now())
