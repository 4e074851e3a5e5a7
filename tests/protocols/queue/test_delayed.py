"""Reading delayed messages, and ending their delays."""

import random

import pytest

from coterie.protocols.queue.messages import MarkUnreadable, Peek
from coterie.protocols.queue.migration.operations import EndDelays
from coterie.protocols.queue.state import peeking

from support.queue_partition import SECOND, Partition


@pytest.mark.parametrize("seed", range(5))
def test_a_reader_that_counts_down_misses_no_message(seed):
    source, partition = random.Random(seed), Partition()
    partition.declare()
    ids = [partition.put(b"x", delay_us=source.randint(1, 90) * SECOND).ids[0] for _ in range(60)]
    left, seen = len(ids), set()
    while left:
        query = Peek("q", 7, delayed=left)
        page = partition.peek(query)
        assert page.messages and partition.twin().peek(query) == page
        seen.update(row.id for row in page.messages)
        left = page.next_delayed
        partition.apply(EndDelays("q", tuple(source.sample(ids, 2))))
        partition.put(b"new", delay_us=99 * SECOND)
        partition.apply(partition.sealing())
        partition.pass_time(1)
        partition.table.check()
    assert set() < set(ids) & set(partition.queue().store.delayed) <= seen


@pytest.mark.parametrize("limit", [("PEEK_SCAN_MAX", 2), ("PEEK_BYTES", 1), ("STEP", 2)])
def test_pages_pass_unreadable_bodies_and_show_each_other_message_once(limit, monkeypatch):
    partition = Partition()
    partition.declare()
    partition.put(*(b"%d" % number for number in range(10)), delay_us=99 * SECOND)
    partition.apply(partition.sealing(block_bytes=1))
    partition.apply(MarkUnreadable(partition.moment.number, (0, 3, 4, 5, 6, 8)))
    monkeypatch.setattr(peeking, *limit)
    position, bodies = 1_000, []
    for _ in range(5):
        page = partition.peek(Peek("q", 9, delayed=position))
        bodies += [row.body for row in page.messages]
        if not (position := page.next_delayed):
            break
    assert (bodies, position) == ([b"9", b"7", b"2", b"1"], 0)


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
