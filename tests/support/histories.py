"""Builders for explicit and random histories, and a brute-force linearizability oracle."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import msgspec
from hypothesis import strategies as st

from coterie.bench.verification.histories.history import Record

NEVER = None


def op(
    process: str,
    invoked: int,
    returned: int | None,
    action: str,
    result: Any = None,
    *,
    outcome: Any = None,
    key: str = "k",
    number: int | None = None,
    **arguments: Any,
) -> Record:
    """One record; without a return its outcome is unknown."""
    return Record(
        process=process,
        number=invoked if number is None else number,
        key=key,
        action=action,
        arguments=arguments,
        invoked=invoked,
        returned=returned,
        outcome=outcome or ("unknown" if returned is None else "done"),
        result=result,
    )


class Cache:
    """One key of a cache, as an order of operations would have it."""

    def __init__(self) -> None:
        self.value: Any = None
        self.version = 0

    def do(self, action: str, arguments: dict[str, Any]) -> Any:
        return getattr(self, action)(**arguments)

    def write(self, value: Any) -> int:
        self.value = value
        self.version += 3
        return self.version

    def get(self) -> Any:
        return None if self.value is None else {"value": self.value, "version": self.version}

    def set(self, value: Any) -> int:
        return self.write(value)

    def add(self, value: Any) -> bool:
        return self.value is None and bool(self.write(value))

    def delete(self) -> bool:
        return self.value is not None and bool(self.write(None))

    def incr(self, by: int) -> int:
        self.write((self.value or 0) + by)
        return int(self.value)

    def cas(self, value: Any, version: int) -> int | None:
        matches = self.value is not None and self.version == version
        return self.write(value) if matches else None


CACHE_OPERATIONS = st.one_of(
    st.tuples(st.just("get"), st.just({})),
    st.tuples(st.just("set"), st.fixed_dictionaries({"value": st.integers(1, 5)})),
    st.tuples(st.just("add"), st.fixed_dictionaries({"value": st.integers(1, 5)})),
    st.tuples(st.just("delete"), st.just({})),
    st.tuples(st.just("incr"), st.fixed_dictionaries({"by": st.integers(1, 3)})),
    st.tuples(
        st.just("cas"),
        st.fixed_dictionaries({"value": st.integers(1, 5), "version": st.integers(1, 30)}),
    ),
)


@st.composite
def cache_histories(draw: st.DrawFn, most: int = 40, unknown: bool = True) -> list[Record]:
    """What overlapping operations of one key may have seen: each took effect within its window,
    or, of an unknown outcome, perhaps never."""
    cache = Cache()
    records = []
    for place, (action, arguments) in enumerate(
        draw(st.lists(CACHE_OPERATIONS, min_size=1, max_size=most))
    ):
        point = 10 * place
        before, after = draw(st.integers(0, 45)), draw(st.integers(0, 45))
        lost = unknown and draw(st.integers(0, 9)) == 0
        done = not lost or draw(st.booleans())
        result = cache.do(action, arguments) if done else None
        until = None if lost else point + after
        result = None if lost else result
        records.append(op(f"p{place}", point - before, until, action, result, **arguments))
    return records


def orders(records: Sequence[Record]) -> Iterable[Sequence[Record]]:
    """Every order that real time allows, with or without each operation of unknown outcome."""
    unsure = [record for record in records if record.until is None]
    sure = [record for record in records if record.until is not None]
    for count in range(len(unsure) + 1):
        for chosen in itertools.combinations(unsure, count):
            for order in itertools.permutations([*sure, *chosen]):
                pairs = itertools.combinations(order, 2)
                if all(b.until is None or b.until >= a.invoked for a, b in pairs):
                    yield order


def explained(records: Sequence[Record], new: Callable[[], Any]) -> bool:
    """Does an order of an object made by `new` give all results? Tried one by one."""

    def gives_all(order: Sequence[Record]) -> bool:
        thing = new()
        for record in order:
            result = thing.do(record.action, record.arguments)
            if record.outcome == "done" and result != record.result:
                return False
        return True

    return any(gives_all(order) for order in orders(records))


def without_versions(records: Sequence[Record]) -> list[Record]:
    """The same, of an object that does not tell its versions."""
    kept = []
    for record in records:
        result = record.result
        if isinstance(result, dict):
            result = {"value": result["value"]}
        elif record.action == "set":
            result = None
        kept.append(msgspec.structs.replace(record, result=result))
    return kept
