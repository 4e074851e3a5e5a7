"""Records queue histories and checks them with the same checker as chaos runs."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from .....nodes.engine.engine import Engine
from .....protocols.common.scopes import scoped
from .....protocols.placement.ring import partition_of
from .....protocols.plugin import Moment
from .....protocols.queue.messages import LostFile, QueueSettings
from .....protocols.queue.state.queue import Queue
from .....protocols.queue.state.records import Record as Message
from .....protocols.queue.state.records import SealedRow
from ...histories.history import Value
from ...histories.job_edits import JobEdits
from ...histories.queues import Order, check_queue
from ..mix import LONG_LEASE_US
from ..node import SimulatedNode, engines_of, is_loaded
from ..scheduler import Scheduler
from ..violation import Violation
from .base import Checker, Client, History
from .bodies import body_of
from .shadow import Committed


def _describe(queue: Queue) -> str:
    leased = [
        (held.row.body.decode() or str(held.id)) + ("" if held.begun else " (not begun)")
        for held in queue.store.leased.values()
    ]
    return f"{queue.name} has {queue.store.length} waiting and {len(leased)} leased {leased[:5]}"


def _ids_in(queue: Queue, lost: LostFile) -> list[str]:
    store = queue.store
    uses = store.shared.files.uses
    rows = [*store.fresh_rows(), *((record.id, record.row) for record in store.records())]
    return [
        str(message)
        for message, row in rows
        if type(row) is SealedRow
        and uses[row.file].file.number == lost.number
        and row.block in lost.blocks
    ]


class QueueChecker(Checker):
    def __init__(
        self,
        nodes: Mapping[str, SimulatedNode],
        scheduler: Scheduler,
        committed: Committed,
        settings: Mapping[str, QueueSettings],
        partitions: int,
    ) -> None:
        self.nodes = nodes
        self.scheduler = scheduler
        self.committed = committed
        self.names = list(settings)
        self._long = [name for name, of in settings.items() if of.visibility_us == LONG_LEASE_US]
        self.partitions = partitions
        self.log = History(scheduler)
        self.counts = dict.fromkeys(("put", "delivered", "redelivered", "acknowledged"), 0)
        self.puts_in_flight: dict[Client, int] = {}
        self.resting: dict[Client, bool] = {}
        """Whether a client's consumer is taking a break with messages in its prefetch buffer."""
        self.bodies = 0
        self.has_mislaid_file = False
        self.discarding: set[str] = set()
        """The queues whose dead letters an operator may have discarded."""
        self.unordered: set[str] = set()
        """The queues whose groups may run several jobs at once."""
        self._listed_as_lost: dict[tuple[str, int], int] = {}
        """How many messages an operator agreed to lose, by queue and body file."""
        self._given_up: dict[str, set[str]] = {name: set() for name in self.names}
        """By queue: the ids of the messages that an operator has agreed to lose."""

    def body(self) -> str:
        self.bodies += 1
        return f"m{self.bodies}"

    def allow_loss(self, lost: LostFile) -> None:
        """Excuse the messages in these blocks, but only of the queues that were listed."""
        for name, count in lost.queues:
            listed = self._listed_as_lost.get((name, lost.number), 0)
            self._listed_as_lost[name, lost.number] = max(listed, count)
            if name not in self._given_up:
                continue  # another workload's
            for engine in engines_of(self.nodes):
                if (queue := self._queue(engine, name)) is not None:
                    self._given_up[name].update(_ids_in(queue, lost))

    def listed_as_lost(self, name: str) -> int:
        return sum(count for (queue, _), count in self._listed_as_lost.items() if queue == name)

    def _excused(self, name: str, edits: JobEdits) -> list[Value]:
        """The unacknowledged bodies that an operator or an edit may have removed."""
        notes = self.log.of(name)
        acked = {n.arguments["body"] for n in notes if n.action == "ack" and n.outcome == "done"}
        removed = [n for n in notes if n.action == "put" and n.result in self._given_up[name]]
        if name in self.discarding:
            removed += [n for n in notes if n.action == "reject" and n.outcome != "refused"]
        bodies = [note.arguments["body"] for note in removed] + edits.excused()
        return [body for body in bodies if body not in acked]

    def left(self) -> list[str]:
        """The queues that hold anything but dead letters and the long jobs of crashed workers."""
        return [name for name in self.names if not self._is_drained(name)]

    def coming(self) -> bool:
        """Whether a put is in flight. Consumers must not stop before it completes."""
        return any(count and not client.crashed for client, count in self.puts_in_flight.items())

    def prefetched(self) -> bool:
        """Whether a job will begin from a prefetch buffer soon."""
        return any(rests and not client.crashed for client, rests in self.resting.items())

    def undone(self) -> str:
        """Describe the queues that are not drained, or return ""."""
        left = [_describe(queue) for name in self.left() for queue in self.current(name)[:1]]
        return f"queues are not drained: {'; '.join(left)}" if left else ""

    def current(self, name: str) -> list[Queue]:
        """The queue on each up-to-date replica that has it."""
        found = [self._queue(engine, name) for engine in self._up_to_date(name)]
        return [queue for queue in found if queue is not None]

    def latest(self, name: str) -> tuple[Queue, Moment] | None:
        """The queue on an up-to-date replica, and that replica's last operation."""
        for engine in self._up_to_date(name):
            if (queue := self._queue(engine, name)) is not None:
                return queue, engine.replicas[self._group(name)].moment
        return None

    def _up_to_date(self, name: str) -> list[Engine]:
        """A node that just restarted has applied little."""
        group = self._group(name)
        committed = len(self.committed.get(group, ()))
        return [
            engine
            for engine in engines_of(self.nodes)
            if is_loaded(engine, group) and engine.replicas[group].applied >= committed
        ]

    def _is_drained(self, name: str) -> bool:
        return bool(self._up_to_date(name)) and all(
            not queue.store.length and len(self._abandoned(queue)) == len(queue.store.leased)
            for queue in self.current(name)
        )

    def _abandoned(self, queue: Queue) -> list[Message]:
        """The jobs of crashed workers whose leases outlast the run. Any other lease must end."""
        if queue.name not in self._long:
            return []
        crashed = [scoped(0, each.core.client) for each in self.puts_in_flight if each.crashed]
        leased = queue.store.leased.values()
        return [held for held in leased if held.begun and scoped(0, held.client) in crashed]

    def _group(self, name: str) -> int:
        return partition_of(name, self.partitions)

    def _queue(self, engine: Engine, name: str) -> Queue | None:
        replica = engine.replicas.get(self._group(name))
        table: Any = replica.machines["queue"] if replica is not None else None
        return table.queues.get(name) if table is not None else None

    def verify(self) -> None:
        """Check the complete histories."""
        for name in self.names:
            remaining: list[Any] = []
            for engine in engines_of(self.nodes):
                queue = self._queue(engine, name)
                if queue is not None:
                    kept = (*queue.store.dead.values(), *self._abandoned(queue))
                    group = self._group(name)
                    table = engine.replicas[group].machines["queue"]
                    remaining = [
                        body_of(self.nodes, group, table, held).decode()
                        for held in kept
                        if str(held.id) not in self._given_up[name]
                    ]
            end = self.log.begin("the end", name, "remaining")
            edits = JobEdits(self.log.of(name), remaining.copy())
            remaining += self._excused(name, edits)
            for queue in self.current(name)[:1]:
                if queue.dropped:
                    raise Violation(f"{name} dropped {queue.dropped} dead letters")
            self.log.done(end, remaining)
            order: Order = "none" if name in self.unordered else "groups"
            verdict = check_queue(self.log.of(name), order=order)
            for violation in edits.check().violations + verdict.violations:
                raise Violation(f"{name}: {violation.kind}: {violation.text}")
            for count in self.counts:
                self.counts[count] += getattr(verdict, count)
