"""Spreads the sending of large values over turns.

A read's size is not known when it is admitted, and many reads can complete at once, as when they
wait for one key. Until they are encoded, their responses share that value.
Receivers take turns. Small messages overtake the waiting ones, as they may on any network.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Container, Hashable, Sequence
from typing import Any, NamedTuple

from ...protocols.common.load import value_bytes
from ..engine.engine import Effects


class OutputLimits(NamedTuple):
    """A turn sends `turn_bytes` of the messages whose values exceed `small_bytes`.

    Beyond `waiting_bytes`, a receiver that already waits loses further messages, and requests them
    again.
    """

    small_bytes: int = 16 << 10
    turn_bytes: int = 4 << 20
    waiting_bytes: int = 256 << 20


class _Waiting(NamedTuple):
    """One item of the list `key` in the field `field` of `Effects`. Responses have no key."""

    field: str
    key: Any
    item: Any
    size: int


class BulkOutput:
    """`pace` must see the effects of every turn. It looks only at the output of `plugins`."""

    def __init__(self, limits: OutputLimits, plugins: Container[str]) -> None:
        self._plugins = plugins
        self._limits = limits
        self.waiting_bytes = 0
        self._waiting: dict[Hashable, deque[_Waiting]] = {}
        """By client route or peer, the next one first."""
        self._bytes_left = 0
        self._dropped = 0

    def pace(self, effects: Effects) -> int:
        """Take the excess out of `effects`, and add what is due. Return the number dropped."""
        self._bytes_left = self._limits.turn_bytes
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
        if self._waiting:
            self._release(effects)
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
        if not self._waiting and self._bytes_left > 0:
            self._bytes_left -= size
            return True
        if self.waiting_bytes >= self._limits.waiting_bytes and receiver in self._waiting:
            self._dropped += 1
        else:
            self._waiting.setdefault(receiver, deque()).append(_Waiting(field, key, item, size))
            self.waiting_bytes += size
        return False

    def _release(self, effects: Effects) -> None:
        while self._waiting and self._bytes_left > 0:
            receiver = next(iter(self._waiting))
            waiting = self._waiting.pop(receiver)
            first = waiting.popleft()
            if waiting:
                self._waiting[receiver] = waiting
            self._bytes_left -= first.size
            self.waiting_bytes -= first.size
            if first.key is None:
                effects.responses.append(first.item)
            else:
                getattr(effects, first.field).setdefault(first.key, []).append(first.item)
