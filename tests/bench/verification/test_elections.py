"""The simulator's check that a node votes once per term."""

from contextlib import nullcontext
from types import SimpleNamespace

import pytest

from coterie.bench.verification.simulation.checkers.elections import ElectionChecker
from coterie.bench.verification.simulation.violation import Violation
from coterie.protocols.records import GroupState

NODE = SimpleNamespace(name="a", storage=SimpleNamespace(disk=SimpleNamespace(incarnation=1)))


@pytest.mark.parametrize(
    ("first", "copy", "allowed"),
    [
        ("a", GroupState(2, "b"), True),
        ("a", GroupState(3, ""), True),
        ("a", GroupState(3, "a"), False),
        ("b", GroupState(2, "b"), False),
    ],
)
def test_a_rollback_excuses_only_a_vote_for_itself_that_the_copy_lacks(first, copy, allowed):
    checker = ElectionChecker()
    checker.voted(NODE, 0, 3, first)
    checker.rolled_back("a", {0: copy})
    with nullcontext() if allowed else pytest.raises(Violation, match="two votes"):
        checker.voted(NODE, 0, 3, "c")
