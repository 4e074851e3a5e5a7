"""Shrinks a failing history to the smallest time window that is contradictory by itself.

The window fails for any prior state and any outcome of the operations that overlap its edges.
Linearizability is prefix-closed (Herlihy & Wing 1990, §3.3), so bisection finds the first failing
response. The window starts at the latest time from which that response still fails.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Sequence

import msgspec

from .history import Record
from .linearizability import Model, Search, State

CONFIGURATIONS_MAX = 50_000


class Window(msgspec.Struct, frozen=True):
    """`records` lie within the window and `culprit` is the last of them. `reaching` overlap its
    edges. With `from_initial` the window contradicts only the object's initial state."""

    start: int
    end: int
    culprit: Record
    records: list[Record]
    reaching: list[Record]
    from_initial: bool


def explain(records: Sequence[Record], model: Model, initial: State | None = None) -> Window:
    """The window of a history that is not linearizable (`NotLinearizable.records`)."""
    begin = model.initial() if initial is None else initial
    completed = sorted((r for r in records if r.until is not None), key=lambda r: r.until or 0)

    def explained(start: int | None, end: int, state: State) -> bool:
        search = Search(within(records, start, end), model, state, CONFIGURATIONS_MAX)
        return search.run() is not False

    ends = [record.until or 0 for record in completed]
    last = _first(len(ends), lambda place: not explained(None, ends[place], begin))
    last = min(last, len(ends) - 1)
    culprit, end = completed[last], ends[last]
    starts = sorted({record.invoked for record in records if record.invoked <= culprit.invoked})
    anything = model.anything()
    good = _first(len(starts), lambda place: explained(starts[place], end, anything))
    start = starts[max(good - 1, 0)]
    inside = [r for r in within(records, start, end) if r.until is not None]
    names = {record.name for record in inside}
    reaching = [r for r in records if r.name not in names and _reaches(r, start, end)]
    own = [record for record in records if record.name in names]
    return Window(start, end, culprit, own, reaching, from_initial=good == 0)


def within(records: Sequence[Record], start: float | None, end: float) -> list[Record]:
    """Restrict a history to a window. Operations that overlap an edge become optional."""
    seen = []
    for record in records:
        if not _reaches(record, start, end):
            continue
        began = start is None or record.invoked >= start
        whole = record.until is not None and began and record.until <= end
        # An optional operation keeps its result if it takes effect.
        seen.append(record if whole else msgspec.structs.replace(record, returned=None))
    return seen


def _reaches(record: Record, start: float | None, end: float) -> bool:
    over = record.until is not None and start is not None and record.until < start
    return record.invoked <= end and not over


def _first(count: int, holds: Callable[[int], bool]) -> int:
    """The first index at which a monotone condition holds, or `count`."""
    return bisect_left(range(count), True, key=holds)
