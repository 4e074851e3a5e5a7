"""Periodic chores wake the loop together."""

from types import SimpleNamespace

import pytest

from coterie.bus.timers import until_next_period


@pytest.mark.parametrize(
    ("now", "period_s", "due"),
    [(10.0, 1.0, 11.0), (10.002, 0.5, 10.5), (10.4, 2.0, 12.0), (10.999, 1.0, 12.0)],
)
def test_a_chore_is_due_at_a_multiple_of_its_period_and_never_twice_in_a_row(now, period_s, due):
    loop = SimpleNamespace(time=lambda: now)
    assert now + until_next_period(loop, period_s) == pytest.approx(due)
