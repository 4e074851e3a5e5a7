"""Which removals are refused because a group would have no quorum."""

import pytest

from coterie.protocols.errors import Code
from coterie.protocols.placement.machine import PlacementTable
from coterie.protocols.placement.messages import CreatePartitions
from coterie.protocols.placement.removal import check_removal
from coterie.protocols.placement.ring import place
from coterie.protocols.records import Member


def check(names, down, leaving, wiped=""):
    members = {name: Member(name, 1, True) for name in names}
    table = PlacementTable()
    table.apply(None, CreatePartitions(3, tuple(members.values()), place(tuple(names), 12, 3)))
    members |= {name: Member(name, 2, True) for name in wiped}
    return check_removal(table, members, [n for n in names if n not in down], list(leaving))


@pytest.mark.parametrize(
    "case", [("abc", "", "c"), ("abc", "c", "c"), ("ab", "", "b"), ("abcd", "d", "a")]
)
def test_safe_removals_pass(case):
    assert check(*case) is None


@pytest.mark.parametrize(
    ("case", "text"),
    [
        (("abc", "c", "b"), "removing b would leave groups 0, 1, 2"),
        (("abcd", "d", "ab"), "nodes that are down: d"),
        (("abcde", "de", "e"), "Start d, e, or run 'coterie recover'"),
        (("abc", "", "a", "bc"), "no quorum to move the data of groups 1, 2"),
    ],
)
def test_unsafe_removals_are_refused(case, text):
    failure = check(*case)
    assert failure.code is Code.BUSY and text in failure.text
    assert failure.detail == ("quorum", *case[1])
