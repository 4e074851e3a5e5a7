"""Operations have the same effect on external and embedded values."""

from __future__ import annotations

import random
from typing import Any

import pytest

from coterie.protocols.mesi.home.resolve import resolve
from coterie.protocols.mesi.messages import (
    HEAD_MARK,
    Add,
    Cas,
    Delete,
    Increment,
    Set,
    Take,
    Touch,
    Written,
)
from coterie.protocols.mesi.state.machine import CacheMachine
from coterie.protocols.mesi.store import StoredValue
from coterie.protocols.plugin import Failure, Moment


def drawn(source: random.Random, version: int) -> Any:
    value = source.choice((b"1", b"-7", b"text", b"9223372036854775807", b"", HEAD_MARK))
    kind = source.randrange(8)
    if kind == 0:
        return Set("c", "k", value)
    if kind < 3:
        return Add("c", "k", value, return_value=kind == 1)
    if kind == 3:
        expected = source.choice((version, 0, version + 1))
        return Cas("c", "k", value, expected, any_version=source.random() < 0.3)
    increment = Increment("c", "k", 2, must_exist=source.random() < 0.5)
    return (Delete("c", "k"), Take("c", "k"), increment, Touch("c", "k"))[kind - 4]


@pytest.mark.parametrize("seed", range(20))
def test_embedded_and_external_stores_give_the_same_results(seed: int) -> None:
    source = random.Random(seed)
    replicated, outside = CacheMachine(), CacheMachine()
    row: StoredValue | None = None
    for number in range(1, 400):
        moment = Moment(number=number, time_us=number)
        operation = drawn(source, row.version if row is not None else 0)
        expected = replicated.apply(moment, operation)
        found = resolve(operation, row)
        result = found if isinstance(found, Failure) else outside.apply(moment, found)
        if type(operation) is Touch and isinstance(result, Written) and result.done:
            # What was touched outside is written anew, and so has another version.
            assert isinstance(expected, Written) and expected.done and expected.head == result.head
            replicated.apply(moment, Set("c", "k", row.value if row is not None else b""))
        else:
            assert result == expected, operation
        keep = outside.unsaved.pop(("c", "k"), None)
        if keep is not None:
            row = None if keep.value is None else StoredValue(keep.version, keep.value)
        kept = replicated.lookup(("c", "k"))
        assert (row and (row.version, row.value)) == (kept and (kept.version, kept.value))
