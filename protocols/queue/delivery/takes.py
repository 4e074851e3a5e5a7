"""The leader's part of a `Take`: it decides whether the caller may have messages, and adds their
bodies to the response.

A declined `Take` still enters the log, with a count of 0. Only the log can tell whether another
copy of the request has leased something.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from msgspec.structs import replace

from ...plugin import Command, Result
from ..messages import Take, Taken
from ..state.records import SealedRow
from ..state.table import QueueTable
from .dispatcher import Dispatcher


class TakeProposal:
    """Wraps the `token` of a command with a `Take`."""

    def __init__(self, dispatcher: Dispatcher, command: Command, token: Any) -> None:
        self.token = token
        self._dispatcher = dispatcher
        self._command = command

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
        if queue is None:
            return taken
        held = queue.store.holders.get((self._command.client, take.consumer), {})
        records = [queue.store.leased[message] for message in held.values()]
        if len(records) != taken.count or any(type(one.row) is SealedRow for one in records):
            return taken
        deliveries = self._dispatcher.sender.describe(queue, records, [one.row for one in records])
        return Taken(taken.count, deliveries, self._dispatcher.takeable(queue))


def admit_takes(dispatcher: Dispatcher, command: Command) -> None:
    command.operations = [
        replace(one, count=0) if type(one) is Take and not dispatcher.may_take(one.queue) else one
        for one in command.operations
    ]
