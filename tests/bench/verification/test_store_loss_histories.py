"""Cache histories on a Redis store: what a flush or a failover may lose, and what not."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from coterie.bench.verification.chaos.workloads import WORKLOADS
from coterie.bench.verification.histories.store_losses import Loss

from support.histories import NEVER, cache_histories, op

FLUSH, ROLLBACK = Loss("flush", 100, 200), Loss("rollback", 100, 200)


def write(at, value):
    return op("w", at, at + 5, "set", value=value)


def read(at, value):
    return op("r", at, at + 5, "get", value and {"value": value})


def failures(records, *losses, workload="cache"):
    return [title for title, _, _ in WORKLOADS[workload]().check(records, losses).failures]


@pytest.mark.parametrize(
    ("loss", "records"),
    [
        (FLUSH, [write(10, "a"), read(300, None)]),
        (FLUSH, [write(10, "a"), read(300, "a")]),
        (FLUSH, [write(10, "a"), read(120, None), read(150, "a"), read(300, None)]),
        (FLUSH, [write(198, "a"), read(300, None)]),
        (ROLLBACK, [write(10, "a"), write(120, "b"), read(150, "b"), read(300, "a")]),
        (ROLLBACK, [write(10, "a"), write(98, "b"), read(300, "a")]),
        (ROLLBACK, [write(120, "a"), read(300, None)]),
        (ROLLBACK, [write(10, "a"), op("w", 120, 125, "delete", True), read(300, "a")]),
        (ROLLBACK, [write(10, "a"), op("w", 20, NEVER, "delete"), read(300, None)]),
        (ROLLBACK, [op("w", 5, NEVER, "set", value="b"), read(300, None), read(310, "b")]),
    ],
)
def test_allowed_losses_pass(loss, records):
    assert failures(records, loss) == []


@pytest.mark.parametrize(
    ("loss", "records", "kind"),
    [
        (FLUSH, [write(10, "a"), write(20, "b"), read(300, "a")], "stale"),
        (FLUSH, [write(10, "a"), write(120, "b"), read(150, "a")], "stale"),
        (FLUSH, [write(10, "a"), read(50, None)], "lost"),
        (FLUSH, [write(210, "a"), read(300, None)], "lost"),
        (FLUSH, [read(150, "a")], "invented"),
        (ROLLBACK, [write(10, "a"), read(300, None)], "lost"),
        (ROLLBACK, [op("w", 10, 15, "incr", 1), read(150, None)], "lost"),
        (ROLLBACK, [write(10, "a"), write(20, "b"), read(150, "a")], "stale"),
        (ROLLBACK, [write(10, "a"), op("w", 20, 25, "delete", True), read(300, "a")], "stale"),
    ],
)
def test_other_losses_are_found(loss, records, kind):
    assert any(f": {kind}: " in title for title in failures(records, loss))


@pytest.mark.parametrize("loss", [FLUSH, ROLLBACK])
def test_a_near_cache_that_keeps_a_lost_value_is_found(loss):
    assert failures([write(120, "a"), read(300, None), read(310, "a")], loss)


def test_a_loss_does_not_excuse_a_volatile_cache():
    records = [write(110, "a"), write(120, "b"), read(150, "a")]
    assert failures(records, ROLLBACK, workload="volatile")


@settings(max_examples=50, deadline=None)
@given(cache_histories(most=15), st.integers(0, 150), st.integers(0, 50))
def test_a_history_without_a_loss_passes_wherever_one_was_possible(records, began, length):
    assert failures(records, Loss("rollback", began, began + length)) == []


def test_a_write_back_key_may_fall_back_only_across_a_loss():
    def history(written_at):
        return [op("w", written_at, written_at + 5, "set", 9, value=7), op("r", 300, 305, "get", 6)]

    assert failures(history(120), ROLLBACK, workload="write-back") == []
    assert failures(history(210), ROLLBACK, workload="write-back")


@pytest.mark.parametrize(("flusher", "found"), [("child", True), ("parent", False)])
def test_a_flush_promises_only_the_values_of_its_own_process(flusher, found):
    records = [
        op("child", 0, 1, "set", 0, value=7),
        op(flusher, 2, 3, "flush", value=0),
        op("r", 10**10, 10**10, "get", 6),
    ]
    assert bool(failures(records, workload="write-back")) == found
