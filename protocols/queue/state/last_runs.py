"""The last run of each of a queue's schedules, and what became of it.

A message that is gone cannot say why. So an ack and a death are recorded, and any other outcome is
read from the message. One that is gone without either was cancelled, purged or dropped.
"""

from __future__ import annotations

from msgspec.structs import replace

from ..messages import RunRow, clip
from .causes import REFUSED, REJECTION, Cause
from .records import text_memory
from .store import MessageStore
from .usage import Usage

RUN_BYTES = 300
"""Memory of a run, besides the text of its failure."""

FAILURE_BYTES_MAX = 200


class LastRuns:
    """`by_schedule` is replicated state, but not its order."""

    __slots__ = ("_schedules", "_usage", "by_schedule")

    def __init__(self, usage: Usage) -> None:
        self.by_schedule: dict[str, RunRow] = {}
        self._schedules: dict[int, str] = {}
        """By the id of the run's message."""
        self._usage = usage

    def set(self, schedule: str, run: RunRow) -> None:
        self.remove(schedule)
        self.by_schedule[schedule] = run
        self._schedules[run.id] = schedule
        self._usage.add_fixed(_memory(run))

    def remove(self, schedule: str) -> None:
        if (old := self.by_schedule.pop(schedule, None)) is not None:
            del self._schedules[old.id]
            self._usage.add_fixed(-_memory(old))

    def on_ack(self, message: int, *, is_success: bool) -> None:
        self._end(message, "succeeded" if is_success else "acknowledged", "")

    def on_dead(self, message: int, cause: Cause | None, reason: str) -> None:
        if message in self._schedules:
            self._end(message, "failed", _text(cause) or clip(reason, FAILURE_BYTES_MAX))

    def _end(self, message: int, outcome: str, failure: str) -> None:
        if (schedule := self._schedules.get(message)) is not None:
            run = self.by_schedule[schedule]
            self.set(schedule, replace(run, outcome=outcome, failure=failure))

    def describe(self, schedule: str, store: MessageStore) -> RunRow | None:
        if (run := self.by_schedule.get(schedule)) is None:
            return None
        failure = _text(store.causes.live.get(run.id))
        if run.id in store.leased:
            return replace(run, outcome="running", failure=failure)
        if (record := store.unleased(run.id)) is not None:
            outcome = "retrying" if record.has_failed else "waiting"
            return replace(run, outcome=outcome, failure=failure)
        return run if run.outcome else replace(run, outcome="removed")

    def memory(self) -> int:
        return sum(map(_memory, self.by_schedule.values()))


def _memory(run: RunRow) -> int:
    return RUN_BYTES + text_memory(run.failure)


def _text(cause: Cause | None) -> str:
    if cause is None:
        return ""
    kind = "" if cause.text and cause.type in (REFUSED, REJECTION) else cause.type
    return clip(": ".join(filter(None, (kind, cause.text))), FAILURE_BYTES_MAX)
