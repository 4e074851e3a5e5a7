"""Queue workload: producers, and consumers that ack, nack, stall or crash.

Every body is unique, so each message can be traced. Once the faults stop, the consumers drain
everything except dead letters.
"""

from __future__ import annotations

import random
from typing import TYPE_CHECKING, Any

from .....clients.queues.core.plugin import QueueClientPlugin
from .....clients.queues.core.records import (
    Lease,
    PutRequest,
    QueueRequest,
    Receiver,
    SettleRequest,
    Subscription,
    Unsubscribe,
)
from .....protocols.errors import Code
from .....protocols.placement.ring import partition_of
from .....protocols.plugin import Failure
from .....protocols.queue.messages import (
    ACK,
    NACK,
    REJECTED,
    RELEASE,
    QueueSettings,
    Row,
    Settlement,
)
from .....protocols.queue.queue import Queue
from ...histories.history import Outcome, Record, Value
from ...histories.queues import check_queue
from ..checkers.shadow import Violation
from .base import Program
from .counter import may_have_happened

if TYPE_CHECKING:
    from .....nodes.engine.engine import Engine
    from ..client import SimulatedClient
    from ..simulator import World

NAMES = ("jobs", "mail", "logs")
VERBS = {ACK: "ack", NACK: "nack", RELEASE: "release", REJECTED: "reject"}
LEAST = 3


class Note:
    """An operation in progress, which becomes a `Record`."""

    def __init__(self, process: str, action: str, invoked: int, **arguments: Value) -> None:
        self.process = process
        self.action = action
        self.invoked = invoked
        self.arguments = arguments
        self.returned: int | None = None
        self.outcome: Outcome = "unknown"
        self.result: Value = None

    def end(self, returned: int, outcome: Outcome, result: Value | None = None) -> None:
        self.returned, self.outcome, self.result = returned, outcome, result

    def record(self, number: int, queue: str) -> Record:
        return Record(
            process=self.process, number=number, key=queue, action=self.action,
            arguments=self.arguments, invoked=self.invoked, returned=self.returned,
            outcome=self.outcome, result=self.result,
        )  # fmt: skip


class QueueWorld:
    def __init__(self, world: World) -> None:
        self.world = world
        source = random.Random(f"{world.seed}/queues")
        self.names: tuple[str, ...] = ()
        if world.drawn.groups > 1 and source.randrange(LEAST) == 0:
            self.names = NAMES[: source.randint(1, len(NAMES))]
        self.wishes = {
            name: QueueSettings(
                visibility_us=source.choice((1_000_000, 3_000_000)),
                max_deliveries=source.choice((2, 20)),
            )
            for name in self.names
        }
        self.notes: dict[str, list[Note]] = {name: [] for name in self.names}
        self.counts = dict.fromkeys(("put", "delivered", "redelivered", "acknowledged"), 0)
        self.users: list[QueueUser] = []
        self._bodies = 0

    @property
    def now_us(self) -> int:
        return round(self.world.now * 1e6)

    def body(self) -> str:
        self._bodies += 1
        return f"m{self._bodies}"

    def note(self, queue: str, process: str, action: str, **arguments: Value) -> Note:
        note = Note(process, action, self.now_us, **arguments)
        self.notes[queue].append(note)
        return note

    def left(self) -> list[str]:
        """The queues that hold anything other than dead letters."""
        return [name for name in self.names if not self._is_drained(name)]

    def coming(self) -> bool:
        """Whether a put is in flight. Consumers must not stop before it completes."""
        return any(user.putting and not user.client.crashed for user in self.users)

    def undone(self) -> str:
        """Name the queues that are not drained, or return ""."""
        left = self.left()
        return f"queues are not drained: {', '.join(left)}" if left else ""

    def _is_drained(self, name: str) -> bool:
        """Consult only up-to-date replicas: a node that just restarted has applied little."""
        group = self._group(name)
        committed = len(self.world.invariants.committed.get(group, ()))
        up_to_date = [
            engine
            for engine in self._engines()
            if group in engine.replicas and engine.replicas[group].applied >= committed
        ]
        found = [queue for engine in up_to_date if (queue := self._queue(engine, name))]
        return bool(up_to_date) and all(queue.drained() for queue in found)

    def _group(self, name: str) -> int:
        return partition_of(name, self.world.drawn.groups - 1)

    def _engines(self) -> list[Engine]:
        return [node.engine for node in self.world.nodes.values() if node.engine is not None]

    def _queue(self, engine: Engine, name: str) -> Queue | None:
        replica = engine.replicas.get(self._group(name))
        table: Any = replica.machines["queue"] if replica is not None else None
        return table.queues.get(name) if table is not None else None

    def judge(self) -> None:
        """Check the complete histories."""
        for name in self.names:
            dead: list[Any] = []
            for engine in self._engines():
                queue = self._queue(engine, name)
                if queue is not None:
                    dead = [held.row.body.decode() for held in queue.store.dead.values()]
            end = self.note(name, "the end", "remaining")
            end.end(self.now_us, "done", dead)
            records = [note.record(number, name) for number, note in enumerate(self.notes[name])]
            verdict = check_queue(records)
            for violation in verdict.violations:
                raise Violation(f"{name}: {violation.kind}: {violation.text}")
            for count in self.counts:
                self.counts[count] += getattr(verdict, count)


class QueueUser(Program):
    """Several producer and consumer loops on one client."""

    plugin = "queue"

    def __init__(self, client: SimulatedClient, source: random.Random, judgement: Any) -> None:
        super().__init__(client, source, judgement)
        self.world = client.world.queues
        self.queues = QueueClientPlugin(client.core)
        client.core.add_plugin(self.queues)
        self.world.users.append(self)
        self.putting = 0
        self._tap: Subscription | None = None

    @classmethod
    def draw(cls, world: World, source: random.Random) -> int:
        return 1 if world.queues.names else 0

    def begin(self) -> None:
        """Start the loops. At least one consumes, so that the queues drain in the end."""
        kinds = [self._put, self._get, self._iterate]
        more = [self.random.choice(kinds) for _ in range(self.random.randint(1, 3))]
        self.client.running += len(more)
        for chain in (self._get, *more):
            self.client.later(chain)

    def _submit(self, errand: QueueRequest, future: Any) -> None:
        errand.future = future
        self.queues.submit(errand, self.client.now())

    def _name(self) -> str:
        return self.random.choice(self.world.names)

    # Producing

    def _put(self) -> None:
        if self.client.finishing:
            self.client.ended()
            return
        name, world = self._name(), self.world
        rows, notes = [], []
        for _ in range(self.random.choice((1, 1, 3))):
            row = self._row()
            more: dict[str, Value] = {"group": row.group} if row.group else {}
            if row.delay_us:
                more["delay"] = row.delay_us
            if row.priority:
                more["priority"] = row.priority
            body = row.body.decode()
            notes.append(world.note(name, self.client.name, "put", body=body, **more))
            rows.append(row)
        errand = PutRequest(
            key=name, defaults=world.wishes[name], rows=tuple(rows), whole=len(rows) > 1,
            waits=self.random.random() < 0.7,
        )  # fmt: skip
        self.putting += 1
        self._submit(errand, lambda call: self._has_put(call.result, notes))

    def _row(self) -> Row:
        draw = self.random.random
        return Row(
            self.world.body().encode(),
            delay_us=round(draw() * 2e6) if draw() < 0.1 else 0,
            priority=self.random.randint(-1, 1) if draw() < 0.2 else 0,
            dedup_id=f"d{self.world._bodies}" if draw() < 0.2 else "",
            group=f"{self.client.name}/{self.random.randint(1, 2)}" if draw() < 0.4 else "",
        )

    def _has_put(self, result: Any, notes: list[Note]) -> None:
        self.putting -= 1
        now_us = self.world.now_us
        for place, note in enumerate(notes):
            if type(result) is tuple:
                note.end(now_us, "done", str(result[place]))
            elif not may_have_happened(result):
                note.end(now_us, "refused")
        self.client.later(self._put)

    # Consuming

    def _get(self) -> None:
        """Receive a batch and settle each message."""
        client, name = self.client, self._name()
        if client.finishing:
            # Waiting on empty queues too would not drain a long one in time.
            left = self.world.left()
            if not left:
                if self.world.coming():
                    client.later(self._get)
                else:
                    client.ended()
                return
            name = self.random.choice(left)
        hand = Receiver(
            key=name, defaults=self.world.wishes[name], max_messages=self.random.choice((1, 1, 4)),
            deadline=client.now() + self.random.random() * 2.0, waits=True,
        )  # fmt: skip
        self._submit(hand, lambda call: self._has_got(name, call.result, self._get))

    def _iterate(self) -> None:
        """Consume with prefetching, and sometimes leave the loop."""
        client = self.client
        if self._tap is None:
            if client.finishing:
                client.ended()
                return
            name = self._name()
            self._tap = Subscription(
                name, self.world.wishes[name], auto_extend=self.random.random() < 0.3
            )
        tap = self._tap
        if client.finishing or self.random.random() < 0.1:
            self._tap = None
            self._submit(
                Unsubscribe(key=tap.name, subscription=tap),
                lambda call: client.later(self._iterate),
            )
            return
        hand = Receiver(
            key=tap.name, defaults=tap.defaults, subscription=tap,
            deadline=client.now() + self.random.random() * 2.0, waits=True,
        )  # fmt: skip
        self._submit(hand, lambda call: self._has_got(tap.name, call.result, self._iterate))

    def _has_got(self, name: str, result: Any, go_on: Any) -> None:
        if isinstance(result, list):
            for held in result:
                told = held.delivery
                note = self.world.note(name, self.client.name, "get")
                found: dict[str, Value] = {
                    "body": told.body.decode(), "id": str(told.id), "token": told.token,
                    "deliveries": told.deliveries,
                }  # fmt: skip
                note.end(self.world.now_us, "done", found)
                self._work(name, held)
        self.client.later(go_on)

    def _work(self, name: str, held: Lease) -> None:
        """Settle the message after a think time."""
        draw = self.random.random()
        if self.client.finishing or draw < 0.7:
            verb = ACK
        elif draw < 0.95:
            verb = self.random.choice((NACK, RELEASE, REJECTED))
        else:
            self.client.after(5.0, self._settle, name, held, ACK)  # usually after the lease expired
            return
        self.client.later(self._settle, name, held, verb)

    def _settle(self, name: str, held: Lease, verb: int) -> None:
        told = held.delivery
        delay_us = round(self.random.random() * 1e6) if verb == NACK else 0
        note = self.world.note(
            name, self.client.name, VERBS[verb], body=told.body.decode(), token=told.token
        )
        row = Settlement(told.id, told.token, verb, delay_us)
        settling = SettleRequest(key=name, row=row, lease=held)

        def done(call: Any) -> None:
            result = call.result
            if result is None:
                note.end(self.world.now_us, "done", True)
                return
            if not may_have_happened(result):
                note.end(self.world.now_us, "refused")
            if not (isinstance(result, Failure) and result.code is Code.STALE_LEASE):
                # The client may still hold and extend the lease, so retry.
                self.client.later(self._settle, name, held, verb)

        if not self.client.core.closing:
            self._submit(settling, done)
