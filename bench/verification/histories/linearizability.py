"""Is there one order of all operations that explains what everybody saw?

The law: an order explains a history if each operation takes effect at one moment between its
invocation and its return, and the model, walked through in that order, gives every result that was
seen. An operation without a known outcome may take effect at any later moment, or never.

The search is Wing & Gong's (1993) with Lowe's memory of the configurations it has been in (2017),
as in Porcupine: entries of calls and returns in a doubly linked list, the operations in effect as
the bits of an integer. Its memory is bounded: beyond `configurations_max` the verdict is
`Undecided`, never a guess.
"""

from __future__ import annotations

from collections.abc import Container, Hashable, Iterable, Sequence
from typing import Protocol, TypeAlias

import msgspec

from .history import Record, by_key

CONFIGURATIONS_MAX = 300_000
"""About 100 MB at some hundred operations."""

State: TypeAlias = Hashable


class Model(Protocol):
    """One object, as it behaves when it is used by one at a time."""

    name: str
    reads: Container[str]
    """Actions that never change the object."""

    def initial(self) -> State:
        """The state of an object nobody has used."""
        ...

    def anything(self) -> State:
        """The state of one of which nothing is known."""
        ...

    def counts(self, record: Record) -> bool:
        """False if the record says nothing of the object."""
        ...

    def step(self, state: State, record: Record) -> State | None:
        """The state after the operation, None if it cannot have had this result there. Of an
        unknown outcome: after it took effect."""
        ...

    def describe(self, record: Record) -> str:
        """The operation and its result in a few words."""
        ...


class Linearizable(msgspec.Struct, frozen=True):
    """An order was found."""

    operations: int
    configurations: int


class NotLinearizable(msgspec.Struct, frozen=True):
    """There is no order; `records` are those that count."""

    records: list[Record]


class Undecided(msgspec.Struct, frozen=True):
    """The memory allowed was used up; `operations` had to be ordered."""

    operations: int
    configurations: int


Verdict: TypeAlias = Linearizable | NotLinearizable | Undecided


def check(
    records: Iterable[Record], model: Model, *, configurations_max: int = CONFIGURATIONS_MAX
) -> dict[str, Verdict]:
    """The verdict of each key."""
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
    """The verdict of the operations of one key; `initial`: another state than the model's."""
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
    """What was or may have been done and says something, in the order in which it began."""
    counted = [r for r in records if r.outcome != "refused" and model.counts(r)]
    return sorted(counted, key=lambda record: (record.invoked, record.name))


class Search:
    """One search. The entries of the list are numbered from 1; 0 is its head, `_end` its end."""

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
        """How many were remembered."""
        return len(self._seen)

    def _entries(self) -> None:
        """Calls and returns in the order of time; at one instant the calls first, so that what
        only touches counts as simultaneous."""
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
        """True if there is an order, False if there is none, None if the memory did not do."""
        step, reads, seen = self._model.step, self._model.reads, self._seen
        following, state, mask = self._next, self._state, 0
        taken: list[tuple[int, State, bool]] = []
        entry = following[0]
        while entry != self._end:
            place = self._of[entry]
            if self._returns[entry]:
                # It should have taken effect by now: take back the last choice there was.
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
                    # A read that is right now is best taken now: that bars no other order.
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
