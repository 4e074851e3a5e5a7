"""When a read of a write-back key may miss a local write."""

import pytest

from coterie.bench.verification.histories.write_back import stale_read

from support.histories import op

WRITES = [op("w", 0, 5, "set", 7, value=1), op("w", 10, 10, "set", 0, value=2)]


@pytest.mark.parametrize(
    ("lost_at", "stale"),
    [(None, True), (8, True), (15, False), (25, False), (35, True)],
    ids=["never", "before the write", "before the read", "during the read", "after the read"],
)
def test_a_read_may_miss_only_a_write_that_was_lost_before_it_returned(lost_at, stale):
    losses = [] if lost_at is None else [op("w", lost_at, lost_at, "lost")]
    assert bool(stale_read([*WRITES, op("r", 20, 30, "get", 1), *losses], evicts=False)) == stale


def test_a_loss_does_not_excuse_missing_a_stored_write():
    history = [*WRITES, op("r", 20, 30, "get", None), op("w", 25, 25, "lost")]
    assert "after 1" in stale_read(history, evicts=False)


@pytest.mark.parametrize(("refused", "stale"), [(1, True), (2, False), (3, False), (4, True)])
def test_full_excuses_only_the_local_writes_that_it_lost(refused, stale):
    later = [op("w", 22, 22, "set", 0, value=3), op("w", 40, 40, "set", 0, value=4)]
    history = [*WRITES, op("r", 20, 30, "get", 1), *later]
    assert bool(stale_read(history, evicts=False, refused=[refused])) == stale
