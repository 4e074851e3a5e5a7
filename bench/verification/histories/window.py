"""Where a history goes wrong: the smallest window of time that no order explains.

The law: a window is a contradiction in itself. Whatever was the state before it, and whatever the
operations that began before it and reached into it did or did not do, what was answered within it
cannot be.

Its end is the first answer with which the history cannot be explained any more: whether a history
can be is monotone in its prefixes (Herlihy & Wing 1990, §3.3), so halving finds it. Its beginning
is the latest from which that answer contradicts the others.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

import msgspec

from .history import Record
from .linearizability import Model, Search, State

CONFIGURATIONS_MAX = 50_000


class Window(msgspec.Struct, frozen=True):
    """From `start` to `end`. `records` were asked or answered in between and are to be explained,
    `culprit` the last of them; `reaching` began before, or have no known end.

    `from_initial`: it starts with the history, and contradicts the state an object begins with.
    """

    start: int
    end: int
    culprit: Record
    records: list[Record]
    reaching: list[Record]
    from_initial: bool


def explain(records: Sequence[Record], model: Model, initial: State | None = None) -> Window:
    """The window of a history that is not linearizable (`NotLinearizable.records`)."""
    begin = model.initial() if initial is None else initial
    answered = sorted((r for r in records if r.until is not None), key=lambda r: r.until or 0)

    def explained(start: int | None, end: int, state: State) -> bool:
        search = Search(_within(records, start, end), model, state, CONFIGURATIONS_MAX)
        return search.run() is not False

    ends = [record.until or 0 for record in answered]
    last = _first(len(ends), lambda place: not explained(None, ends[place], begin))
    last = min(last, len(ends) - 1)
    culprit, end = answered[last], ends[last]
    starts = sorted({record.invoked for record in records if record.invoked <= culprit.invoked})
    anything = model.anything()
    good = _first(len(starts), lambda place: explained(starts[place], end, anything))
    start = starts[max(good - 1, 0)]
    inside = [r for r in _within(records, start, end) if r.until is not None]
    names = {record.name for record in inside}
    reaching = [r for r in records if r.name not in names and _reaches(r, start, end)]
    own = [record for record in records if record.name in names]
    return Window(start, end, culprit, own, reaching, from_initial=good == 0)


def _within(records: Sequence[Record], start: int | None, end: int) -> list[Record]:
    """The part of a history that a window sees: what was over before it is left out; what reaches
    into it or out of it may or may not take effect there."""
    seen = []
    for record in records:
        if not _reaches(record, start, end):
            continue
        began = start is None or record.invoked >= start
        whole = record.until is not None and began and record.until <= end
        # Not answered within the window: it need not take effect, but if so with this result.
        seen.append(record if whole else msgspec.structs.replace(record, returned=None))
    return seen


def _reaches(record: Record, start: int | None, end: int) -> bool:
    over = record.until is not None and start is not None and record.until < start
    return record.invoked <= end and not over


def _first(count: int, holds: Callable[[int], bool]) -> int:
    """The first place at which a condition holds that goes on to hold; `count` if it never does."""
    low, high = 0, count
    while low < high:
        middle = (low + high) // 2
        if holds(middle):
            high = middle
        else:
            low = middle + 1
    return low
