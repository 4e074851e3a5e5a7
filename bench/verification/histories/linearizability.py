"""The linearizability checker.

It searches for an order in which each operation takes effect between its invocation and return, and
the model gives every observed result. An operation with an unknown outcome may take effect at any
later time, or never.

The algorithm is Wing & Gong's (1993) with Lowe's memoization (2017), as in Porcupine: calls and
returns in a doubly linked list, and linearized operations in a bit set. Beyond `configurations_max`
the verdict is `Undecided`.
"""

from __future__ import annotations

from collections.abc import Container, Hashable, Iterable, Sequence
from typing import Protocol, TypeAlias

import msgspec

from .history import Record, by_key

CONFIGURATIONS_MAX = 300_000
"""About 100 MB for a few hundred operations."""

State: TypeAlias = Hashable


class Model(Protocol):
    """The sequential specification of an object."""

    name: str
    reads: Container[str]
    """Actions that never change the object."""

    def initial(self) -> State:
        """The state of a new object."""
        ...

    def anything(self) -> State:
        """A state about which nothing is known."""
        ...

    def counts(self, record: Record) -> bool:
        """Whether the record constrains the object."""
        ...

    def step(self, state: State, record: Record) -> State | None:
        """The state after the operation, or None if its result is impossible here. An operation
        with an unknown outcome is assumed to take effect."""
        ...

    def describe(self, record: Record) -> str:
        """The operation and its result in a few words."""
        ...


class Linearizable(msgspec.Struct, frozen=True):
    """An order was found."""

    operations: int
    configurations: int


class NotLinearizable(msgspec.Struct, frozen=True):
    """No order exists. `records` are the relevant ones."""

    records: list[Record]


class Undecided(msgspec.Struct, frozen=True):
    """The search reached its memory limit."""

    operations: int
    configurations: int


Verdict: TypeAlias = Linearizable | NotLinearizable | Undecided


def check(
    records: Iterable[Record], model: Model, *, configurations_max: int = CONFIGURATIONS_MAX
) -> dict[str, Verdict]:
    """Check each key."""
    return {
        key: check_key(own, model, configurations_max=configurations_max)
        for key, own in by_key(records).items()
    }


def check_key(
    records: Sequence[Record],
    model: Model,
    *,
    initial: State | None = None,
    configurations_max: int = CONFIGURATIONS_MAX,
) -> Verdict:
    """Check one key. `initial` overrides the model's initial state."""
    counted = relevant(records, model)
    begin = model.initial() if initial is None else initial
    search = Search(counted, model, begin, configurations_max)
    found = search.run()
    if found is None:
        return Undecided(len(counted), search.configurations)
    if not found:
        return NotLinearizable(counted)
    return Linearizable(len(counted), search.configurations)


def relevant(records: Iterable[Record], model: Model) -> list[Record]:
    """The records that may have taken effect and constrain the model, in invocation order."""
    counted = [r for r in records if r.outcome != "refused" and model.counts(r)]
    return sorted(counted, key=lambda record: (record.invoked, record.name))


class Search:
    """List entries are numbered from 1. Entry 0 is the head and `_end` the tail."""

    def __init__(
        self, records: Sequence[Record], model: Model, initial: State, configurations_max: int
    ) -> None:
        self._records = records
        self._model = model
        self._state = initial
        self._most = configurations_max
        self._seen: set[tuple[int, State]] = set()
        self._entries()

    @property
    def configurations(self) -> int:
        """The number of memoized configurations."""
        return len(self._seen)

    def _entries(self) -> None:
        """Link calls and returns in time order. At equal times calls come first, so operations that
        touch count as concurrent."""
        events = []
        for place, record in enumerate(self._records):
            events.append((record.invoked, 0, place))
            if record.until is not None:
                events.append((record.until, 1, place))
        events.sort()
        count = len(events)
        self._end = count + 1
        self._next = [*range(1, count + 2), 0]
        self._previous = [0, *range(count + 1)]
        self._of = [-1] + [place for _, _, place in events]
        self._returns = [False] + [bool(kind) for _, kind, _ in events]
        self._places: list[list[int]] = [[] for _ in self._records]
        for entry, (_, _, place) in enumerate(events, 1):
            self._places[place].append(entry)

    def run(self) -> bool | None:
        """Return whether an order exists, or None at the memory limit."""
        step, reads, seen = self._model.step, self._model.reads, self._seen
        following, state, mask = self._next, self._state, 0
        taken: list[tuple[int, State, bool]] = []
        entry = following[0]
        while entry != self._end:
            place = self._of[entry]
            if self._returns[entry]:
                # This operation had to take effect by now: backtrack to the last choice.
                chosen = False
                while not chosen:
                    if not taken:
                        return False
                    entry, state, chosen = taken.pop()
                    place = self._of[entry]
                    mask ^= 1 << place
                    self._put_back(place)
                entry = following[entry]
                continue
            record = self._records[place]
            after = step(state, record)
            if after is not None:
                configuration = (mask | 1 << place, after)
                if configuration not in seen:
                    if len(seen) >= self._most:
                        return None
                    seen.add(configuration)
                    # Taking a valid read now excludes no order, so it is not a choice point.
                    chosen = after != state or record.action not in reads
                    taken.append((entry, state, chosen))
                    mask, state = configuration
                    self._take_out(place)
                    entry = following[0]
                    continue
            entry = following[entry]
        return True

    def _take_out(self, place: int) -> None:
        for entry in self._places[place]:
            before, after = self._previous[entry], self._next[entry]
            self._next[before], self._previous[after] = after, before

    def _put_back(self, place: int) -> None:
        for entry in reversed(self._places[place]):
            before, after = self._previous[entry], self._next[entry]
            self._next[before] = self._previous[after] = entry
