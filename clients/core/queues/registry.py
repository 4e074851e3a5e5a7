"""Tracks and declares queues, and submits operations on them to the core."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from ....protocols.plugin import GroupId, Message
from ....protocols.queue.messages import (
    Declared,
    DeclareSettings,
    Settle,
    Settled,
)
from ...errors import CoterieError, Indeterminate
from ..calls import Deadlines
from ..core import Call, Core
from .declarations import Defaults, PassedSettings, declare_operation, merged
from .outranked import outranked_warning
from .records import DEFAULT_SETTINGS, PLUGIN, QueueRequest, QueueState

QUEUES_MAX = 10_000
"""Beyond this many queues, the oldest idle ones are forgotten."""

DEADLINES_MIN = 16
"""Deadlines to keep before pruning those of completed requests."""


class QueueRegistry:
    """The queues that this client uses, and the plugin's access to the core."""

    def __init__(self, core: Core, warn: Callable[[str], None]) -> None:
        self.core = core
        self.warn = warn
        self.queues: dict[str, QueueState] = {}
        self._recreated: dict[QueueState, None] = {}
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
        """Create the request's queue and declare its settings if necessary, ahead of the next
        operation on it."""
        queue, defaults = request.queue, request.defaults
        queue.merge(defaults)
        if not queue.declared:
            self._send_declaration(queue, defaults, now)

    def is_declared(self, name: str, defaults: Defaults) -> bool:
        """Whether this client has declared the queue with these settings, and no others since."""
        queue = self.queues.get(name)
        if queue is None or not queue.declared or queue.declaring:
            return False
        if not isinstance(defaults, PassedSettings):
            return True
        return merged(queue.passed, defaults.declaration) is queue.passed

    def on_configured(self, name: str, defaults: Defaults, stored: Declared) -> None:
        """Record the settings of a queue that a caller has itself declared with `defaults`."""
        queue = self.queue(name)
        has_sent_others = queue.declared or queue.passed is None
        queue.merge(defaults)
        self._record(queue, stored)
        if has_sent_others:
            queue.declared, queue.declare_error = True, None

    def on_delivered(self, name: str, declared: int) -> None:
        """Notice a queue that was deleted, and created again without this client's settings."""
        queue = self.queues.get(name)
        if queue is not None and queue.expects & ~declared and not queue.declaring:
            self._recreated[queue] = None

    def flush(self, now: float) -> None:
        while self._recreated:
            self._send_declaration(self._recreated.popitem()[0], DEFAULT_SETTINGS, now)

    def _send_declaration(self, queue: QueueState, defaults: Defaults, now: float) -> None:
        if queue.passed is None:
            operation = declare_operation(queue.name, defaults)
        else:
            operation = DeclareSettings(queue.name, queue.passed)
        queue.declared = queue.declaring = True
        self.send(queue, operation, lambda call: self._on_declared(queue, call), now, waits=True)

    def _on_declared(self, queue: QueueState, call: Call) -> None:
        result: Any = call.result
        queue.declaring = False
        if type(result) is Declared:
            queue.declare_error = None
            self._record(queue, result)
        elif type(result) is Indeterminate:
            # Declaring is idempotent, and waiting callers outlast an outage: try again.
            queue.declared, queue.declare_error = False, None
        else:
            queue.declared, queue.declare_error = False, result
        self._declared.append(queue)

    def _record(self, queue: QueueState, stored: Declared) -> None:
        """Keep the settings in force, and warn once of passed ones that have no effect."""
        queue.settings = stored.settings
        warning = outranked_warning(queue, stored.outranking)
        if warning and warning != queue.warning:
            self.warn(warning)
        queue.warning = warning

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
