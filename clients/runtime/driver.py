"""Runs the sans-I/O core on sockets and an asyncio loop, with one timer and one flush per turn.

Calls answered in one turn complete together, and what their callers submit next is sent together.
Methods must be called on the loop's thread unless they say otherwise.
"""

from __future__ import annotations

import asyncio
import contextlib
import operator
import os
import random
import socket
import threading
from collections.abc import Awaitable, Callable, Coroutine, Mapping, Sequence
from typing import Any, Protocol, TypeVar

import zmq

from ...bus import timers
from ...bus.routes import Way
from ...bus.signals import reraise_if_from_signal
from ...bus.zeromq.options import RawSocket
from ...protocols.plugin import Plugin, Query
from ..core.core import CONTROL_PLUGINS, Call, Core
from ..core.direct import Attempt
from ..core.operations import ACQUIRING
from ..core.plugin import ClientPlugin, Environment
from ..core.records import Session
from ..core.sending.nodes import LastSeen
from ..errors import CLOSED, Busy, CoterieError, Indeterminate, PermissionDenied, Unavailable
from ..settings import Settings
from . import forks, lifecycle, uwsgi
from .closing import CLOSE_S, Closer
from .context import shared
from .deadline_timer import DeadlineTimer
from .host import REAL_HOST, Host, Transport
from .state import ClientState, ClientStates
from .threads import os_thread_id, run_callback, running_loop
from .wire_codec import codec_for, installed

T = TypeVar("T")
S = TypeVar("S", bound=ClientState)
P = TypeVar("P", bound=ClientPlugin)
BATCH_MIN, BATCH_MAX = 64, 512
"""A turn flushes early once it has batched half of the calls in flight, within these bounds.
Without that, client and cluster would alternate instead of working in parallel (the early flush
adds 20 % throughput at 256 tasks)."""

BURST_S = 0.015
"""How often the parts of `join_later` are sent while they keep coming."""


class Part(Protocol):
    """One caller's share of a request. It costs far less than a request of its own."""

    def join(self, driver: Driver) -> None:
        """Add it to an unsent request, or begin one. It runs on the loop, and asks for no flush."""

    def set_result(self, result: object, /) -> None:
        """Take the outcome. That is an error if the client has closed before `join`."""


def is_third_party(kind: type[ClientPlugin]) -> bool:
    return not kind.__module__.startswith("coterie.")


class Driver:
    """Owns a core, its sockets and its timer. It is also the `Channel` of the async API."""

    def __init__(
        self, settings: Settings, kinds: Sequence[type[ClientPlugin]] = (), host: Host = REAL_HOST
    ) -> None:
        self.host = host
        self.now = host.now
        self.settings = settings
        self.kinds = {kind.plugin: kind for kind in kinds}
        """The classes of the client plugins that requests may name."""
        self.run_callbacks: Callable[[list[Callable[[], object]]], None] = self._call_soon
        self.closer = Closer(self)
        self.secure: Callable[[RawSocket, str], None]
        """Sets a socket's keys. It exists once the client has connected."""
        self.user = 0
        """The id of the user that a gateway acts as."""
        self.own_cluster: Callable[[], int] = lambda: 0
        """The cluster of a gateway's node. With 0, the endpoints decide."""
        self.read_at: tuple[str, ...] = ()
        """Endpoints for cache reads. Empty means any configured endpoint."""
        self.expects_more: Callable[[int], bool] | None = None
        """Lets a gateway put off the flush of so many calls by one iteration of the loop."""
        self.closed = False
        self.reopenings = 0
        self.is_sync = False
        self.eager = False
        """Flush without another loop iteration. For callers that are threads and not tasks."""
        self.states = ClientStates()
        self.third_party: dict[str, Plugin] = {}
        self.recalled = LastSeen()
        """Where the next core also looks for the cluster."""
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
        self.cancelling: set[Call] = set()
        """Calls that a thread has cancelled, until the loop has told the core."""
        self.core: Core | None = None
        self.plugins: dict[str, Any] = {}
        """The client plugins that the core has so far, by name."""
        self._plugin_requests: dict[Call, None] = {}
        """Awaited requests to third-party client plugins, which may not complete them at close."""
        self._refusal: PermissionDenied | None = None
        self._thread_id = 0
        self.loop: asyncio.AbstractEventLoop | None = None
        self.context: zmq.Context[Any] | None = None
        self._is_open = False
        """From the first call until `teardown`."""
        self._connections: Transport | None = None
        self.relay_of: Mapping[str, str] = {}
        """The relay's address for each endpoint that is relayed."""
        self._flush_scheduled = False
        self._batched = 0
        self._batch_limit = BATCH_MIN
        self._in_flight = 0
        """Approximate number of awaited calls; some cancelled ones stay counted."""
        self._burst: timers.Timer | None = None
        """While it runs, `join_later` leaves the flush to it."""
        self._timer = DeadlineTimer(self._on_timer, self.now)
        self._turn_ended = asyncio.Event()
        """Set at the end of each turn, for `until`."""

    def future(self) -> asyncio.Future[Any]:
        """Create a future, connecting on first use. Raises `CoterieError`."""
        loop = self.loop if forks.checked[0] else None
        # Cheaper than get_running_loop(), which makes a system call.
        if loop is None or not loop.is_running() or os_thread_id() != self._thread_id:
            loop = self.attach()
        return asyncio.Future(loop=loop)  # `create_future` is a further call

    def caller(self) -> object:
        forks.check()
        if self.loop is not None and (task := asyncio.current_task(self.loop)) is not None:
            return task
        loop = running_loop()  # not yet attached to it
        return loop and asyncio.current_task(loop)

    def state(self, kind: Callable[[Driver], S]) -> S:
        """Return this client's state of a kind, creating it on first use. Thread-safe."""
        states = self.states.by_kind
        state: S = states.get(kind) or states.setdefault(kind, kind(self))
        return state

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
        return self.core.nodes.disk_full(self.now()) if self.core is not None else None

    @property
    def outage(self) -> str | None:
        """The error text if the cluster is why a wait has just timed out. Thread-safe."""
        return self.core.outage(self.now()) if self.core is not None else None

    def last_seen(self) -> LastSeen:
        """See `Nodes.last_seen`. Thread-safe."""
        core = self.core
        return self.recalled if core is None else core.nodes.last_seen()

    def way_to(self, endpoint: str) -> Way:
        """How a further socket reaches the node that the core knows at `endpoint`. It names the
        node, because a load balancer may send it to another. Thread-safe."""
        node = self.core.nodes.name_of(endpoint) if self.core is not None else None
        return self.relay_of.get(endpoint, endpoint), node or ""

    def attach(self) -> asyncio.AbstractEventLoop:
        """Bind to the running loop. Raises `CoterieError`."""
        forks.check()
        loop = asyncio.get_running_loop()
        if loop is not self.loop:
            with self.mutex:
                self._start(loop)
        self._thread_id = os_thread_id()
        return loop

    def submit(self, call: Call, may_wait: bool = False) -> None:
        """Start a call; its `future` completes later. Raises `CoterieError`."""
        core = self.core
        if core is None or self.loop is None:
            raise CoterieError(CLOSED)
        if call.plugin == "coordination":
            self.states.on_coordination(call.operation)
        handler = core if type(call) is Call else self._handler_for(call)
        is_foreign = handler is not core and call.plugin in self.third_party
        if is_foreign and core.closing:
            raise CoterieError(CLOSED)
        handler.submit(call, self.now())
        if is_foreign and call.future is not None and call.done is None:
            self._plugin_requests[call] = None
        if call.future is not None and call.done is None:
            self._in_flight += 1
        self.on_added(call, may_wait)

    def on_added(self, call: Call, may_wait: bool = False) -> None:
        """Arrange the flush for a call that was submitted, or that a further caller has joined."""
        self._batched += 1
        # A large call spreads over all partitions, so an early flush would make many small frames.
        limit = BATCH_MAX if call.batched else self._batch_limit
        if self._batched >= limit and self._batched >= call.batch_min:
            self._send()
        elif not (self._flush_scheduled or may_wait):
            self.flush_soon()

    def join_later(self, part: Part) -> None:
        """See `Channel.join_later`. The core has the part at once, and only the flush waits."""
        self._batched += 1
        part.join(self)
        if self._burst is None and self.loop is not None:
            self._begin_burst()
            self.flush_soon()

    def join_soon(self, part: Part) -> None:
        part.join(self)
        self.flush_soon()

    def _begin_burst(self) -> None:
        assert self.loop is not None
        self._burst = timers.call_later(self.loop, BURST_S, self._end_burst)

    def _end_burst(self) -> None:
        self._burst = None
        if self._batched:
            self._begin_burst()
            self._send()

    def on_split(self) -> None:
        """Note that a request in flight has become two, which complete separately."""
        self._in_flight += 1

    def adopt(self, attempt: Attempt) -> None:
        """As `submit`, for a call that its thread has already sent."""
        core = self.core
        assert core is not None
        handler = self._handler_for(attempt.call)
        submit = core.submit if handler is core else handler.submit_alone
        core.adopt(attempt, submit, self.now())
        self._in_flight += 1
        self.flush_soon()

    def submit_all(self, calls: Sequence[Call]) -> None:
        for call in calls:
            call.future = self.future()
            try:
                self.submit(call)
            except Busy as error:  # The earlier calls may have their effect.
                call.result, call.completed = error, True
                call.future.set_result(error)

    def submit_together(self, requests: Sequence[Call]) -> None:
        """Start requests with no early flush between them. One that is refused ends with `Busy`."""
        core = self.core
        if core is None or self.loop is None:
            raise CoterieError(CLOSED)
        at = self.now()
        for request in requests:
            try:
                self._handler_for(request).submit(request, at)
            except Busy as error:
                core.complete(request, error)
        self.flush_soon()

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
        if self.core is not None and self.loop is not None and not self.loop.is_closed():
            if call.is_node_read and not call.completed:
                self._in_flight -= 1  # A cancelled read never completes, so stop counting it.
            self._plugin_requests.pop(call, None)
            self._handler_for(call).cancel(call, self.now())
            self.flush_soon()

    def _handler_for(self, call: Call) -> Any:
        if type(call) is Call:
            return self.core
        return self.plugins.get(call.plugin) or self.plugin(self.kinds[call.plugin])

    def plugin(self, kind: type[P]) -> P:
        """Return a client plugin, adding it to the core on first use."""
        found: P | None = self.plugins.get(kind.plugin)
        if found is None:
            assert self.core is not None
            if is_third_party(kind):
                self.use_plugins([installed(kind.plugin)])
            endpoints = self.read_at or self.core.nodes.still_in_use()
            environment = Environment(self.now, self.host.warn, endpoints)
            found = self.plugins[kind.plugin] = kind.create(self.core, environment)
            self.core.add_plugin(found, self.now())
        return found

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
        if self.core is not None and self.loop is not None and not self.loop.is_closed():
            self.core.undo(call, self.now())
            self.flush_soon()

    def use_plugins(self, plugins: Sequence[Plugin]) -> None:
        """Add third-party plugins to the codec."""
        known = self.third_party | {plugin.name: plugin for plugin in plugins}
        if self.core is not None:
            self.core.set_codec(codec_for(list(known.values())), known)
        self.third_party = known  # last, because other threads read it

    def wake(self) -> None:
        """As `flush_soon`, which also updates the timer. Thread-safe."""
        self._post(self.flush_soon)

    def call_later(self, delay_s: float, step: Callable[[], None]) -> None:
        """Run `step` on the loop, if the client is connected. Thread-safe."""
        forks.check()
        self._post(timers.call_later, self.loop, delay_s, step)

    def _post(self, step: Callable[..., object], *args: object) -> None:
        if (loop := self.loop) is not None:
            try:
                loop.call_soon_threadsafe(step, *args)
            except RuntimeError as error:  # the loop has closed
                reraise_if_from_signal(error)

    def locate(self) -> None:
        """Ask every node for the leader. Responses arrive in `core.nodes.located`."""
        if self.core is not None:
            self.core.locate(self.now())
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
        if self._is_open:
            self.attach()
        self.closed = True
        core = self.core
        if core is None or not self._is_open:
            return
        grace_s = self.closer.grace(grace_s)
        core.close(self.now(), grace_s)
        self.flush_soon()
        await self.until(lambda: not self._is_open or self.core is not core, grace_s + 1.0)
        if self.core is core:  # or another task has reopened the client
            self.states.on_closed()

    def reopen(self) -> None:
        """Start over once `close` has returned. The next call connects."""
        self.teardown()  # in case that has timed out
        self._start_over()
        self.reopenings += 1
        self.closed = False

    def after_fork(self) -> None:
        if self.core is not None:
            forks.inherited.append(vars(self).copy())
        self._start_over()

    def _start_over(self) -> None:
        """Keep only the members' addresses. What the old session held counts as lost."""
        lifecycle.unregister(self.closer)
        self.recalled = self.last_seen()
        core, plugins = self.core, self.plugins  # a finalizer may run this method meanwhile
        if core is not None and core.session is not None:
            core.session.lost = True
        for plugin in plugins.values():
            plugin.forget()
        self._reset()
        self.closer.after_fork()
        self.states.after_fork()

    def abandon_loop(self) -> bool:
        """Leave the loop, to be closed by another thread. Return False if already closed."""
        with self.mutex:
            if self.closed:
                return False
            self.closed = True
        self._leave_loop()
        self.loop = None
        return True

    def _start(self, loop: asyncio.AbstractEventLoop) -> None:
        """Connect, or move here from a loop that has stopped. The session carries over."""
        if self.closed and not self._is_open:
            raise CoterieError(CLOSED)
        if self.loop is not None and self.loop.is_running():
            raise CoterieError(
                "this client is in use on another running event loop; create one per loop"
            )
        if not self._is_open:
            core = self._new_core()  # first, because it raises for a missing key file
            if self.host.uses_zeromq:
                self._join_process()
            self.core = core
            self.core.choice.recall(self.recalled)
            self._is_open = True
        self.loop, self._turn_ended = loop, asyncio.Event()
        self._reopen_sockets()

    def _join_process(self) -> None:
        """Use the process's ZeroMQ context, and close when the process exits."""
        uwsgi.on_connect(self.closer)
        try:
            self.context, self._release_context = self.context or shared.acquire(), shared.release
        except zmq.ZMQError as error:
            raise Unavailable(f"this process has no file descriptor left: {error}") from error
        lifecycle.register(self.closer)

    def _reopen_sockets(self) -> None:
        assert self.loop is not None
        self._leave_loop()
        self._connections = self.host.connect(self, self.loop, self._on_readable, self._on_refused)
        self.secure = self._connections.secure
        self.relay_of = self._connections.relay_of
        if self.core is not None:
            self.core.watch.on_connections_closed(self.now())
        self.flush_soon()

    def _leave_loop(self) -> None:
        self._timer.cancel()
        if self._burst is not None:
            self._burst.cancel()
            self._burst = None
        self._flush_scheduled = False
        connections = self._connections
        self._connections = None
        if connections is not None:
            connections.close()

    def _new_core(self) -> Core:
        settings = self.settings
        core = Core(
            settings.endpoints_to_connect(),
            codec_for(list(self.third_party.values())),
            random.Random(self.host.random.getrandbits(128)),
            plugins=("session", *CONTROL_PLUGINS, *self.third_party),
            name=self.name,
            session_ttl=settings.session_ttl,
            timeout=settings.timeout,
            user=self.user,
            window_sizes=self.host.window_sizes,
        )
        core.choice.assume(self.own_cluster())
        return core

    def _check_cluster(self, old: Core) -> None:
        """Fail every call and start over if the endpoints lead to another cluster, or to none."""
        if not (old.choice.error or old.replacement.endpoints) or old.closing:
            return
        text = old.choice.error or old.replacement.describe()
        self.host.warn(f"client {self.name!r}: {text}")
        self._fail_all(old, Unavailable, text)

    def _on_refused(self, cause: str) -> None:
        """Fail every call, because the nodes refuse the keys. The next call connects anew."""
        if self.core is not None and not self.core.closing:
            self._refusal = PermissionDenied(cause)
            self._reopen_sockets()
            self._fail_all(self.core, PermissionDenied, cause)

    def _fail_all(self, old: Core, error: type[CoterieError], text: str) -> None:
        session = old.session
        old.close(self.now(), 0.0)
        old.on_deadline(self.now())
        self._fail_plugin_requests(old)
        self.core, self.plugins = self._new_core(), {}
        if not (old.replacement.certain or old.choice.error):
            self.core.choice.assume(old.nodes.cluster)
            self.core.nodes.endpoints = old.nodes.distinct()
            self.core.nodes.recalled = old.nodes.last_seen()
        calls = old.take_completed()
        for call in calls:
            harmless = isinstance(call.operation, Query) or type(call.operation) in ACQUIRING
            harmless = harmless or not (old.nodes.cluster and old.nodes.responded_at)  # unsent
            call.result = error(text) if harmless else Indeterminate(text)
        self._resolve(calls)
        if session is not None:
            self.notify_lost(session)

    def _fail_plugin_requests(self, closed: Core) -> None:
        requests, self._plugin_requests = self._plugin_requests, {}
        for call in requests:
            closed.complete(call, CoterieError(CLOSED))

    def _on_readable(self) -> None:
        core = self.core
        if self._connections is None or core is None:
            return
        self._connections.receive(core)
        self._complete(core)
        self._check_cluster(core)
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
        if not self._flush_scheduled and self.loop is not None:
            self._flush_scheduled = True
            self.loop.call_soon(self._flush)

    def _flush(self) -> None:
        self._flush_scheduled = False
        if self.expects_more is not None and self.expects_more(self._batched):
            self.flush_soon()
            return
        self._batch_limit = min(max(BATCH_MIN, self._in_flight // 2), BATCH_MAX)
        self._send()

    def _send(self) -> None:
        self._batched = 0
        core = self.core
        connections = self._connections
        if core is None or connections is None:
            return
        connections.send(core)
        self._complete(core)
        if core.closed:
            self._fail_plugin_requests(core)
            self._complete(core)
            self.teardown()
            return
        deadline = core.deadline()
        if deadline is not None:
            assert self.loop is not None
            self._timer.set(self.loop, deadline)
        connections.poll()

    def _resolve(self, calls: list[Call]) -> None:
        if self._plugin_requests:
            for call in calls:
                self._plugin_requests.pop(call, None)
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
        if self.loop is not None:
            for callback in callbacks:
                self.loop.call_soon(run_callback, callback)

    def _on_timer(self) -> None:
        if self.core is not None:
            self.core.on_deadline(self.now())
            self._complete(self.core)
            self._check_cluster(self.core)
            self._flush()

    def teardown(self) -> None:
        self._leave_loop()
        context, self.context, self._is_open = self.context, None, False
        if context is not None:
            self._release_context()
        lifecycle.unregister(self.closer)
        self._turn_ended.set()
