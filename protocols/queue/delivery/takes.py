"""The leader's part of a `Take`: it decides whether the caller may have messages, and adds their
bodies to the response.

A declined `Take` still enters the log, with a count of 0. Only the log can tell whether another
copy of the request has leased something.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from msgspec.structs import replace

from ...plugin import RESPONSES_BYTES, Command, Result
from ..messages import Take, Taken
from ..state.records import RECORD_BYTES, SealedRow, size
from ..state.table import QueueTable
from .dispatcher import Dispatcher


class TakeProposal:
    """Wraps the `token` of a command with a `Take`. `admit` reserves until `unreserve`."""

    def __init__(self, dispatcher: Dispatcher, command: Command, token: Any) -> None:
        self.token = token
        self._dispatcher = dispatcher
        self._command = command
        self._reserved = 0
        self._bytes_left = RESPONSES_BYTES

    def admit(self) -> None:
        self._command.operations = [
            self._admit(one) if type(one) is Take else one for one in self._command.operations
        ]

    def _admit(self, take: Take) -> Take:
        count = self._dispatcher.reserve_take(take.queue, take.count)
        self._reserved += count
        return take if count else replace(take, count=0)

    def unreserve(self) -> None:
        self._dispatcher.taking -= self._reserved

    def with_deliveries(self, table: QueueTable, results: Sequence[Result]) -> list[Result]:
        return [
            self._fill(table, take, result)
            if type(take) is Take and type(result) is Taken and result.count
            else result
            for take, result in zip(self._command.operations, results, strict=True)
        ]

    def _fill(self, table: QueueTable, take: Take, taken: Taken) -> Taken:
        """Leases may have ended or been sealed since the first copy of the request."""
        queue = table.queues.get(take.queue)
        if queue is None or self._bytes_left <= 0:
            return taken
        held = queue.store.holders.get((self._command.client, take.consumer), {})
        records = [queue.store.leased[message] for message in held.values()]
        self._bytes_left -= sum([RECORD_BYTES + size(one.row) for one in records])
        if len(records) != taken.count or any(type(one.row) is SealedRow for one in records):
            return taken
        deliveries = self._dispatcher.sender.describe(queue, records, [one.row for one in records])
        return Taken(taken.count, deliveries, self._dispatcher.takeable(queue))
