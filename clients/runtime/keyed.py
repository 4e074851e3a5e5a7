"""Gives the operations of one request their idempotency keys; see `replica/idempotency.py`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, cast

from ...protocols.plugin import Query
from ..core.records import Call
from .channel import Channel

TARGETS_MAX = 1_024
"""The cache keys or queues that one request may change."""


def keyed(channel: Channel, digest: bytes) -> Channel:
    """Return a channel for one run of the request with this digest."""
    return cast(Channel, _KeyedChannel(channel, digest))


class _KeyedChannel:
    """Numbers the operations in their order. A repeat gets the recorded results, so it makes the
    same decisions, and goes on where an earlier run has stopped.

    Each target is counted apart, so that a further attempt at one does not renumber the others.
    """

    def __init__(self, channel: Channel, digest: bytes) -> None:
        self._channel = channel
        self._digest = digest
        self._next_steps: dict[str | None, int] = {}

    def __getattr__(self, name: str) -> Any:
        return getattr(self._channel, name)

    async def request(self, call: Call, cancel: bool = False) -> Any:
        self._number(call)
        return await self._channel.request(call, cancel)

    def submit_all(self, calls: Sequence[Call]) -> None:
        for call in calls:
            self._number(call)
        self._channel.submit_all(calls)

    def _number(self, call: Call) -> None:
        if not isinstance(call.operation, Query):
            step = self._next_steps.get(call.key, len(self._next_steps))
            self._next_steps[call.key] = step + TARGETS_MAX
            assert len(self._next_steps) <= TARGETS_MAX
            call.idempotency_key = self._digest, step
