"""Puts and receives under an idempotency key, for the HTTP gateway.

An ordinary put shares its operation with other callers, and a lease is the leader's operation.
Neither could carry one caller's key.
"""

from __future__ import annotations

from collections.abc import Sequence

from ...protocols.plugin import Failure, Operation
from ...protocols.queue.messages import (
    DROPPING,
    Declare,
    Declared,
    LeaseRow,
    Peek,
    Peeked,
    PeekedRow,
    Put,
    QueueSettings,
    RecordedLeases,
    RecordLeases,
    Row,
    RowOptions,
    Stored,
    StoredRange,
)
from ..core.queues.records import PLUGIN, is_missing
from ..core.records import Call
from ..errors import expect
from .queue import AsyncQueue, _put_error


class KeyedQueue:
    """A queue, for the request with this digest."""

    def __init__(self, queue: AsyncQueue, digest: bytes) -> None:
        self._queue = queue
        self._name = queue.name
        self._digest = digest

    async def put(
        self, rows: tuple[Row, ...], options: tuple[RowOptions, ...] = ()
    ) -> Sequence[int]:
        """Store all rows or none, and return their ids."""
        while rows:
            result = await self._apply(Put.of(self._name, rows, options, atomic=True))
            if isinstance(result, Stored | StoredRange):
                return result.ids
            if is_missing(result):
                await self._queue._request(Declare(self._name, QueueSettings()), Declared)
            elif type(result) is not Failure or DROPPING not in result.detail:
                raise _put_error(self._name, None, result)
        return ()

    async def record(self, leases: tuple[LeaseRow, ...] = ()) -> tuple[LeaseRow, ...]:
        """Return the first leases that any run of the request has recorded, perhaps these."""
        return expect(await self._apply(RecordLeases(self._name, leases)), RecordedLeases).leases

    async def read(self, leases: tuple[LeaseRow, ...]) -> list[tuple[PeekedRow, int]]:
        """Return the message and the token of each lease that is still held."""
        unread = dict(leases)
        found: list[tuple[PeekedRow, int]] = []
        while unread:
            peek = Peek(self._name, len(unread), leases=tuple(unread.items()))
            page: Peeked = await self._queue._request(peek, Peeked, Peeked(()))
            if not page.messages:
                break
            found += [(message, unread.pop(message.id)) for message in page.messages]
        return found

    async def _apply(self, operation: Operation) -> object:
        call = Call(PLUGIN, operation, key=self._name, idempotency_key=(self._digest, 0))
        return await self._queue._channel.request(call, True)
