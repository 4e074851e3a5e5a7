"""A simulated node: the production engine and WAL on a simulated disk, clock and network.

It mirrors the server process: each turn drains the inbox, a turn's effects leave together, and a
graceful stop transfers leaderships first.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, Protocol

from ....bus.codec import Ask, PeerFrame, Publish
from ....bus.frame import Kind, Malformed
from ....nodes.access.control import AccessControl
from ....nodes.engine.assembly import assemble, versions_of
from ....nodes.engine.engine import Effects, Engine
from ....nodes.monitoring.health import POLL_S, HealthMonitor
from ....nodes.server.receiver import report_foreign
from ....nodes.server.sender import by_topic
from ....nodes.storage.disk import DiskError, DiskFull
from ....nodes.storage.maintenance import DiskMaintenance
from ....nodes.storage.space import SpaceMonitor
from ....nodes.storage.wal import CorruptLog
from ....protocols.plugin import CONTROL, Failure, Message, Request
from ....protocols.records import GroupId, GroupState, Identity, Member, Record, StateRecord
from ....protocols.users.rules import INITIAL_ADMIN
from ....protocols.versions import CLUSTER, common_versions
from .clock import Clock
from .disk import SimulatedDisk
from .network import Frame, Network
from .scenario import Scenario
from .scheduler import Scheduler
from .storage import LogGone, Storage
from .store import SimulatedStore
from .trace import Trace

FRAMES_A_TURN = 256
INBOX_FRAMES = 4_000
TURN_S, FRAME_S = 0.000_05, 0.000_02
"""The simulated cost of a turn and of a frame."""

RAN_MAX_S = 0.1
"""A longer gap between turns counts as a pause, not as running time."""

TRANSFER_WAIT_S, LINGER_S = 1.0, 0.1
"""The same values as in the server process."""

KINDS = (Kind.PEER, Kind.PUBLISH, Kind.ASK)

Screen = Callable[[str, Sequence[Message]], Sequence[Message]]
"""Given the sender and the messages of a frame, returns those that arrive."""


class Observer(Protocol):
    """Sees what a node stores and does. Implemented by `RaftChecker`."""

    def recovered(self, node: SimulatedNode, groups: Mapping[GroupId, GroupState]) -> None: ...
    def durable(self, node: SimulatedNode, records: Sequence[Record]) -> None: ...
    def turned(self, node: SimulatedNode, effects: Effects) -> None: ...
    def stopping(self, engine: Engine) -> None: ...
    def wiped(self, node: SimulatedNode) -> None: ...


class Host(Protocol):
    """A node's deployment: its peers, its store and its supervisor. Implemented by `Cluster`."""

    nodes: dict[str, SimulatedNode]
    store: SimulatedStore | None
    installed_version: int

    def configured_for(self, node: SimulatedNode) -> list[Member]: ...
    def subscribers(self, publisher: str, topic: bytes) -> list[str]: ...
    def restart(self, node: SimulatedNode) -> None: ...
    def on_start_failed(self, node: SimulatedNode, error: Exception) -> None: ...
    def on_disk_error(self, node: SimulatedNode, error: Exception) -> None: ...
    def on_full(self, node: SimulatedNode) -> None: ...
    def on_stop(self, node: SimulatedNode, reason: Failure) -> None: ...


class SimulatedNode:
    """`life` changes at every start and stop, which invalidates events scheduled earlier.

    `ran_s` is the process's running time. On that scale, `heard` has the last frame from each peer
    and `led_since_s` the start of each leadership.
    """

    def __init__(
        self,
        name: str,
        scenario: Scenario,
        scheduler: Scheduler,
        network: Network,
        trace: Trace,
        host: Host,
        observer: Observer,
    ) -> None:
        self.scenario = scenario
        self.scheduler = scheduler
        self.network = network
        self.trace = trace
        self.host = host
        self.observer = observer
        self.name = name
        self.random = scenario.stream(f"node/{name}")
        self.clock = Clock(self.random)
        self.life = 0
        self.version = host.installed_version
        """The cluster version that the process supports."""
        self.rolled_back = False
        self._screen: Screen | None = None
        self.paused_until_s = 0.0
        self.fail_in = ""
        self.ran_s = 0.0
        self.heard: dict[str, float] = {}
        self.led_since_s: dict[GroupId, float] = {}
        self.engine: Engine | None = None
        self.storage = Storage(self, self.random, scenario, scheduler)
        self._clear()

    def _clear(self) -> None:
        self._inbox: deque[Any] = deque()
        self._durable = 0
        self._stored: list[tuple[str, int, Any, Any]] = []
        self._wake_s = float("inf")
        self._busy_until_s = 0.0
        self._leaving_until_s: float | None = None
        self._linger_until_s = 0.0
        self.disk_full: Failure | None = None

    @property
    def up(self) -> bool:
        return self.engine is not None

    @property
    def paused(self) -> bool:
        return self.scheduler.now < self.paused_until_s

    def leads(self, group: int = CONTROL) -> bool:
        """Whether the node believes that it leads the group."""
        return self.engine is not None and self.engine.log.leader(group)[0] == self.name

    def now(self) -> float:
        """The time on the node's own clock."""
        return self.clock.at(self.scheduler.now)

    def health_problems(self) -> list[str]:
        """Why `/health` would not return 200; empty if it would."""
        if not self.up or self.paused:
            return [f"{self.name} does not respond"]
        return [reason.message for reason in self._health.check(self.now())]

    # Lifecycle

    def start(self) -> None:
        """Recover from disk and start, or report the error to the supervisor."""
        storage = self.storage
        self.life += 1
        self._clear()
        self.paused_until_s = 0.0
        self.version = self.host.installed_version
        disk = storage.disk
        try:
            recovered = storage.open()
            self.observer.recovered(self, recovered)
            storage.in_flight = []
            identity = Identity(disk.cluster, self.name, storage.disk.incarnation)
            assert storage.log is not None and storage.snapshots is not None
            plugins = self.scenario.plugins()
            engine = assemble(
                identity,
                plugins,
                self.scenario.settings,
                self.host.configured_for(self),
                recovered,
                self.random.getrandbits(62),
                storage.snapshots.restore,
                common_versions(versions_of(plugins), [((CLUSTER, self.version),)]),
            )
            engine.wall_clock = lambda: self.clock.wall_at(self.scheduler.now)
        except (CorruptLog, LogGone, DiskError) as error:
            storage.stop()
            self.trace.note("refuse", self.name, error)
            self.host.on_start_failed(self, error)
            return
        storage.mark_verified()
        self.engine = engine
        if self.scenario.deployment.users:
            trusted = dict.fromkeys(("admin", "operator", "raw"), INITIAL_ADMIN)
            engine.access = AccessControl(
                engine,
                plugins,
                lambda name: name.rstrip("0123456789"),
                trusted.get,
                lambda *_: None,
            )
        self._health, self._health_due = HealthMonitor(engine.log), 0.0
        self._space = SpaceMonitor(
            storage.disk,
            storage.log,
            storage.snapshots,
            execute=storage.execute,
            call_later=storage.call_later,
            on_change=self._on_space_changed,
            on_failed=self.on_disk_error,
        )
        self._maintenance = DiskMaintenance(
            storage.snapshots,
            storage.log,
            execute=storage.execute,
            clock=lambda: float("inf"),  # one chunk per turn
            schedule=lambda: self._schedule(self.scheduler.now),
            on_full=self.on_full,
            on_failed=self.on_disk_error,
        )
        self.trace.note("start", self.name, f"incarnation {storage.disk.incarnation}")
        self.heard, self.led_since_s = {}, {}
        effects = engine.start(self.now())
        self.observer.turned(self, effects)
        self._carry_out(effects)
        self._schedule(self.scheduler.now + TURN_S)

    def crash(self, *, power: bool = True) -> None:
        """Cut the power, or with `power=False` kill only the process."""
        self._end("crash" if power else "kill")
        if power:
            self.storage.lose_power()
        else:
            self.storage.kill()

    def on_disk_error(self, error: Exception) -> None:
        """Exit at once after a disk error, sending nothing more."""
        self._end("on_disk_error", str(error))
        self.storage.stop()
        self.host.on_disk_error(self, error)

    def _end(self, kind: str, why: str = "") -> None:
        assert self.engine is not None
        self.trace.note(kind, self.name, why)
        self.observer.stopping(self.engine)
        self.engine = None
        self.life += 1
        self._clear()

    def wipe(self) -> None:
        """Give the stopped node empty disks and thus a new incarnation."""
        assert self.engine is None
        self.trace.note("wipe", self.name, "")
        self.storage.replace()
        self.observer.wiped(self)

    def roll_back(
        self, disks: tuple[SimulatedDisk, SimulatedDisk], screen: Screen | None = None
    ) -> None:
        """Give the stopped node an older copy of its disks. `screen` filters its peer messages
        while `rolled_back` is set."""
        assert self.engine is None
        self.storage.disk, self.storage.snapshot_disk = disks
        self.rolled_back, self._screen = True, screen
        self.observer.wiped(self)

    def pause(self, until: float) -> None:
        """Suspend the process. Frames queue up and writes in flight complete."""
        self.trace.note("pause", self.name, f"until {until:.6f}")
        self.paused_until_s = until
        self._schedule(until)

    def resume(self) -> None:
        if self.paused:
            self.paused_until_s = self.scheduler.now
            self._schedule(self.scheduler.now)

    def run_at(self, rate: float) -> None:
        """Change the clock rate."""
        self.clock.run_at(rate, self.scheduler.now)
        self._schedule(self.scheduler.now)

    def leave(self) -> None:
        """Start a graceful stop (SIGTERM)."""
        if self._leaving_until_s is None:
            self._leaving_until_s = self.scheduler.now + TRANSFER_WAIT_S
            self._schedule(self.scheduler.now)

    def receive(self, sender: str, frame: Any) -> None:
        if self.engine is None or len(self._inbox) >= INBOX_FRAMES:
            return
        self._inbox.append((sender, frame))
        self._schedule(self.scheduler.now)

    def _on_stored(self, life: int, task: tuple[str, int, Any, Any], outcome: Any) -> None:
        """A task for the external store completed or timed out."""
        if life == self.life:
            plugin, group, _, token = task
            self._stored.append((plugin, group, token, outcome))
            self._schedule(self.scheduler.now)

    # The `StorageListener` interface

    def durable(self, write_number: int, records: Sequence[Record]) -> None:
        self.observer.durable(self, records)
        self._durable = write_number
        if self.engine is None or self.engine.log.awaits_disk():
            self._schedule(self.scheduler.now)

    def on_long(self, groups: list[GroupId]) -> None:
        self._maintenance.on_long(groups)

    def on_full(self, error: DiskFull) -> None:
        self._space.on_full(error)
        self.host.on_full(self)

    def _on_space_changed(self, failure: Failure | None) -> None:
        assert self.engine is not None
        self.engine.refusing = self.disk_full = failure
        self._schedule(self.scheduler.now)

    # Turns

    def _schedule(self, at: float) -> None:
        at = max(at, self._busy_until_s, self.paused_until_s)
        if at < self._wake_s:
            self._wake_s = at
            self.scheduler.at(at, self._turn, self.life, at)

    def _turn(self, life: int, at: float) -> None:
        if life != self.life or at != self._wake_s:
            self.scheduler.events -= 1  # a superseded timer is not an event
            return
        self._wake_s = float("inf")
        engine = self.engine
        if engine is None:
            return
        if self.scheduler.now < self.paused_until_s:
            self._schedule(self.paused_until_s)
            return
        before = engine.now
        engine.begin(self.now())
        self.ran_s += min(engine.now - before, RAN_MAX_S)
        if self._durable:
            engine.durable(self._durable)
            self._durable = 0
        self._maintenance.deliver(engine)
        stored, self._stored = self._stored, []
        for answer in stored:
            engine.stored(*answer)
        inbox = self._inbox
        frames = min(len(inbox), FRAMES_A_TURN)
        for _ in range(frames):
            self._take(engine, *inbox.popleft())
        if self._leaving_until_s is not None:
            self._transfer_leaderships(engine)
        if self.disk_full is not None:
            self._maintenance.hand_over(engine)
        effects = engine.end()
        self._busy_until_s = self.scheduler.now + TURN_S + frames * FRAME_S
        self.observer.turned(self, effects)
        self._carry_out(effects)
        if self.engine is None:
            return
        if self._leaving_until_s is not None and self._may_leave():
            self._end("stop")
            self.storage.close()
            self.host.restart(self)
            return
        if engine.now >= self._health_due:
            self._health_due = engine.now + POLL_S
            self._health.check(engine.now)
        self._maintenance.work(self.scheduler.now)
        if inbox or self._durable:
            self._schedule(self.scheduler.now)
        resume = self._maintenance.deadline()
        if resume is not None:
            self._schedule(resume)
        deadline = engine.deadline()
        if deadline is not None:
            self._schedule(max(self.clock.when(deadline), self.scheduler.now))

    def _transfer_leaderships(self, engine: Engine) -> None:
        if not engine.log.transfer():
            self._linger_until_s = self.scheduler.now + LINGER_S

    def _may_leave(self) -> bool:
        """Whether the transfers have finished or timed out, and all writes are complete."""
        assert self._leaving_until_s is not None
        until_s = min(self._leaving_until_s, self._linger_until_s)
        if self.scheduler.now >= until_s and self.storage.idle:
            return True
        self._schedule(self.scheduler.now + 0.01)
        return False

    def _take(self, engine: Engine, sender: str, frame: Any) -> None:
        ours = engine.identity.cluster
        if type(frame) is Frame:
            plugin, theirs, envelope = frame
            if theirs and ours and theirs != ours:
                if type(envelope) is PeerFrame:
                    engine.log.on_foreign_frame(envelope.sender, theirs)
                return
        else:
            try:
                plugin, theirs, envelope = self.scenario.codec.decode(
                    frame, ours, KINDS, first_contact=True
                )
            except Malformed as malformed:
                assert malformed.reason == "cluster", malformed
                report_foreign(self.scenario.codec, engine, frame)
                return
        if type(envelope) is PeerFrame:
            self.heard[envelope.sender] = self.ran_s
            messages: Sequence[Message] = envelope.messages
            if self.rolled_back and self._screen is not None:
                messages = self._screen(envelope.sender, messages)
            engine.receive(
                envelope.sender,
                envelope.incarnation,
                envelope.to_incarnation,
                plugin,
                messages,
                foreign=theirs != ours,
            )
        elif type(envelope) is Publish:
            if theirs == ours:
                engine.receive(envelope.sender, envelope.incarnation, 0, plugin, envelope.messages)
        else:
            assert type(envelope) is Ask
            engine.ask(
                Request(
                    plugin,
                    envelope.client,
                    envelope.session,
                    envelope.group,
                    envelope.done_below,
                    envelope.not_after_us,
                    envelope.sequences,
                    envelope.operations,
                    sender,
                    principals=envelope.principals,
                )
            )

    # Effects

    def _carry_out(self, effects: Effects) -> None:
        if effects.cluster is not None:
            self.storage.disk.cluster = effects.cluster
        for event, reason in effects.warnings:
            self.trace.note("warning", self.name, f"{event}: {reason}")
        if effects.stop is not None:
            self.host.on_stop(self, effects.stop)
            return
        leaving = self._frames(effects) if effects.messages or effects.answers else []
        if effects.hints:
            leaving += self._hints(effects)
        if effects.published:
            leaving += self._published(effects)
        if self.fail_in and self._fails_in(effects):
            # Lose power between two effects: some frames are sent and no write has begun.
            self.fail_in = ""
            leaving = leaving[: self.random.randint(0, len(leaving))]
            self._leave(leaving)
            self.crash()
            self.host.restart(self)
            return
        if effects.records:
            try:
                self.storage.submit(effects.write_number, effects.records)
            except DiskError as error:
                self._leave(leaving[: self.random.randint(0, len(leaving))])
                self.on_disk_error(error)
                return
        if effects.disk_tasks:
            self._maintenance.submit(effects.disk_tasks)
        for task in effects.store_tasks:
            assert self.host.store is not None, "this run has no external store"
            reply = partial(self._on_stored, self.life, task)
            self.host.store.submit(self.name, task[1], task[2], reply)
        if leaving:
            self._leave(leaving)

    def _fails_in(self, effects: Effects) -> bool:
        if self.fail_in == "turn":
            return True
        if self.fail_in == "write":
            return bool(effects.records)
        return any(isinstance(record, StateRecord) for record in effects.records)

    def _leave(self, leaving: list[tuple[str, Any]]) -> None:
        send, at = self.network.send, self.scheduler.now + TURN_S
        for to, frame in leaving:
            send(at, self.name, to, frame)

    def _frames(self, effects: Effects) -> list[tuple[str, Any]]:
        assert self.engine is not None
        identity, log = self.engine.identity, self.engine.log
        cluster = identity.cluster
        codec, leaving = self.scenario.codec, []
        for (to, plugin), messages in effects.messages.items():
            heard = log.recorded_incarnation(to) or 0
            if self.scenario.drawn.encode:
                frames: Sequence[Any] = codec.encode_peer(
                    plugin, cluster, self.name, identity.incarnation, heard, messages
                )
            else:
                envelope = PeerFrame(self.name, identity.incarnation, heard, messages)
                frames = (Frame(plugin, cluster, envelope),)
            leaving += [(to, frame) for frame in frames]
        for request, results in effects.answers:
            for answer in codec.encode_answer(
                request.plugin, cluster, request.group, request.sequences, results
            ):
                leaving.append((request.route, answer))
        return leaving

    def _hints(self, effects: Effects) -> list[tuple[str, Any]]:
        assert self.engine is not None
        cluster, encode = self.engine.identity.cluster, self.scenario.codec.encode_tell
        return [
            (route, frame)
            for (route, plugin), hints in effects.hints.items()
            for frame in encode(plugin, cluster, hints)
        ]

    def _published(self, effects: Effects) -> list[tuple[str, Any]]:
        """One copy per subscriber, so that each can be lost independently."""
        assert self.engine is not None
        identity, leaving = self.engine.identity, []
        for (plugin, topic), messages in by_topic(effects).items():
            said = (self.name, identity.incarnation, 0, messages)  # gaps are not tracked here
            encoded = self.scenario.codec.encode_publish(plugin, identity.cluster, *said)
            plain = Frame(plugin, identity.cluster, Publish(*said))
            for to in self.host.subscribers(self.name, topic):
                decoded = to in self.host.nodes and not self.scenario.drawn.encode
                leaving.append((to, plain if decoded else encoded))
        return leaving


def engines_of(nodes: Mapping[str, SimulatedNode]) -> list[Engine]:
    """The engines of the nodes that are up."""
    return [node.engine for node in nodes.values() if node.engine is not None]
