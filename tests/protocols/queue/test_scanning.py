"""`PeekMatches` with the state "all" reads each message of a queue once, in bounded pages."""

import pytest

from coterie.protocols.queue import messages as m
from coterie.protocols.queue.admission import CHECKS

from support.queue_history import History
from support.queue_partition import SECOND, Partition


def pages(partition, count, name="q"):
    after = 0
    while True:
        page = partition.peek(m.PeekMatches(name, "all", count, after=after))
        yield page.messages
        if not (after := page.next_delayed):
            return


def scanned(partition, count, name="q"):
    return [row for page in pages(partition, count, name) for row in page]


@pytest.mark.parametrize("count", [1, 7, 1_000])
def test_every_state_and_form_is_read_in_the_order_of_ids(count):
    partition, bodies = Partition(), {}
    partition.declare()
    rows = ({}, {"priority": 3}, {"group": "g"}, {"delay_us": 99 * SECOND}, {"priority": -1})
    for turn in range(3):
        for row in rows * 2:
            some = [b"%d" % (len(bodies) + number) for number in range(20)]
            bodies |= zip(partition.put(*some, **row).ids, some, strict=True)
        if turn < 2:
            partition.apply(partition.sealing(block_bytes=1_024))
    for verb, held in zip(("ack", "reject", "nack"), partition.lease(130), strict=False):
        partition.settle(verb, held)
        bodies.pop(held.id) if verb == "ack" else None
    found = scanned(partition, count)
    assert [(row.id, row.body) for row in found] == sorted(bodies.items())
    assert {row.state for row in found} == {"ready", "delayed", "leased", "dead"}


def test_a_message_that_changes_its_state_meanwhile_is_read():
    partition = Partition()
    partition.declare()
    ids = partition.put(*[b""] * 6).ids
    reading = pages(partition, 2)
    found = [row.id for row in next(reading)]
    for verb, held in zip(("ack", "ack", "reject", "nack"), partition.lease(5), strict=False):
        partition.settle(verb, held)
    assert found + [row.id for page in reading for row in page] == list(ids)


def test_a_page_is_bounded_and_leaves_out_what_has_expired():
    partition = Partition()
    partition.declare()
    partition.put(*[b""] * 1_500, ttl_us=SECOND)
    partition.put(*[b"x" * 400_000] * 3)
    assert [len(page) for page in pages(partition, 10**6)] == [1_000, 502, 1]
    partition.pass_time(2, expire=False)
    assert [len(page) for page in pages(partition, 10**6)] == [0, 2, 1]


def test_it_takes_no_key_or_group():
    check = CHECKS[m.PeekMatches]
    assert check(m.PeekMatches("q", "all", 1)) is None
    assert check(m.PeekMatches("q", "all", 1, key="k")) is not None


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_it_agrees_with_the_search_by_id(seed):
    history, total = History(seed, 8), 0
    partition = history.partition
    for _ in range(30):
        history.run(5)
        for name, queue in partition.table.queues.items():
            store = queue.store
            rows = [*store.fresh_rows(), *((one.id, one.row) for one in store.records())]
            ids = sorted(one for one, row in rows if not store.shared.is_unreadable(row))
            jobs = [one for one in ids if one not in store.notes]
            found = [row for one in jobs for row in partition.peek(m.Peek(name, id=one)).messages]
            assert scanned(partition, 37, name) == found
            total += len(found)
    assert total
