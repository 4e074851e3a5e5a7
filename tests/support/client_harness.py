"""An in-memory cluster for the client core, with a real replica and state machines.

The leader applies each frame at once and returns responses, then notifications. Tests choose which
frames are lost, duplicated or delayed.
"""

from __future__ import annotations

import asyncio
import random
import threading
from collections.abc import Callable
from typing import Any

from coterie.bus.codec import Codec, MessageTypes, RequestFrame
from coterie.bus.frame import Kind
from coterie.clients.core.core import Call, Core
from coterie.clients.runtime.driver import Driver
from coterie.clients.runtime.host import REAL_HOST
from coterie.clients.runtime.state import ClientStates
from coterie.clients.runtime.wire_codec import codec_for
from coterie.protocols import versions
from coterie.protocols.coordination import messages as coordination
from coterie.protocols.errors import Code
from coterie.protocols.lock import messages as lock
from coterie.protocols.lock.messages import Acquire, Release
from coterie.protocols.plugin import CONTROL, NO_DEDUP, Command, Failure, Query
from coterie.protocols.records import COMMANDS, Entry, Member
from coterie.protocols.registry import Registry, builtin
from coterie.protocols.replica.commands import CommandCodec
from coterie.protocols.replica.replica import Replica
from coterie.protocols.session.messages import (
    GONE,
    GRANTED,
    WAITING,
    KeepAliveRequest,
    KeepAliveResponse,
    Locate,
    Located,
    RenewSession,
)

PLUGIN_OF = {
    **dict.fromkeys(lock.MESSAGES, "lock"),
    **dict.fromkeys(coordination.MESSAGES, "coordination"),
}
"""The plugin of each message."""

CLUSTER = 77
ENDPOINTS = ["tcp://n1", "tcp://n2", "tcp://n3"]
Frames = list[tuple[str, bytes]]


class Cluster:
    """Three nodes with one log. `leader` is an endpoint, or None while there is none."""

    def __init__(self) -> None:
        registry = Registry(builtin())
        roles = registry.types_by_plugin()
        self.codec = Codec({name: MessageTypes(**types) for name, types in roles.items()})
        log_codec = CommandCodec(registry.messages())
        self.replica = Replica(CONTROL, registry.machines(CONTROL), log_codec)
        self.leader: str | None = ENDPOINTS[0]
        self.term = 1
        self.time_us = 0
        self.requests: list[tuple[str, str, RequestFrame[Any]]] = []
        self.refuse: Callable[[str, Any], Failure | None] = lambda plugin, operation: None
        self.dead: list[str] = []
        self.keeps_alive = True
        self.notifications: dict[int, list[bytes]] = {}
        """Notifications by client, delivered by `CoreClient.receive`."""

    def elect(self, endpoint: str | None) -> None:
        self.leader = endpoint
        self.term += 1

    def handle(self, endpoint: str, frame: bytes) -> list[bytes]:
        """What the node at `endpoint` answers."""
        if endpoint in self.dead:
            return []
        plugin, _, request = self.codec.decode(frame, CLUSTER, (Kind.REQUEST,), first_contact=True)
        assert isinstance(request, RequestFrame)
        self.requests.append((endpoint, plugin, request))
        results = self._results(endpoint, plugin, request)
        frames = self.codec.encode_response(plugin, CLUSTER, 0, request.sequences, results)
        for client, notification in self.replica.take_notifications():
            reported = self.codec.encode_notification(
                PLUGIN_OF[type(notification)], CLUSTER, [notification]
            )
            if client == request.client:
                frames += reported
            else:
                self.notifications.setdefault(client, []).extend(reported)
        return frames

    def locks(self) -> dict[str, int]:
        """How many hold or wait, by lock."""
        table: Any = self.replica.machines["lock"]
        names = {**table.index.holders, **table.index.waits}
        return {
            n: len(table.index.holders.get(n, ())) + len(table.index.waits.get(n, ()))
            for n in names
        }

    def expire_everything(self) -> None:
        """Log time passes every deadline, and the leader says so."""
        sessions: Any = self.replica.machines["session"]
        self.time_us += 3_700_000_000
        due = sessions.due(self.time_us, 100)
        self._apply(Command("session", 0, 0, 0, 0, [NO_DEDUP] * len(due), due))

    def _results(self, endpoint: str, plugin: str, request: RequestFrame[Any]) -> list[Any]:
        if type(request.operations[0]) is Locate:
            return [self._located(endpoint)]
        if endpoint != self.leader:
            named = (f"n{self.leader[-1]}",) if self.leader else ()
            return [Failure(Code.NOT_LEADER, "", named)] * len(request.operations)
        refusals = [self.refuse(plugin, operation) for operation in request.operations]
        if any(refusals):
            return [refusal or Failure(Code.BUSY) for refusal in refusals]
        if isinstance(request.operations[0], KeepAliveRequest):
            return [self._keepalive_response(request, request.operations[0])]
        if isinstance(request.operations[0], Query):
            machine = self.replica.machines[plugin]
            return [machine.query(self.replica.moment, query) for query in request.operations]
        command = self._command(plugin, request, request.sequences, request.operations)
        command.principals = request.principals
        return self._apply(command)

    def _command(
        self, plugin: str, request: RequestFrame[Any], sequences: list[int], operations: list[Any]
    ) -> Command:
        bound = request.not_after_us
        return Command(
            plugin,
            request.client,
            request.session,
            request.done_below,
            bound,
            sequences,
            operations,
        )

    def _apply(self, command: Command) -> list[Any]:
        entry = Entry(self.replica.applied + 1, self.term, self.time_us, COMMANDS)
        return self.replica.apply(entry, [command])[0]

    def _located(self, endpoint: str) -> Located:
        node = f"n{endpoint[-1]}"
        leader = f"n{self.leader[-1]}" if self.leader else ""
        members = tuple(Member(f"n{e[-1]}", 1, True, e) for e in ENDPOINTS)
        supported = ((versions.CLUSTER, versions.CLUSTER_VERSION),)
        return Located(CLUSTER, node, leader, self.term, self.time_us, members, supported=supported)

    def _keepalive_response(self, request: RequestFrame[Any], keepalive: KeepAliveRequest) -> Any:
        kept = False
        if keepalive.keep_alive and self.keeps_alive:
            command = self._command("session", request, [NO_DEDUP], [RenewSession()])
            kept = not isinstance(self._apply(command)[0], Failure)
        sessions: Any = self.replica.machines["session"]
        alive = sessions.alive(request.session, request.client)
        wait_states = []
        principals = keepalive.principals or (0,) * len(keepalive.waits)
        for (plugin, number), principal in zip(keepalive.waits, principals, strict=True):
            machine = self.replica.machines[plugin]
            session = self.replica.session_of(principal) if principal else request.session
            found = machine.wait_state(self.replica.moment, session, number) if alive else None
            token = getattr(found, "token", 0)
            wait_states.append((GONE if found is None else GRANTED if token else WAITING, token))
        leader = f"n{self.leader[-1]}" if self.leader else ""
        return KeepAliveResponse(
            alive,
            kept and alive,
            leader,
            self.term,
            self.time_us,
            tuple(wait_states),
            cluster_version=self.replica.moment.cluster_version,
        )


class CoreClient:
    """A core with a clock of its own, connected to a cluster.

    `lose(endpoint, frame)` true: a frame to a node is lost; `lose_response` the same on its way
    back. `sent` keeps every frame that left.
    """

    def __init__(self, cluster: Cluster, seed: int = 1, **settings: Any) -> None:
        self.cluster = cluster
        self.now = 1_000.0
        self.core = Core(ENDPOINTS, codec_for([]), random.Random(seed), **settings)
        self.done: list[Call] = []
        self.sent: Frames = []
        self.lose: Callable[[str, bytes], bool] = lambda endpoint, frame: False
        self.lose_response: Callable[[str, bytes], bool] = lambda endpoint, frame: False

    def exchange(self) -> None:
        """Exchange frames until none are left, without advancing time."""
        while frames := self.core.flush(self.now):
            for endpoint, frame in frames:
                self.sent.append((endpoint, frame))
                if not self.lose(endpoint, frame):
                    self.arrive(endpoint, frame)
        self.done.extend(self.core.take_completed())

    def arrive(self, endpoint: str, frame: bytes) -> None:
        for response in self.cluster.handle(endpoint, frame):
            if not self.lose_response(endpoint, response):
                self.core.receive(endpoint, response, self.now)

    def receive(self) -> None:
        """Deliver this client's notifications."""
        for frame in self.cluster.notifications.pop(self.core.client, []):
            self.core.receive(self.cluster.leader or ENDPOINTS[0], frame, self.now)
        self.exchange()

    def pass_time(self, seconds: float) -> None:
        """Let every deadline of the core come in its turn."""
        end = self.now + seconds
        while (deadline := self.core.deadline()) is not None and deadline <= end:
            self._move_to(max(self.now + 0.001, deadline))
            self.core.on_deadline(self.now)
            self.exchange()
        self._move_to(end)

    def _move_to(self, now: float) -> None:
        if self.cluster.leader is not None:
            self.cluster.time_us += round((now - self.now) * 1e6)
        self.now = now

    def acquire(self, name: str, *, wait: bool = True, timeout: float | None = None) -> Call:
        call = Call("lock", Acquire(name, wait=wait), waits=wait)
        call.deadline = None if timeout is None else self.now + timeout
        self.core.submit(call, self.now)
        self.exchange()
        return call

    def release(self, call: Call) -> Call:
        assert isinstance(call.operation, Acquire)
        released = Call("lock", Release(call.operation.name, call.result.grant))
        released.session = call.session
        self.core.submit(released, self.now)
        self.exchange()
        return released

    def cancel(self, call: Call) -> None:
        self.core.cancel(call, self.now)
        self.exchange()


class FakeDriver:
    """A driver whose requests complete at once and whose clock the test advances."""

    def __init__(self, client: CoreClient) -> None:
        self.client = client
        self.core = client.core
        self.leader: str | None = None
        self.mutex = threading.RLock()
        self.disk_full = None
        self.outage = None
        self.driver = self
        self.host, self.now = REAL_HOST, lambda: client.now
        self._loop = None
        self.states = ClientStates()
        self.lost: list[Callable[[], object]] = []
        self.run_callbacks = self.lost.extend

    def attach(self) -> None:
        """It belongs to whatever loop runs."""

    def future(self) -> asyncio.Future[Any]:
        return asyncio.get_running_loop().create_future()

    def caller(self) -> asyncio.Task[Any] | None:
        return asyncio.current_task()

    def submit(self, call: Call) -> None:
        self.client.core.submit(call, self.client.now)
        self.turn()

    def cancel(self, call: Call) -> None:
        self.client.core.cancel(call, self.client.now)
        self.turn()

    def undo(self, call: Call) -> None:
        self.client.core.undo(call, self.client.now)
        self.turn()

    def set_deadline(self, call: Call, deadline: float | None) -> None:
        if deadline is not None:
            self.client.core.set_deadline(call, deadline)

    request: Any = Driver.request
    run: Any = Driver.run
    commit: Any = Driver.commit
    can_wait: Any = Driver.can_wait
    state: Any = Driver.state

    def turn(self, seconds: float = 0.0) -> None:
        """Advance time and resolve the futures of completed calls."""
        client = self.client
        client.exchange()
        client.pass_time(seconds)
        ended, client.done = client.done, []
        queued = client.core.take_queued()
        for future, result in [(call.future, call.result) for call in ended] + [
            (call.queued, None) for call in ended + queued
        ]:
            if future is not None and not future.done():
                future.set_result(result)
