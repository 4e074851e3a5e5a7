"""A minimal simulated client that speaks the wire protocol without the client core.

It has one request in flight and retries it, under the same sequence number, until a node gives a
final response.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from ....bus.frame import Kind
from ....protocols.errors import Code
from ....protocols.placement.messages import AddMember, HandOver, RemoveMember
from ....protocols.plugin import CONTROL, Failure, Message, Result
from .checkers.locks import CountJudge
from .checkers.shadow import Violation
from .counter import AddHere, GetHere, ValueHere

if TYPE_CHECKING:
    from .simulator import World

RETRY_S = 0.3
NOT_AFTER_US = 300_000_000
"""Beyond the log time of any run, yet within the limit that nodes accept."""

SOON_US = 1_500_000
"""Short request lifetime, which exercises the expiry of deduplication records."""

ADD_US = 2_000_000
"""Lifetime of an AddMember request in log time. After that the operator sends a new one."""

AGAIN = (Code.NOT_LEADER, Code.LEADER_LOST, Code.BUSY, Code.UNKNOWN_GROUP, Code.DISK_FULL)


class Asker:
    def __init__(self, world: World, name: str, source: random.Random) -> None:
        self.world = world
        self.name = name
        self.random = source
        self.client = source.getrandbits(62) + 1
        self._sequence = 0
        self._asked: tuple[str, int, Message, Callable[[Result], None]] | None = None
        self._hint = ""
        self._not_after_us = 0

    @property
    def busy(self) -> bool:
        return self._asked is not None

    def ask(
        self,
        plugin: str,
        group: int,
        operation: Message,
        done: Callable[[Result], None],
        not_after_us: int = 0,
    ) -> None:
        """Send a request and call `done` once, with the final response."""
        assert self._asked is None
        self._sequence += 1
        self._not_after_us = not_after_us
        self._asked = (plugin, group, operation, done)
        self._send(self._sequence)

    def _send(self, sequence: int) -> None:
        if self._asked is None or sequence != self._sequence:
            return
        if self.world.asleep:
            self.world.at(self.world.awake_s, self._send, sequence)
            return
        plugin, group, operation, _ = self._asked
        names = list(self.world.nodes)
        to, self._hint = self._hint if self._hint in names else self.random.choice(names), ""
        for frame in self.world.codec.encode_ask(
            plugin, 0, self.client, 0, group, sequence, self._not_after_us, [sequence],
            [operation],
        ):  # fmt: skip
            self.world.network.send(self.world.now, self.name, to, frame)
        self.world.at(self.world.now + RETRY_S, self._send, sequence)

    def receive(self, frame: bytes) -> None:
        _, _, answer = self.world.codec.decode(frame, 0, (Kind.ANSWER,), first_contact=True)
        asked: Any = answer
        if self._asked is None or asked.sequences != [self._sequence]:
            return
        result = asked.results[0]
        if isinstance(result, Failure) and result.code in AGAIN:
            self._hint = result.detail[0] if result.detail else ""
            return  # the retry timer resends it
        done, self._asked = self._asked[3], None
        done(result)


class Operator(Asker):
    """Sends membership changes and leadership transfers, one at a time."""

    def add(self, node: str) -> None:
        def done(result: Result) -> None:
            if isinstance(result, Failure):
                if result.code is not Code.STALE_REQUEST:
                    raise Violation(f"{node} may not join: {result.text}")
                self.add(node)

        times = [n.engine.log.log_time_us(CONTROL) for n in self.world.nodes.values() if n.engine]
        not_after_us = max(times, default=0) + ADD_US
        self.ask("placement", CONTROL, AddMember(node, node, node, node), done, not_after_us)

    def remove(self, node: str, added: int, refused: Callable[[], None]) -> None:
        """Remove a node, or call `refused` if the cluster rejects that."""

        def done(result: Result) -> None:
            if isinstance(result, Failure):
                refused()

        self.ask("placement", CONTROL, RemoveMember(node, added), done)

    def hand_over(self, group: int, node: str) -> None:
        """Request a leadership transfer. A refusal is ignored."""
        self.ask("placement", group, HandOver(node), lambda result: None)


class Tallier(Asker):
    """Reads and increments the partition counters without the client core."""

    def __init__(
        self, world: World, name: str, source: random.Random, judges: dict[int, CountJudge]
    ) -> None:
        super().__init__(world, name, source)
        self.judges = judges
        self.finishing = False
        self.completed = 0
        self._pace_s = source.choice((0.02, 0.1, 0.3))
        self._hasty = source.random() < 0.5

    def work(self) -> None:
        """Start the next operation, unless the run is ending."""
        if self.finishing:
            return
        group = self.random.choice(list(self.judges))
        judge = self.judges[group]
        floor = judge.high
        if self.random.random() < 0.4:
            self.ask(
                "tally", group, GetHere(), lambda result: self._got(judge, result, floor),
                self._horizon_us(group),
            )  # fmt: skip
        else:
            amount = self.random.randint(1, 3)
            judge.indeterminate += amount
            self.ask(
                "tally", group, AddHere(amount),
                lambda result: self._added(judge, amount, result, floor),
                self._horizon_us(group),
            )  # fmt: skip

    def _horizon_us(self, group: int) -> int:
        if not self._hasty:
            return NOT_AFTER_US
        times = [n.engine.log.log_time_us(group) for n in self.world.nodes.values() if n.engine]
        return max(times, default=0) + 1 + self.random.randrange(SOON_US)

    def _got(self, judge: CountJudge, result: Result, floor: int) -> None:
        if type(result) is not ValueHere:
            raise Violation(f"{self.name} was answered {result}")
        judge.read(self.name, result.total, floor)
        self._rest()

    def _added(self, judge: CountJudge, amount: int, result: Result, floor: int) -> None:
        if isinstance(result, Failure) and result.code is Code.STALE_REQUEST:
            self._rest()  # indeterminate: an earlier copy may have been applied
            return
        if type(result) is not ValueHere:
            raise Violation(f"{self.name} was answered {result}")
        judge.added(self.name, amount, result.total, floor)
        judge.indeterminate -= amount
        self._rest()

    def _rest(self) -> None:
        self.completed += 1
        rest = self.random.expovariate(1 / self._pace_s)
        self.world.at(self.world.now + rest, self.work)
