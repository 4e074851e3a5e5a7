"""The queue plugin: validates requests, enforces the memory limit and proposes expiries.

Each partition this node leads has a `Dispatcher` that delivers messages. Only the leader checks
deadlines. It proposes what it finds, and the table checks again when the entry is applied.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import partial
from typing import Any, ClassVar, Literal

import msgspec

from ..checking import RETRY_S, Checks
from ..errors import NOT_REMEMBERED, Code
from ..plugin import (
    CONTROL,
    Command,
    Failure,
    GroupId,
    Internal,
    Message,
    NodeId,
    Query,
    Request,
    Result,
    answers,
)
from . import admission
from .consumers import ATTENDANCE_S, Hall
from .messages import (
    MESSAGES,
    ROOM,
    Attend,
    Attended,
    Await,
    Awaited,
    Came,
    Expire,
    Look,
    Looked,
    Put,
    Recall,
)
from .queue import Queue
from .records import MESSAGE_BYTES
from .serving import HandedOut, Serving
from .standing import told
from .table import NO_QUEUE, QueueTable, is_there

MEMORY_BYTES = 256 * 1024 * 1024
"""Default of `queue_memory_bytes`."""

EXPIRIES_MAX = 256
"""Deadlines proposed in one entry."""

RECALLS_MAX = 16
"""Recalls proposed in one entry."""

FOREVER = float("inf")

_FULL = Failure(
    Code.FULL,
    "the node's memory for queues is used up (queue_memory_bytes); take messages out and retry",
    (NOT_REMEMBERED,),
)


class _Admitted(msgspec.Struct):
    """Wraps the `token` of a proposal that reserved `weight` bytes of memory."""

    token: Any
    weight: int


class QueuePlugin(Serving):
    """Serves the requests in `messages.py`.

    A leader refuses puts with FULL once all queue replicas on its node use `memory_bytes`. The
    check is local, so puts accepted by other leaders can take a node over the limit.
    """

    name = "queue"
    version = 1
    placement: Literal["control", "partitioned"] = "partitioned"
    messages: Sequence[type[Message]] = MESSAGES
    checks: ClassVar[Checks] = admission.CHECKS

    def __init__(self, memory_bytes: int = MEMORY_BYTES) -> None:
        super().__init__()
        self._memory_bytes = memory_bytes
        self._proposed_bytes = 0
        self._weight = 0
        """Estimated bytes of the puts in the request being validated."""
        self._held_bytes: int | None = None
        """Memory used by all groups, cached for the turn."""
        self._refused_for_memory = False
        self._garbage = False

    def machine(self, group: GroupId) -> QueueTable | None:
        return QueueTable() if group != CONTROL else None

    # --- requests -------------------------------------------------------------------------------

    def on_request(self, request: Request) -> None:
        hall = self._halls.get(request.group)
        if (
            hall is not None
            and hall.settled
            and request.operations
            and all(type(one) is Attend for one in request.operations)
        ):
            self._answer(request.group, hall, request)
        else:
            self._weight = 0
            super().on_request(request)

    def _fault(self, request: Request, operation: Any) -> Failure | None:
        if type(operation) is not Put:
            return super()._fault(request, operation)
        weight = admission.weigh(operation)
        if isinstance(weight, Failure):
            return weight
        hall = self._halls.get(request.group)
        if hall is None:
            return None  # proposing will fail with NOT_LEADER
        if self.memory() + self._weight + weight > self._memory_bytes:
            self._refused_for_memory = True
            return _FULL
        self._weight += weight
        name = operation.queue
        hall.coming[name] = hall.coming.get(name, 0) + len(operation.rows)
        hall.stirred[name] = None
        return None

    def memory(self) -> int:
        """Estimate the memory that queues use on this node, including proposed puts."""
        if self._held_bytes is None:
            tables = (self._table(group) for group in self.port.groups() if group != CONTROL)
            self._held_bytes = sum(table.shared.bytes for table in tables)
        return self._held_bytes + self._proposed_bytes

    def _submit(self, request: Request, command: Command, token: Any) -> None:
        if self._weight:
            token = _Admitted(token, self._weight)
            self._proposed_bytes += self._weight
        super()._submit(request, command, token)

    def on_applied(self, group: GroupId, token: Any, results: Sequence[Result]) -> None:
        if type(token) is _Admitted:
            self._proposed_bytes -= token.weight
            token = token.token
        if type(token) is HandedOut:
            self._on_leased(group, token, results)
        else:
            super().on_applied(group, token, results)

    def on_failed(self, group: GroupId, token: Any, failure: Failure) -> None:
        if type(token) is _Admitted:
            self._proposed_bytes -= token.weight
            token = token.token
        if type(token) is HandedOut:
            self._take_back(token)
            self._retries[group] = self.port.now() + RETRY_S
        else:
            super().on_failed(group, token, failure)

    # --- queries --------------------------------------------------------------------------------

    def on_read(self, group: GroupId, token: Any) -> None:
        hall = self._halls.get(group)
        if hall is None:
            failure = Failure(Code.NOT_LEADER, "leadership was just lost; ask again")
            self._refuse(token, failure)
            return
        if not hall.settled:
            hall.settled = True
            self._note_absent(group, hall)
        self._answer(group, hall, token)

    def _answer(self, group: GroupId, hall: Hall, request: Request) -> None:
        answer = partial(self._answered, group, hall, request.client)
        self.port.reply(request, answers(request.operations, answer))

    def _answered(self, group: GroupId, hall: Hall, client: int, query: Any) -> Result:
        fault = self._fault_of_query(query)
        if fault is not None:
            return fault
        table = self._table(group)
        if type(query) is Attend:
            rows = [self._attend(group, hall, client, row) for row in query.rows]
            refused = next((row for row in rows if isinstance(row, Failure)), None)
            return refused or Attended(tuple(row for row in rows if isinstance(row, int)))
        if type(query) is Look:
            time_us = self.port.log_time_us(group)
            consumers = {name: len(present) for name, present in hall.queues.items()}
            return Looked(tuple(table.look(query, time_us, lambda name: consumers.get(name, 0))))
        if type(query) is Await:
            return self._await(hall, table, client, query)
        return table.query(self.port.moment(group), query)

    def _fault_of_query(self, query: Query) -> Failure | None:
        check = self.checks.get(type(query))
        return check(query) if check is not None else None

    def _await(self, hall: Hall, table: QueueTable, client: int, query: Await) -> Result:
        queue = table.queues.get(query.queue)
        if queue is None:
            return NO_QUEUE
        if self._is_there(queue, query.what, query.size, query.bytes):
            hall.end_wait(client, query.queue, query.what)
            return Awaited(True)
        until_s = self.port.now() + ATTENDANCE_S
        hall.wait(client, query, until_s)
        return Awaited(False)

    def _is_there(self, queue: Queue, what: int, count: int, total: int) -> bool:
        weight = count * MESSAGE_BYTES + total
        if what == ROOM and self.memory() + weight > self._memory_bytes:
            self._refused_for_memory = True
            return False
        return is_there(queue, what, count, total)

    # --- the turn ends --------------------------------------------------------------------------

    def flush(self) -> None:
        self._garbage = False
        halls, machine = self._halls, self.port.machine
        for group in self.port.groups():
            if group != CONTROL:
                table: Any = machine(group)
                hall = halls.get(group)
                # This runs every turn, and most turns do not touch queues.
                if table.stirred or table.has_garbage or (hall is not None and hall.stirred):
                    self._end_turn(group, hall, table)
        self._held_bytes = None

    def _end_turn(self, group: GroupId, hall: Hall | None, table: QueueTable) -> None:
        if table.has_garbage:
            table.free()
            self._garbage |= table.has_garbage
        stirred, table.stirred = table.stirred, {}
        if hall is not None and (stirred or hall.stirred):
            names = {**hall.stirred, **stirred}
            if hall.waits:
                self._end_waits(hall, table, names)
            hall.stirred = {}
            if hall.queues and hall.settled:
                self._hand_out(group, hall, table, names, self.port.now())
            hall.coming.clear()

    def _end_waits(self, hall: Hall, table: QueueTable, names: Iterable[str]) -> None:
        if self._refused_for_memory:
            self._refused_for_memory = False  # until one of them is refused again
            names = dict.fromkeys(name for name, _ in hall.waits)
        for name in names:
            queue = table.queues.get(name)
            for client, what, wait in hall.waits_of(name):
                if queue is None or self._is_there(queue, what, wait.size, wait.bytes):
                    hall.end_wait(client, name, what)
                    self.port.tell(client, Came(name, what))

    # --- leadership and time --------------------------------------------------------------------

    def on_leader(self, group: GroupId, leader: NodeId | None, term: int) -> None:
        super().on_leader(group, leader, term)
        self._halls.pop(group, None)
        if leader == self.port.node and group != CONTROL:
            self._halls[group] = Hall()

    def deadline(self) -> float | None:
        now = self.port.now()
        if self._garbage:
            return now
        wanted = FOREVER
        for group, hall in self._halls.items():
            wanted = min(wanted, self._wanted_at(group, hall, now))
        return wanted if wanted < FOREVER else None

    def _wanted_at(self, group: GroupId, hall: Hall, now: float) -> float:
        """When this partition next needs a turn."""
        table, wanted = self._table(group), FOREVER
        if (hall.stirred or table.stirred) and (hall.queues or hall.waits):
            wanted = max(now, self._retry_at(group))
            if wanted <= now:
                return now
        if hall.count or hall.waiting:
            wanted = min(wanted, hall.sweep_at)
        if group not in self._batches:
            own = min(hall.recalls.values()) if hall.recalls else FOREVER
            deadline_us = table.next_deadline_us()
            if deadline_us is not None:
                # Log time can lag the clock; an early wake-up just reschedules.
                left_us = deadline_us - self.port.log_time_us(group)
                own = min(own, now + max(0, left_us) / 1e6)
            if own < FOREVER:
                wanted = min(wanted, max(own, self._retry_at(group)))
        return wanted

    def on_deadline(self) -> None:
        now = self.port.now()
        for group, hall in self._halls.items():
            if now >= hall.sweep_at and (hall.count or hall.waiting):
                hall.sweep(now)
            if group not in self._batches and now >= self._retry_at(group):
                self._propose(self._due(group, hall, now), group)

    def _due(self, group: GroupId, hall: Hall, now: float) -> list[Internal]:
        """Return the expiries and recalls to propose now."""
        due: list[Internal] = []
        table = self._table(group)
        time_us, next_us = self.port.log_time_us(group), table.next_deadline_us()
        if next_us is not None and next_us <= time_us:
            rows = table.passed(time_us, EXPIRIES_MAX)
            if rows:
                due.append(Expire(rows))
        for key in [key for key, at in hall.recalls.items() if at <= now][:RECALLS_MAX]:
            del hall.recalls[key]
            name, client, number = key
            queue = table.queues.get(name)
            leases = queue.holders.get((client, number)) if queue is not None else None
            if hall.find(key) is None and leases:
                due.append(Recall(name, client, number, max(leases)))
        return due

    # --- inspection -----------------------------------------------------------------------------

    def status(self) -> dict[str, Any]:
        """Report memory use and the queues of the partitions this node leads."""
        led = [(self._table(group), hall) for group, hall in self._halls.items()]
        times = [self.port.log_time_us(group) for group in self._halls]
        return {
            "memory_bytes": self.memory(),
            "memory_bytes_max": self._memory_bytes,
            **told([table for table, _ in led], times, [hall.queues for _, hall in led]),
        }
