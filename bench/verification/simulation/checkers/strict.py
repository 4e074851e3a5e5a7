"""Checks that the clients of a strict run notice nothing."""

from __future__ import annotations

from .....clients.errors import CoterieError, Deadlock, Empty, Timeout
from .....protocols.mesi.state.machine import NO_NUMBER
from ..violation import Violation


class StrictChecker:
    """Accepts everything until it is `enabled`."""

    def __init__(self) -> None:
        self.enabled = False

    def forbid(self, what: str) -> None:
        if self.enabled:
            raise Violation(f"strict: {what}")

    def on_error(self, client: str, error: CoterieError) -> None:
        """Allow only what a program would get from an undisturbed cluster too."""
        if not isinstance(error, Timeout | Empty | Deadlock) and str(error) != NO_NUMBER.text:
            self.forbid(f"{client} gets {error!r}")
