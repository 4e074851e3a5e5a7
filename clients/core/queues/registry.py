"""Tracks and declares queues, and submits operations on them to the core."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from ....protocols.plugin import GroupId, Message
from ....protocols.queue.messages import Declared, Settle, Settled
from ...errors import CoterieError, Indeterminate
from ..calls import Deadlines
from ..core import Call, Core
from .records import PLUGIN, QueueRequest, QueueState, declaration

QUEUES_MAX = 10_000
"""Beyond this many queues, the oldest idle ones are forgotten."""

DEADLINES_MIN = 16
"""Deadlines to keep before pruning those of completed requests."""


class QueueRegistry:
    """The queues that this client uses, and the plugin's access to the core."""

    def __init__(self, core: Core) -> None:
        self.core = core
        self.queues: dict[str, QueueState] = {}
        self.on_declared: Callable[[QueueState, Declared], None] = lambda queue, declared: None
        self._declared: list[QueueState] = []
        self.deadlines = Deadlines(prune_above=DEADLINES_MIN)

    def queue(self, name: str) -> QueueState:
        found = self.queues.get(name)
        if found is None:
            if len(self.queues) >= QUEUES_MAX:
                self._evict_idle()
            found = self.queues[name] = QueueState(name, client=self.core.client)
        return found

    def _evict_idle(self) -> None:
        idle = [name for name, queue in self.queues.items() if queue.idle]
        for name in idle[: QUEUES_MAX // 10]:
            del self.queues[name]

    def group_of(self, queue: QueueState) -> GroupId:
        """Return a queue's partition, or 0 while unknown."""
        if not queue.group:
            queue.group = self.core.group_of(queue.name)
        return queue.group

    def send(
        self,
        queue: QueueState,
        operation: Message,
        done: Callable[[Call], None],
        now: float,
        waits: bool = False,
    ) -> None:
        """Submit an operation or query. `done` is called even if the core rejects it."""
        queue.in_flight += 1

        def on_response(call: Call) -> None:
            queue.in_flight -= 1
            if type(call.result) in (Declared, Settled):
                queue.response_s = self.core.last_contact_at(call.group) - call.submitted_at
            done(call)

        call = Call(PLUGIN, operation, waits=waits, key=queue.name, done=on_response)
        # A settlement without a token is a barrier, which must keep its place.
        call.is_express = type(operation) is Settle and any(row.token for row in operation.rows)
        try:
            self.core.submit(call, now)
        except CoterieError as error:
            call.result = error
            on_response(call)

    def declare(self, request: QueueRequest, now: float) -> None:
        """Create the request's queue if necessary, ahead of the next operation on it."""
        queue = request.queue
        if not queue.declared:
            queue.declared = queue.declaring = True
            operation = declaration(queue.name, request.defaults)
            self.send(
                queue, operation, lambda call: self._on_declared(queue, call), now, waits=True
            )

    def _on_declared(self, queue: QueueState, call: Call) -> None:
        result: Any = call.result
        queue.declaring = False
        if type(result) is Declared:
            queue.settings, queue.declare_error = result.settings, None
            self.on_declared(queue, result)
        elif type(result) is Indeterminate:
            # Declaring is idempotent, and waiting callers outlast an outage: try again.
            queue.declared, queue.declare_error = False, None
        else:
            queue.declared, queue.declare_error = False, result
        self._declared.append(queue)

    def finish(self, request: Call, result: object) -> None:
        if not request.completed:
            self.core.complete(request, result)

    def take_declared(self) -> list[QueueState]:
        """Return the queues whose `Declare` has succeeded or failed since the last call."""
        queues, self._declared = self._declared, []
        return queues

    def keepalive_soon(self, queue: QueueState) -> None:
        group = self.group_of(queue)
        if group and not queue.declaring:
            self.core.keepalive_soon(group)
