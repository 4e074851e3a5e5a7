"""What the checkers that observe clients have in common."""

from __future__ import annotations

from collections.abc import Container
from typing import Protocol

from .....clients.core.core import Core
from .....clients.core.records import Session
from .....nodes.engine.engine import Engine
from ...histories.history import Record
from ...programs.recorder import Recorder
from ..scheduler import Scheduler


class Client(Protocol):
    """A client process, as a checker sees it."""

    name: str

    @property
    def core(self) -> Core: ...
    @property
    def crashed(self) -> bool: ...
    @property
    def finishing(self) -> bool: ...
    @property
    def disturbed_s(self) -> float:
        """Until when it was frozen, or its frames were dropped or clogged."""

    def session_valid(self, session: Session) -> bool:
        """Whether the session is still valid by this client's clock."""


class History(Recorder):
    """Keeps its records in memory, in simulated time."""

    def __init__(self, scheduler: Scheduler) -> None:
        self._records: dict[int, Record] = {}
        super().__init__(lambda: int(scheduler.now * 1e9), self._keep)

    def _keep(self, record: Record) -> None:
        self._records[record.number] = record

    def of(self, key: str) -> list[Record]:
        return [record for record in self._records.values() if record.key == key]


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
