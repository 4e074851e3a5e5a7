"""Remembers that the cluster has just failed to answer, so that timeouts do not add up."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator

from ...errors import NO_RESPONSE_ERRORS

REMEMBER_S = 5.0


class Outage:
    """Lets cleanup, and other work that may be left undone, skip its wait for the cluster."""

    def __init__(self) -> None:
        self._until = 0.0

    @property
    def ongoing(self) -> bool:
        return time.monotonic() < self._until

    def note(self) -> None:
        """Record that a call has used up its timeout."""
        self._until = time.monotonic() + REMEMBER_S

    @contextlib.contextmanager
    def watch(self) -> Iterator[None]:
        """Note a timeout in the block, and raise it."""
        try:
            yield
        except NO_RESPONSE_ERRORS:
            self.note()
            raise
