"""A simulated client process around the production client core.

Its frames are always encoded, it has its own clock, and it can pause or crash at any point.
"""

from __future__ import annotations

import random
from collections import deque
from typing import TYPE_CHECKING, Any, TypeAlias

from ....bus.frame import Kind
from ....clients.core.core import Call, Core
from .checkers.locks import LockJudge
from .clock import Clock
from .workloads.base import Judgement, Program
from .workloads.cache import CacheUser
from .workloads.counter import Counting
from .workloads.locks import Locking
from .workloads.partitions import AtPartitions
from .workloads.queues import QueueUser
from .workloads.transactions import Transactions

if TYPE_CHECKING:
    from ....nodes.engine.engine import Engine
    from .simulator import World

Judgements: TypeAlias = dict[type[Judgement], Any]

PROGRAMS: tuple[type[Program], ...] = (
    Locking, Counting, Transactions, AtPartitions, QueueUser, CacheUser,
)  # fmt: skip
"""The order affects the random draws, so changing it changes what every seed does."""

INBOX_FRAMES = 1_000
GRACE_S = 60.0
HASTE_S = 0.02
"""Upper bound on the mean think time once the faults have stopped."""


class SimulatedClient:
    """Runs workload steps as an event loop runs tasks. `running` counts the unfinished loops."""

    def __init__(
        self, world: World, judgements: Judgements, name: str, source: random.Random
    ) -> None:
        self.world = world
        self.judgements = judgements
        self.locks = judgements[LockJudge]
        self.name = name
        self.random = source
        self.crashed = False
        self.finishing = False
        self.paused_until_s = 0.0
        self.running = 0
        self.programs: list[Program] = []
        self.completed = 0
        self.pace_s = source.choice((0.02, 0.1, 0.3))
        self.clock = Clock(source)
        self._inbox: deque[tuple[str, bytes]] = deque(maxlen=INBOX_FRAMES)
        self._wake_s = float("inf")
        self.core = Core(
            list(world.nodes),
            world.codec,
            random.Random(source.getrandbits(62)),
            plugins=list(dict.fromkeys(kind.plugin for kind in PROGRAMS)),
            name=name,
            session_ttl=source.choice((1.0, 1.0, 2.0, 3.0)),
            timeout=source.choice((0.5, 2.0, 5.0)),
        )

    def now(self) -> float:
        """The time on the client's own clock."""
        return self.clock.at(self.world.now)

    def ended(self) -> None:
        """A workload loop has finished."""
        self.running -= 1

    def start(self) -> None:
        self.core.locate(self.now())
        drawn = [kind for kind in PROGRAMS for _ in range(kind.draw(self.world, self.random))]
        for kind in drawn or [Locking]:
            self.running += 1
            source = random.Random(self.random.getrandbits(62))
            program = kind(self, source, self.judgements[kind.judged_by])
            self.programs.append(program)
            self.later(program.begin)
        self._turn()

    def receive(self, sender: str, frame: Any) -> None:
        if self.crashed:
            return
        self._inbox.append((sender, frame))
        self._turn()

    def pause(self, until: float) -> None:
        self.paused_until_s = until
        self._wake(until)

    def close(self) -> None:
        """Close the session gracefully."""
        self.core.close(self.now(), GRACE_S)
        self._turn()

    def counts_on(self, session: Any) -> bool:
        """Whether the session is still valid by this client's clock."""
        return not self.crashed and not session.lost and self.now() < session.lost_at

    def _turn(self) -> None:
        """Process received frames and timers, then send."""
        if self.crashed or self.world.now < self.paused_until_s:
            return
        core, now = self.core, self.now()
        while self._inbox:
            sender, frame = self._inbox.popleft()
            if frame[3] == Kind.PUBLISH:
                codec, cluster = self.world.codec, core.nodes.cluster
                core.subscriptions.receive(codec, cluster, b"", frame, now)
            else:
                core.receive(sender, frame, now)
        deadline = core.deadline()
        if deadline is not None and deadline <= now:
            core.on_deadline(now)
        completed = core.take_completed()
        while completed:
            for call in completed:
                if call.future is not None:
                    self.completed += 1
                    call.future(call)
            completed = core.take_completed()
        lost, core.losses = core.losses, []
        for session in (session for session in lost if session.lost):
            self.locks.lost(self.name, session.number, session.lost_at - now)
        send = self.world.network.send
        for endpoint, frame in core.flush(now):
            send(self.world.now, self.name, endpoint, frame)
        deadline = core.deadline()
        if deadline is not None:
            self._wake(max(self.world.now + 1e-6, self.clock.when(deadline)))

    def _wake(self, at: float) -> None:
        if at < self._wake_s:
            self._wake_s = at
            self.world.at(at, self._woken, at)

    def _woken(self, at: float) -> None:
        if at == self._wake_s:
            self._wake_s = float("inf")
            self._turn()
        else:
            self.world.events -= 1  # a superseded timer is not an event

    # Used by workloads

    def later(self, step: Any, *arguments: Any) -> None:
        """Run the next step after a random think time."""
        pace_s = min(self.pace_s, HASTE_S) if self.finishing else self.pace_s
        self.after(self.random.expovariate(1 / pace_s), step, *arguments)

    def after(self, seconds: float, step: Any, *arguments: Any) -> None:
        def go_on() -> None:
            if self.crashed:
                return
            if self.world.now < self.paused_until_s:
                self.world.at(self.paused_until_s, go_on)
                return
            step(*arguments)
            self._turn()

        self.world.at(self.world.now + seconds, go_on)

    def submit(self, plugin: str, operation: Any, future: Any, **settings: Any) -> Call:
        call = Call(plugin, operation, future=future, **settings)
        self.core.submit(call, self.now())
        return call


class Clients:
    """All clients of a run. A crashed client is replaced by a new one."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.judgements: Judgements = {
            judge: judge(world) for judge in dict.fromkeys(kind.judged_by for kind in PROGRAMS)
        }
        self.random = random.Random(f"{world.seed}/clients")
        self._all: dict[str, SimulatedClient] = {}
        self._closing = False

    def start(self) -> None:
        for _ in range(self.random.randint(2, 4)):
            self._add()

    def _add(self) -> None:
        name = f"client{len(self._all) + 1}"
        source = random.Random(self.random.getrandbits(62))
        client = self._all[name] = SimulatedClient(self.world, self.judgements, name, source)
        client.start()

    @property
    def completed(self) -> int:
        return sum(client.completed for client in self._all.values())

    def names(self) -> list[str]:
        return [client.name for client in self._living()]

    def _living(self) -> list[SimulatedClient]:
        return [client for client in self._all.values() if not client.crashed]

    def receive(self, sender: str, to: str, frame: Any) -> None:
        client = self._all.get(to)
        if client is not None:
            client.receive(sender, frame)

    def sessions(self) -> dict[int, None]:
        """The ids of the open sessions."""
        living = self._living()
        return {c.core.session.number: None for c in living if c.core.session is not None}

    def crash(self, source: random.Random) -> str:
        """Crash a random client and return its name."""
        client = source.choice(self._living())
        client.crashed = True
        self._add()
        return client.name

    def pause(self, source: random.Random) -> str:
        """Pause a random client and return its name."""
        client = source.choice(self._living())
        client.pause(self.world.now + source.random() * 3.0)
        return client.name

    def sleep(self, until: float) -> None:
        """Pause all clients."""
        for client in self._living():
            client.pause(max(until, client.paused_until_s))

    # Shutdown

    def finish(self) -> None:
        """Let the workloads complete what they started and start nothing new."""
        for client in self._living():
            client.finishing = True
            client.pause(0.0)

    def unfinished(self, engine: Engine) -> str:
        """Advance the shutdown and describe what is pending, or "". `engine` must be up to date."""
        living = self._living()
        busy = [client.name for client in living if client.running]
        if busy:
            return f"programs run: {', '.join(busy)}; {self.world.queues.undone()}"
        judgements = self.judgements.values()
        if not self._closing:
            waiting: str = next((text for of in judgements if (text := of.unfinished(engine))), "")
            if waiting:
                return waiting
            self._closing = True
            for client in living:
                client.close()
        if not all(client.core.closed for client in living):
            return "clients close"
        left: list[str] = [text for of in judgements if (text := of.left_over(engine))]
        return left[0] if left else ""

    def judge(self, engine: Engine) -> None:
        for judgement in self.judgements.values():
            judgement.judge(engine)
