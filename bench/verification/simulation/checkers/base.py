"""The end-of-run interface of the checkers that observe clients."""

from __future__ import annotations

from collections.abc import Container

from .....nodes.engine.engine import Engine


class Checker:
    """Workloads report results to a checker, which raises `Violation` on a wrong one."""

    def unfinished(self, engine: Engine, sessions: Container[int]) -> str:
        """Describe what must still happen before the open sessions may close, or return ""."""
        return ""

    def leftovers(self, engine: Engine) -> str:
        """Describe what remains although all clients have closed, or return ""."""
        return ""

    def verify(self) -> None:
        """Compare the final state of the nodes with what the clients saw."""
