"""Recognizes the operations that undo a recent result, so that no shortage of memory refuses them.

An undo is an ordinary operation, such as one that puts an item back. A refusal would lose the item.
Its type cannot be exempt, because programs send that type for other reasons too. So each replica
computes the undo of each result, as the client would. A new leader then knows it as well.
"""

from __future__ import annotations

from collections import OrderedDict
from contextlib import suppress
from typing import Any
from zlib import crc32

from ..plugin import ClientId, Failure, Message, Operation, Result
from ..traits import UNDO
from .round_trip import RoundTrip, encode_trimmed

EXPECTED_MAX = 16_384
"""A client sends an undo as soon as it has the result, so only the latest ones matter."""


class ExpectedUndos:
    """The undos that one plugin may still get on one node. They are not replicated."""

    def __init__(self, messages: RoundTrip) -> None:
        self._messages = messages
        self._counts: OrderedDict[int, int] = OrderedDict()
        """How often each may still come, by its checksum."""

    def expects(self, client: ClientId, operation: Message) -> bool:
        return bool(self._counts) and _checksum(client, encode_trimmed(operation)) in self._counts

    def on_applied(self, client: ClientId, encoded: Any, operation: Any, result: Result) -> None:
        counts = self._counts
        if counts and (arrived := _checksum(client, encoded)) in counts:
            counts[arrived] -= 1
            if not counts[arrived]:
                del counts[arrived]
        undo = UNDO.get(type(operation))
        if undo is None or isinstance(result, Failure):
            return
        with suppress(Exception):  # The client reports an `undo` that fails.
            reverse = self._messages.copy(undo(operation, result), Operation)
            expected = _checksum(client, encode_trimmed(reverse))
            counts[expected] = counts.pop(expected, 0) + 1
        if len(counts) > EXPECTED_MAX:
            counts.popitem(last=False)


def _checksum(client: ClientId, encoded: bytes) -> int:
    return crc32(encoded, client & 0xFFFF_FFFF)
