"""A simulated node: the production engine and WAL on a simulated disk, clock and network.

It mirrors the server process: each turn drains the inbox, a turn's effects leave together, and a
graceful stop transfers leaderships first.
"""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from ....bus.codec import Ask, PeerFrame, Publish
from ....bus.frame import Kind, Malformed
from ....nodes.engine.assembly import assemble
from ....nodes.engine.engine import Effects, Engine
from ....nodes.server.sender import by_topic
from ....nodes.storage.disk import DiskError, DiskFull
from ....nodes.storage.maintenance import DiskMaintenance
from ....nodes.storage.wal import CorruptLog
from ....protocols.errors import Code
from ....protocols.plugin import CONTROL, Failure, Request
from ....protocols.records import GroupId, Identity, StateRecord
from .clock import Clock
from .storage import LogGone, Storage

if TYPE_CHECKING:
    from .simulator import World

FRAMES_A_TURN = 256
INBOX_FRAMES = 4_000
TURN_S, FRAME_S = 0.000_05, 0.000_02
"""The simulated cost of a turn and of a frame."""

RAN_MAX_S = 0.1
"""A longer gap between turns counts as a pause, not as running time."""

TRANSFER_WAIT_S, FAREWELL_S = 1.0, 0.1
"""The same values as in the server process."""

KINDS = (Kind.PEER, Kind.PUBLISH, Kind.ASK)


class Frame(NamedTuple):
    """An unencoded frame. Most runs skip encoding between nodes, for speed."""

    plugin: str
    cluster: int
    envelope: Any


class SimulatedNode:
    """`life` changes at every start and stop, which invalidates events scheduled earlier.

    `ran_s` is the process's running time. On that scale, `heard` has the last frame from each peer
    and `led_since_s` the start of each leadership.
    """

    def __init__(self, world: World, name: str) -> None:
        self.world = world
        self.name = name
        self.random = random.Random(f"{world.seed}/node/{name}")
        self.clock = Clock(self.random)
        self.life = 0
        self.paused_until_s = 0.0
        self.fail_in = ""
        self.ran_s = 0.0
        self.heard: dict[str, float] = {}
        self.led_since_s: dict[GroupId, float] = {}
        self.engine: Engine | None = None
        self.storage = Storage(self)
        self._clear()

    def _clear(self) -> None:
        self._inbox: deque[Any] = deque()
        self._durable = 0
        self._stored: list[tuple[str, int, Any, Any]] = []
        self._wake_s = float("inf")
        self._busy_until_s = 0.0
        self._leaving_until_s: float | None = None
        self._farewell_until_s = 0.0
        self.disk_full: Failure | None = None

    @property
    def up(self) -> bool:
        return self.engine is not None

    @property
    def paused(self) -> bool:
        return self.world.now < self.paused_until_s

    def leads(self, group: int = CONTROL) -> bool:
        """Whether the node believes that it leads the group."""
        return self.engine is not None and self.engine.log.leader(group)[0] == self.name

    def now(self) -> float:
        """The time on the node's own clock."""
        return self.clock.at(self.world.now)

    # Lifecycle

    def start(self) -> None:
        """Recover from disk and start, or report the error to the supervisor."""
        world, storage = self.world, self.storage
        self.life += 1
        self._clear()
        self.paused_until_s = 0.0
        disk = storage.disk
        try:
            recovered = storage.open()
            world.invariants.recovered(self, recovered)
            storage.in_flight = []
            identity = Identity(disk.cluster, self.name, storage.disk.incarnation)
            assert storage.log is not None and storage.snapshots is not None
            engine = assemble(
                identity,
                world.plugins(),
                world.settings,
                world.membership.configured_for(self),
                recovered,
                self.random.getrandbits(62),
                storage.snapshots.restore,
            )
        except (CorruptLog, LogGone, DiskError) as error:
            storage.stop()
            world.note("refuse", self.name, error)
            world.repair.refused(self, error)
            return
        storage.found_whole()
        self.engine = engine
        self._maintenance = DiskMaintenance(
            storage.snapshots,
            storage.log,
            execute=storage.execute,
            clock=lambda: float("inf"),  # one chunk per turn
            schedule=lambda: self._schedule(world.now),
            on_full=self.on_full,
            on_failed=self.fell,
        )
        self.on_long = self._maintenance.on_long
        world.note("start", self.name, f"incarnation {storage.disk.incarnation}")
        self.heard, self.led_since_s = {}, {}
        effects = engine.start(self.now())
        world.invariants.turned(self, effects)
        self._carry_out(effects)
        self._schedule(world.now + TURN_S)

    def crash(self, *, power: bool = True) -> None:
        """Cut the power, or with `power=False` kill only the process."""
        self._end("crash" if power else "kill")
        if power:
            self.storage.lose_power()
        else:
            self.storage.kill()

    def fell(self, error: Exception) -> None:
        """Exit at once after a disk error, sending nothing more."""
        self._end("fell", str(error))
        self.storage.stop()
        self.world.repair.fell(self, error)

    def _end(self, kind: str, why: str = "") -> None:
        assert self.engine is not None
        self.world.note(kind, self.name, why)
        self.world.tally(self.engine)
        self.engine = None
        self.life += 1
        self._clear()

    def wipe(self) -> None:
        """Give the stopped node empty disks and thus a new incarnation."""
        assert self.engine is None
        self.world.note("wipe", self.name, "")
        self.storage.replace()
        self.world.invariants.wiped(self)

    def pause(self, until: float) -> None:
        """Suspend the process. Frames queue up and writes in flight complete."""
        self.world.note("pause", self.name, f"until {until:.6f}")
        self.paused_until_s = until
        self._schedule(until)

    def resume(self) -> None:
        if self.paused:
            self.paused_until_s = self.world.now
            self._schedule(self.world.now)

    def run_at(self, rate: float) -> None:
        """Change the clock rate."""
        self.clock.run_at(rate, self.world.now)
        self._schedule(self.world.now)

    def leave(self) -> None:
        """Start a graceful stop (SIGTERM)."""
        if self._leaving_until_s is None:
            self._leaving_until_s = self.world.now + TRANSFER_WAIT_S
            self._schedule(self.world.now)

    def receive(self, sender: str, frame: Any) -> None:
        if self.engine is None or len(self._inbox) >= INBOX_FRAMES:
            return
        self._inbox.append((sender, frame))
        self._schedule(self.world.now)

    def store_answered(self, life: int, asked: tuple[str, int, Any, Any], outcome: Any) -> None:
        """A task for the external store completed or timed out."""
        if life == self.life:
            plugin, group, _, token = asked
            self._stored.append((plugin, group, token, outcome))
            self._schedule(self.world.now)

    # The `StorageListener` interface

    def durable(self, write_number: int) -> None:
        self._durable = write_number
        self._schedule(self.world.now)

    def on_full(self, error: DiskFull) -> None:
        """Release the reserve, which suffices to transfer leaderships and refuse requests."""
        assert self.engine is not None
        self.engine.refusing = self.disk_full = Failure(Code.DISK_FULL, str(error))
        self.storage.disk.release_reserve()
        self.world.repair.full(self)
        self._schedule(self.world.now)

    # Turns

    def _schedule(self, at: float) -> None:
        at = max(at, self._busy_until_s, self.paused_until_s)
        if at < self._wake_s:
            self._wake_s = at
            self.world.at(at, self._turn, self.life, at)

    def _turn(self, life: int, at: float) -> None:
        if life != self.life or at != self._wake_s:
            self.world.events -= 1  # a superseded timer is not an event
            return
        self._wake_s = float("inf")
        world, engine = self.world, self.engine
        if engine is None:
            return
        if world.now < self.paused_until_s:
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
            self._give_away(engine)
        if self.disk_full is not None:
            self._maintenance.hand_over(engine)
        effects = engine.end()
        self._busy_until_s = world.now + TURN_S + frames * FRAME_S
        world.invariants.turned(self, effects)
        self._carry_out(effects)
        if self.engine is None:
            return
        if self._leaving_until_s is not None and self._may_leave():
            self._end("stop")
            self.storage.close()
            world.repair.left(self)
            return
        self._maintenance.work(world.now)
        if inbox or self._durable:
            self._schedule(world.now)
        resume = self._maintenance.deadline()
        if resume is not None:
            self._schedule(resume)
        deadline = engine.deadline()
        if deadline is not None:
            self._schedule(max(self.clock.when(deadline), world.now))

    def _give_away(self, engine: Engine) -> None:
        if not engine.log.transfer():
            self._farewell_until_s = self.world.now + FAREWELL_S

    def _may_leave(self) -> bool:
        """Whether the transfers have finished or timed out, and all writes are complete."""
        assert self._leaving_until_s is not None
        until_s = min(self._leaving_until_s, self._farewell_until_s)
        if self.world.now >= until_s and self.storage.idle:
            return True
        self._schedule(self.world.now + 0.01)
        return False

    def _take(self, engine: Engine, sender: str, frame: Any) -> None:
        ours = engine.identity.cluster
        if type(frame) is Frame:
            plugin, theirs, envelope = frame
            if theirs and ours and theirs != ours:
                return
        else:
            try:
                plugin, theirs, envelope = self.world.codec.decode(
                    frame, ours, KINDS, first_contact=True
                )
            except Malformed as malformed:
                assert malformed.reason == "cluster", malformed
                return
        if type(envelope) is PeerFrame:
            self.heard[envelope.sender] = self.ran_s
            engine.receive(
                envelope.sender,
                envelope.incarnation,
                envelope.to_incarnation,
                plugin,
                envelope.messages,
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
        world = self.world
        if effects.cluster is not None:
            self.storage.disk.cluster = effects.cluster
        if effects.stop is not None:
            if effects.stop.code is not Code.REMOVED or self.name in world.membership.wanted:
                world.fail(f"{self.name} stopped: {effects.stop.text}")
            world.membership.end(self)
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
            world.repair.restart(self)
            return
        if effects.records:
            try:
                self.storage.submit(effects.write_number, effects.records)
            except DiskError as error:
                self._leave(leaving[: self.random.randint(0, len(leaving))])
                self.fell(error)
                return
        if effects.disk_tasks:
            self._maintenance.submit(effects.disk_tasks)
        for asked in effects.store_tasks:
            world.ask_store(self, asked)
        if leaving:
            self._leave(leaving)

    def _fails_in(self, effects: Effects) -> bool:
        if self.fail_in == "turn":
            return True
        if self.fail_in == "write":
            return bool(effects.records)
        return any(isinstance(record, StateRecord) for record in effects.records)

    def _leave(self, leaving: list[tuple[str, Any]]) -> None:
        send, at = self.world.network.send, self.world.now + TURN_S
        for to, frame in leaving:
            send(at, self.name, to, frame)

    def _frames(self, effects: Effects) -> list[tuple[str, Any]]:
        assert self.engine is not None
        identity, log = self.engine.identity, self.engine.log
        cluster = identity.cluster
        codec, leaving = self.world.codec, []
        for (to, plugin), messages in effects.messages.items():
            heard = log.recorded_incarnation(to) or 0
            if self.world.drawn.encode:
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
        cluster, encode = self.engine.identity.cluster, self.world.codec.encode_tell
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
            encoded = self.world.codec.encode_publish(plugin, identity.cluster, *said)
            plain = Frame(plugin, identity.cluster, Publish(*said))
            for to in self.world.subscribers(self.name, topic):
                decoded = to in self.world.nodes and not self.world.drawn.encode
                leaving.append((to, plain if decoded else encoded))
        return leaving
