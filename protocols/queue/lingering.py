"""Holds back the settlements that no caller waits for, so that they share an entry."""

from __future__ import annotations

import msgspec

from ..plugin import Request
from .messages import ACK, ATTENDED, BEGIN, UNATTENDED, Settle
from .state.table import QueueTable

LINGER_S = 0.005
"""How long they may wait for later requests."""

LINGERING_ROWS = 32
"""That many acks or requests are worth an entry of their own. Starts are not, because their acks
tend to follow."""


class Lingering(msgspec.Struct):
    """The requests of one partition."""

    until_s: float
    requests: list[Request] = []
    rows: int = 0

    def keep(self, request: Request, rows: int) -> bool:
        """Return False if the request must be served now, after those that were kept."""
        self.rows += rows
        if self.rows < LINGERING_ROWS:
            self.requests.append(request)
        return self.rows < LINGERING_ROWS


def unattended_rows(table: QueueTable, request: Request) -> int:
    """A request's part of `LINGERING_ROWS` if nothing waits for it, otherwise 0."""
    count = 0
    for operation in request.operations:
        if not isinstance(operation, Settle) or not operation.rows:
            return 0
        queue = table.queues.get(operation.queue)
        # The rest of a message group waits for an ack.
        ungrouped = queue is not None and not queue.store.in_flight
        for row in operation.rows:
            if row.verb == BEGIN and row.argument_us != ATTENDED:
                continue
            if not (ungrouped and row.verb == ACK and row.argument_us == UNATTENDED):
                return 0
            count += 1
    return max(len(request.operations), count)
