"""The schedules of one queue, which put a message at each of their times.

A schedule stores only its next run. Nodes may have different time zone data, so the leader computes
each such time (`delivery/schedule_runs.py`), and the log carries it.
"""

from __future__ import annotations

from heapq import nsmallest

from msgspec.structs import replace

from ...errors import Code
from ...plugin import Failure
from ..messages import SCHEDULE_HEADER, Row, RunSchedule, ScheduleList, ScheduleRow
from .last_runs import LastRuns
from .records import STEP, header_overhead, size, text_memory
from .store import MessageStore
from .usage import Usage

SCHEDULES_MAX = 10_000
"""Of one queue."""

SCHEDULE_BYTES = 900
"""Memory of a schedule and of the leader's timer, besides its texts."""

LISTED_BYTES = 1 << 20

_TOO_MANY = Failure(Code.NO_ROOM, f"the queue has {SCHEDULES_MAX} schedules; unschedule some")


class Schedules:
    """`by_name`, including its order, `local_times` and `failures` are replicated state."""

    __slots__ = ("_usage", "by_name", "failures", "last_runs", "local_times")

    def __init__(self, usage: Usage) -> None:
        self.by_name: dict[str, ScheduleRow] = {}
        self.local_times: dict[str, int] = {}
        """The local time of the next run, for the jobs with a fixed time."""
        self.failures: dict[str, str] = {}
        """Why a leader found no next run."""
        self.last_runs = LastRuns(usage)
        self._usage = usage

    def declare(self, new: ScheduleRow, local_s: int, number: int) -> ScheduleRow | Failure:
        """Store a schedule in the operation `number`. With its old times, it keeps its next run."""
        old = self.by_name.get(new.name)
        if old is None and len(self.by_name) >= SCHEDULES_MAX:
            return _TOO_MANY
        if old is not None and old.times == new.times:
            new = replace(old, row=new.row)
        else:
            new = replace(new, revision=number, last_id=old.last_id if old else 0)
            self.set_plan(new.name, local_s, "")
        self.store(new)
        return new

    def store(self, schedule: ScheduleRow) -> None:
        old = self.by_name.get(schedule.name)
        self._usage.add_fixed(memory_of(schedule) - (memory_of(old) if old else 0))
        self.by_name[schedule.name] = schedule

    def set_plan(self, name: str, local_s: int, failure: str) -> None:
        self.local_times.pop(name, None)
        self.failures.pop(name, None)
        if local_s:
            self.local_times[name] = local_s
        if failure:
            self.failures[name] = failure

    def first_failure(self) -> str:
        return self.failures[min(self.failures)] if self.failures else ""

    def remove(self, name: str) -> bool:
        """Return whether there was such a schedule."""
        if (old := self.by_name.pop(name, None)) is not None:
            self._usage.add_fixed(-memory_of(old))
            self.set_plan(name, 0, "")
            self.last_runs.remove(name)
        return old is not None

    def advance(self, run: RunSchedule, message: int) -> Row | None:
        """Move a schedule to its next time. Return the row to put as `message`, if any."""
        old = self.by_name.get(run.name)
        if old is None or (old.revision, old.next_us) != (run.revision, run.due_us):
            return None
        last_id = message if run.puts else old.last_id
        self.by_name[run.name] = replace(old, next_us=run.next_us, last_id=last_id)
        self.set_plan(run.name, run.local_s, run.failure)
        headers = (*old.row.headers, (SCHEDULE_HEADER, run.name))
        return replace(old.row, headers=headers, wall_us=run.due_us) if run.puts else None

    def page(self, after: str, store: MessageStore) -> ScheduleList:
        """The next schedules by name."""
        names = nsmallest(STEP + 1, (name for name in self.by_name if name > after))
        rows: list[ScheduleRow] = []
        total = 0
        for name in names[:STEP]:
            if total < LISTED_BYTES:
                rows.append(self.by_name[name])
                total += memory_of(rows[-1])
        last_runs = tuple(self.last_runs.describe(row.name, store) for row in rows)
        return ScheduleList(tuple(rows), len(rows) < len(names), last_runs)

    def memory(self) -> int:
        return sum(map(memory_of, self.by_name.values())) + self.last_runs.memory()


def memory_of(schedule: ScheduleRow) -> int:
    row = schedule.row
    texts = (schedule.name, schedule.cron, schedule.timezone, row.group)
    return SCHEDULE_BYTES + sum(map(text_memory, texts)) + size(row) + header_overhead(row)
