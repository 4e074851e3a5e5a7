"""The bounds of a queue's batches. `test_model.py` checks their rules."""

import pytest

from coterie.protocols.errors import Code
from coterie.protocols.queue import messages as m
from coterie.protocols.queue.state import batching

from support.queue_partition import Partition

DAY_S = 86_400


@pytest.fixture
def partition(monkeypatch):
    monkeypatch.setattr(batching, "BATCHES_MAX", 3)
    partition = Partition()
    partition.declare()
    yield partition
    partition.table.check()


def is_known(partition, name):
    return partition.query(m.GetBatch("q", name)).batch is not None


def test_a_finished_batch_is_remembered_for_a_day(partition):
    partition.apply(m.OpenBatch("q", "empty", 0, 1))
    partition.apply(m.OpenBatch("q", "incomplete", 1, 1))
    partition.pass_time(DAY_S - 1)
    assert partition.apply(m.OpenBatch("q", "empty", 5, 2)).total == 0
    partition.pass_time(1)
    assert (is_known(partition, "empty"), is_known(partition, "incomplete")) == (False, True)
    assert partition.apply(m.OpenBatch("q", "empty", 5, 2)).total == 5


def test_the_batches_of_a_queue_are_bounded(partition):
    for name in "abcd":
        partition.apply(m.OpenBatch("q", name, 0, 1))
    assert [is_known(partition, name) for name in "abcd"] == [False, True, True, True]
    for name in "efg":
        partition.apply(m.OpenBatch("q", name, 1, 1))
    assert partition.apply(m.OpenBatch("q", "h", 1, 1)).code is Code.NO_ROOM
    assert partition.apply(m.OpenBatch("q", "e", 1, 1)).is_incomplete


def test_a_deleted_queue_frees_its_batches(partition):
    partition.apply(m.OpenBatch("q", "b", 2, 1, m.Row(bytes(1_000))))
    partition.apply(m.Put("q", (m.Row(b"part"),), True, batch="b"))
    partition.apply(m.DeleteQueue("q"))
    partition.table.free_all()
    assert partition.table.shared.bytes == 0
