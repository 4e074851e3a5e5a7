"""Remembers that the cluster has just failed to answer, so that timeouts do not add up."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterator

from ....bus.timers import monotonic
from ...cache.cache import AsyncCache
from ...errors import NO_RESPONSE_ERRORS, Unavailable
from ...runtime.channel import Channel, on_loop
from ...runtime.sync_api import blocking

REMEMBER_S = 5.0
PROBE_S = 0.2
JUST_FAILED = "the cluster has just failed to answer; try 'coterie status'"


class Outage:
    """Lets retries, cleanup and other work that follows a timeout skip a second wait."""

    def __init__(self, channel: Channel, probed_cache: str) -> None:
        self._impl = self  # for `blocking`
        self._channel = channel
        self._cache = AsyncCache(
            channel.driver, probed_cache, near=0, consistency="linearizable", codec=None
        )
        self._until = 0.0

    @property
    def ongoing(self) -> bool:
        return monotonic() < self._until

    def note(self) -> None:
        """Record that a call has used up its timeout."""
        self._until = monotonic() + REMEMBER_S

    def check(self) -> None:
        """After a recent timeout, raise `Unavailable` unless the cluster responds at once."""
        if self.ongoing and not self._responds():
            raise Unavailable(JUST_FAILED)

    @contextlib.contextmanager
    def watch(self) -> Iterator[None]:
        """Note a timeout in the block, and raise it."""
        try:
            yield
        except NO_RESPONSE_ERRORS as error:
            if str(error) != JUST_FAILED:
                self.note()
            raise

    @on_loop()
    async def _probe(self) -> bool:
        try:
            await asyncio.wait_for(self._cache.get("exchanges"), PROBE_S)
        except (TimeoutError, *NO_RESPONSE_ERRORS):
            return False
        return True

    _responds = blocking(_probe)
