"""A failing history as a picture: every process, every operation, and what is marked."""

from __future__ import annotations

from xml.etree import ElementTree

import pytest

from coterie.bench.verification.histories.history import Record
from coterie.bench.verification.histories.models import Lock, Register, ended
from coterie.bench.verification.histories.picture import (
    RECORDS_MAX,
    Picture,
    in_svg,
    in_text,
    picture,
    picture_of,
)
from coterie.bench.verification.histories.window import explain

from support.histories import NEVER, op

MS = 1_000_000
STALE = [
    op("reader", 1 * MS, 3 * MS, "get", None),
    op("writer", 2 * MS, 6 * MS, "set", 7, value="x"),
    op("writer", 8 * MS, 12 * MS, "set", 9, value="y"),
    op("other", 9 * MS, NEVER, "set", value="z"),
    op("reader", 14 * MS, 18 * MS, "get", {"value": "x", "version": 7}),
]
TEXT = """\
k: no order of a register explains what is marked

other                                    [------------------4------------------~
reader  [---1---]                                             [=======5========]
writer      [-------2-------]        [=======3=======]
                                     ^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^^ cannot be explained

   1  reader       0.000 ms … 2.000 ms  get → None
   2  writer       1.000 ms … 5.000 ms  set value 'x' → 7
*  3  writer      7.000 ms … 11.000 ms  set value 'y' → 9
   4  other               8.000 ms … ?  set value 'z' … nobody knows
*  5  reader     13.000 ms … 17.000 ms  get → value 'x' version 7
"""


def drawn(records: list[Record]) -> Picture:
    return picture(records, explain(records, Register()), Register())


def test_a_stale_read_is_drawn_as_text() -> None:
    assert in_text(drawn(STALE)) == TEXT


def test_the_svg_has_a_title_for_each_operation() -> None:
    tree = ElementTree.fromstring(in_svg(drawn(STALE)))
    titles = [element.text or "" for element in tree.iter("{http://www.w3.org/2000/svg}title")]
    assert len(titles) == 5
    assert "reader: get → value 'x' version 7 (13.000 ms … 17.000 ms)" in titles
    red = [e for e in tree.iter("{http://www.w3.org/2000/svg}rect") if e.get("fill") == "#e05252"]
    assert len(red) == 2


def test_only_what_lies_around_is_drawn() -> None:
    early = [op("a", n * MS, n * MS + 1, "set", n + 1, value=n) for n in range(300)]
    late = [
        op("b", 400 * MS, 401 * MS, "set", 900, value="<x & y>"),
        op("b", 402 * MS, 403 * MS, "get", {"value": 3}),
    ]
    shown = drawn([*early, *late])
    assert len(shown.records) <= RECORDS_MAX
    assert "and 300 further operations" in in_text(shown)
    ElementTree.fromstring(in_svg(shown))


@pytest.mark.parametrize("processes", [1, 3])
def test_concurrent_operations_get_separate_rows(processes: int) -> None:
    records = [op(f"p{n % processes}", n, 100, "get", {"value": n}) for n in range(6)]
    text = in_text(picture_of("six reads", records, ended))
    rows = [line for line in text.splitlines() if "[" in line]
    assert len(rows) == 6


def test_two_holders_of_one_lock_are_both_marked() -> None:
    records = [
        op("a", 0, 1 * MS, "acquire", 5),
        op("a", 9 * MS, NEVER, "release", number=1, grant=0),
        op("b", 2 * MS, 3 * MS, "acquire", 7),
        op("b", 4 * MS, 5 * MS, "release", number=2, grant=2 * MS),
    ]
    text = in_text(picture(records, explain(records, Lock()), Lock()))
    assert "acquire exclusive → 7" in text
    assert text.count("\n*") == 2
