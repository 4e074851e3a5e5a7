"""Spreads the sending of large values over turns, and holds them back while the sockets are full.

A read's size is not known when it is admitted, and many reads can complete at once, as when they
wait for one key. Receivers take turns. Small messages overtake the waiting ones, as they may on any
network.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Container, Hashable, Sequence
from typing import Any, NamedTuple

from ...protocols.allowances import Allowance
from ...protocols.common.load import value_bytes
from ...protocols.errors import OVERLOADED, Code
from ...protocols.plugin import Failure, Query, Request
from ..engine.engine import Effects

REFUSED = Failure(
    Code.BUSY, "too many large values wait to be sent; read less at once, or retry", (OVERLOADED,)
)


class OutputLimits(NamedTuple):
    """A turn sends `turn_bytes` of the messages whose values exceed `small_bytes`."""

    small_bytes: int = 16 << 10
    turn_bytes: int = 4 << 20


class _Waiting(NamedTuple):
    """One item of the list `key` in the field `field` of `Effects`. Responses have no key."""

    field: str
    key: Any
    item: Any
    size: int


class BulkOutput:
    """`pace` must see the effects of every turn. It looks only at the output of `plugins`.

    `can_send` tells whether the sockets take a frame of a size for a client's route. `unsent` is
    their allowance.

    The second half of `waiting` is only for receivers that do not wait yet. Beyond its limit, reads
    are refused. Other messages are dropped, and their receivers ask again.
    """

    def __init__(
        self,
        limits: OutputLimits,
        plugins: Container[str],
        can_send: Callable[[Any, int], bool],
        waiting: Allowance,
        unsent: Allowance,
    ) -> None:
        self._plugins = plugins
        self._limits = limits
        self._can_send = can_send
        self.waiting_bytes = 0
        self.is_blocked = False
        """Whether all that waits is waiting for the sockets, and not for the next turn."""
        self._waiting: dict[Hashable, deque[_Waiting]] = {}
        """By client route or peer, the next one first."""
        self._bytes_left = 0
        self._dropped = 0
        self._refused: list[Request] = []
        self._allowance = waiting
        self._turn_bytes = limits.turn_bytes
        waiting.count(lambda: self.waiting_bytes)
        unsent.follow(self._on_unsent_limit)

    def _on_unsent_limit(self, limit: int) -> None:
        """A turn's output must fit into the quarter of the sockets' limit that waiting leaves."""
        self._turn_bytes = min(self._limits.turn_bytes, limit // 4)

    def pace(self, effects: Effects) -> int:
        """Take the excess out of `effects`, and add what is due. Return the number dropped."""
        self._bytes_left = self._turn_bytes
        self._dropped = 0
        if effects.responses:
            effects.responses = [
                response
                for response in effects.responses
                if response[0].plugin not in self._plugins
                or self._passes(response[0].route, "responses", None, response, response[1])
            ]
        if effects.notifications:
            self._filter("notifications", effects.notifications)
        if effects.messages:
            self._filter("messages", effects.messages)
        self.is_blocked = False
        if self._waiting:
            self._release(effects)
        while self._refused:
            request = self._refused.pop()
            effects.responses.append((request, [REFUSED] * len(request.operations)))
        return self._dropped

    def _filter(self, field: str, batches: dict[tuple[Any, str], list[Any]]) -> None:
        for key in list(batches):
            if key[1] not in self._plugins:
                continue
            kept = [one for one in batches[key] if self._passes(key[0], field, key, one, (one,))]
            if kept:
                batches[key] = kept
            else:
                del batches[key]

    def _passes(
        self, receiver: Hashable, field: str, key: Any, item: Any, messages: Sequence[Any]
    ) -> bool:
        size = value_bytes(messages)
        if size <= self._limits.small_bytes:
            return True
        waiting = _Waiting(field, key, item, size)
        is_next = not self._waiting or (self.is_blocked and receiver not in self._waiting)
        if is_next and self._bytes_left > 0 and self._may_send(receiver, waiting):
            self._bytes_left -= size
            return True
        limit_bytes = self._allowance.limit // (2 if receiver in self._waiting else 1)
        if self.waiting_bytes < limit_bytes:
            self._waiting.setdefault(receiver, deque()).append(waiting)
            self.waiting_bytes += size
        elif key is None and all(isinstance(one, Query) for one in item[0].operations):
            self._refused.append(item[0])
        else:
            self._dropped += 1
        return False

    def _may_send(self, receiver: Hashable, waiting: _Waiting) -> bool:
        """Windows bound what goes to peers."""
        return waiting.field == "messages" or self._can_send(receiver, waiting.size)

    def _release(self, effects: Effects) -> None:
        blocked = {}
        while self._waiting and self._bytes_left > 0:
            receiver = next(iter(self._waiting))
            waiting = self._waiting.pop(receiver)
            if not self._may_send(receiver, waiting[0]):
                blocked[receiver] = waiting
                continue
            first = waiting.popleft()
            if waiting:
                self._waiting[receiver] = waiting
            self._bytes_left -= first.size
            self.waiting_bytes -= first.size
            if first.key is None:
                effects.responses.append(first.item)
            else:
                getattr(effects, first.field).setdefault(first.key, []).append(first.item)
        self.is_blocked = not self._waiting
        self._waiting = blocked | self._waiting
