"""The queue plugin of a partition's leader, driven turn by turn over the real table."""

from __future__ import annotations

from typing import Any

from coterie.protocols.allowances import Allowances
from coterie.protocols.plugin import Message
from coterie.protocols.queue.messages import (
    ConsumerCredit,
    CreditUpdated,
    Delivered,
    Put,
    Row,
    UpdateCredit,
)
from coterie.protocols.queue.plugin import QueuePlugin
from coterie.protocols.queue.state.table import QueueTable
from coterie.protocols.records import COMMANDS

from support.control_group import ControlGroup, DirectPort


class Harness:
    """One node that leads partition 1, turn by turn."""

    def __init__(self, allowances: Allowances | None = None, **settings: Any) -> None:
        self.group = ControlGroup(group=1)
        self.allowances = allowances or Allowances()
        self.plugin = QueuePlugin(allowances=self.allowances, **settings)
        self.port = DirectPort(self.group, self.plugin)
        self.sequence = 0
        self.elect()

    def elect(self) -> None:
        self.plugin.on_leader(1, "node1", 7)

    def request(self, *operations: Message, client: int = 7) -> list[Any]:
        """In a turn of its own; the answers of it."""
        self.send(*operations, client=client)
        self.turn()
        return self.port.responded()

    def send(self, *operations: Message, client: int = 7) -> None:
        self.port.request(operations, client=client, first=self.sequence + 1)
        self.sequence += len(operations)

    def turn(self, *, commit: bool = True) -> None:
        """As the engine does it: deadlines, flush, then what is committed is applied."""
        deadline = self.plugin.deadline()
        if deadline is not None and deadline <= self.port.clock:
            self.plugin.on_deadline()
        self.plugin.flush()
        self.port.confirm_reads()
        if commit and self.port.proposals:
            self.port.commit()
        self.table.check()

    def rest(self) -> None:
        """Turns until none is wanted now."""
        for _ in range(50):
            deadline = self.plugin.deadline()
            if not self.port.proposals and (deadline is None or deadline > self.port.clock):
                return
            self.turn()
        raise AssertionError("it does not come to rest")

    def pass_time(self, seconds: float) -> None:
        self.port.clock += seconds
        self.group.time_us += int(seconds * 1e6)

    @property
    def table(self) -> QueueTable:
        table = self.group.replica.machines["queue"]
        assert isinstance(table, QueueTable)
        return table

    def notified(self) -> list[tuple[int, int, list[bytes]]]:
        """(client, consumer, bodies) of the deliveries since this was last asked."""
        last_sent = [
            (client, notification)
            for client, notification in self.notifications()
            if isinstance(notification, Delivered)
        ]
        return [(client, h.consumer, [d.body for d in h.deliveries]) for client, h in last_sent]

    def notifications(self) -> list[tuple[int, Any]]:
        reported, self.port.notified = self.port.notified, []
        return list(reported)

    def kinds(self, entry: int = -1) -> list[str]:
        """What an entry of the log did."""
        found = self.group.log[entry]
        assert found.kind == COMMANDS
        commands = self.group.codec.decode(found.payload)
        return [type(operation).__name__ for c in commands for operation in c.operations]


def put(*bodies: bytes, name: str = "q", **row: Any) -> Put:
    return Put(name, tuple(Row(body, **row) for body in bodies))


def update_credit(
    consumer: int = 1, *, known: int = 0, credit: int = 1, waiting: int = 1, begun: bool = True,
    resend: bool = False, queue: str = "q",
) -> UpdateCredit:  # fmt: skip
    return UpdateCredit((ConsumerCredit(queue, consumer, known, credit, waiting, begun, resend),))


def come(env: Harness, consumer: int = 1, *, client: int = 7, **of: Any) -> int:
    """A consumer attends; what it was told of."""
    (credit_updated,) = env.request(update_credit(consumer, **of), client=client)
    assert isinstance(credit_updated, CreditUpdated), credit_updated
    env.rest()
    return credit_updated.last_sent[0]
