"""Reading delayed messages, and ending their delays."""

import random

import pytest

from coterie.protocols.queue.messages import EndDelays, Peek
from coterie.protocols.versions import CLUSTER, unsupported

from support.queue_partition import SECOND, Partition


@pytest.mark.parametrize("seed", range(5))
def test_a_reader_that_counts_down_misses_no_message(seed):
    source, partition = random.Random(seed), Partition()
    partition.declare()
    ids = [partition.put(b"x", delay_us=source.randint(1, 90) * SECOND).ids[0] for _ in range(60)]
    left, seen = len(ids), set()
    while left:
        query = Peek("q", 7, delayed=left)
        page = partition.peek(query).messages
        assert page and partition.twin().peek(query).messages == page
        seen.update(row.id for row in page)
        left -= len(page)
        partition.apply(EndDelays("q", tuple(source.sample(ids, 2))))
        partition.put(b"new", delay_us=99 * SECOND)
        partition.apply(partition.sealing())
        partition.pass_time(1)
        partition.table.check()
    assert set() < set(ids) & set(partition.queue().store.delayed) <= seen


def test_only_the_named_delays_end():
    partition = Partition()
    partition.declare()
    first, second = partition.put(b"a", b"b", delay_us=99 * SECOND).ids
    partition.pass_time(20)
    assert partition.apply(EndDelays("q", (second, second, 0))).count == 1
    assert partition.queue().stats(partition.moment.real_time_us).oldest_us == 0
    assert [one.id for one in partition.lease(2)] == [second]
    assert partition.apply(EndDelays("q", (second,))).count == 0
    assert [row.id for row in partition.peek(Peek("q", 9, delayed=9)).messages] == [first]


def test_both_need_version_6():
    for request in (EndDelays("q", (1,)), Peek("q", delayed=1)):
        assert unsupported("queue", request, {CLUSTER: 5})
