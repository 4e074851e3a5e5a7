"""The effects that the work on body files needs from the engine."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Protocol

from ..plugin import Port
from ..replica.body_files import FileTask


class BodyPort(Port, Protocol):
    def body_task(self, task: FileTask, done: Callable[[Any], None]) -> None:
        """Run a task on the disk, after earlier ones. A later turn calls `done` with its result."""

    def warn(self, event: str, reason: str) -> None:
        """Log a condition that needs the operator's attention."""
