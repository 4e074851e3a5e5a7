"""Per-client state that belongs to the packages above the runtime."""

from __future__ import annotations

from typing import Any

from ...protocols.plugin import Message
from ..core.records import Session


class ClientState:
    """What the driver needs to know of such state. `Driver.state` creates one of each subclass."""

    def after_fork(self) -> None:
        """Give up what belongs to the earlier session, in a forked child or a reopened client."""

    def on_coordination(self, operation: Message) -> None:
        """Note a request that is submitted to the coordination plugin."""

    def needs_session(self, session: Session) -> bool:
        """Whether a client that the program has dropped must keep its session."""
        return False

    def has_unsent_writes(self) -> bool:
        """Whether closing should wait out a change of leader."""
        return False

    def on_closed(self) -> None:
        """Report what could not be completed."""


class ClientStates:
    """One client's states. Each method calls all of them, and is thread-safe."""

    def __init__(self) -> None:
        self.by_kind: dict[object, Any] = {}

    def _all(self) -> list[ClientState]:
        return list(self.by_kind.values())  # other threads may add one

    def after_fork(self) -> None:
        for state in self._all():
            state.after_fork()

    def on_coordination(self, operation: Message) -> None:
        for state in self._all():
            state.on_coordination(operation)

    def need_session(self, session: Session) -> bool:
        return any(state.needs_session(session) for state in self._all())

    def have_writes(self) -> bool:
        return any(state.has_unsent_writes() for state in self._all())

    def on_closed(self) -> None:
        for state in self._all():
            state.on_closed()
