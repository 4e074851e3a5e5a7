"""Keys, and finding, cancelling and moving single messages."""

import random

import pytest

from coterie.protocols.errors import Code
from coterie.protocols.queue.messages import (
    CancelMessages,
    MarkUnreadable,
    Peek,
    Purge,
    Put,
    RescheduleMessages,
    Row,
)

from support.queue_partition import SECOND, Partition


@pytest.fixture
def partition():
    partition = Partition()
    partition.declare()
    yield partition
    partition.table.free_all()
    partition.table.check()
    assert list(partition.twin().table.snapshot()) == list(partition.table.snapshot())


def put_keyed(partition, body, key="k", replaces=False, **row):
    return partition.apply(Put("q", (Row(body, **row),), True, key=key, replaces=replaces))


def find(partition, **name):
    return next(iter(partition.peek(Peek("q", **name)).messages), None)


def cancel(partition, *ids, key=""):
    return partition.apply(CancelMessages("q", ids, key)).count


def reschedule(partition, *ids, key="", delay_s):
    return partition.apply(RescheduleMessages("q", ids, key, delay_s * SECOND)).count


def drain(partition):
    bodies = []
    while leased := partition.lease(100):
        bodies += [partition.row(one).body for one in leased]
        for one in leased:
            partition.settle("ack", one)
    return bodies


def test_a_key_keeps_its_first_message(partition):
    assert put_keyed(partition, b"first").ids == put_keyed(partition, b"second").ids
    put_keyed(partition, b"other", key="other")
    assert drain(partition) == [b"first", b"other"]


def test_a_replacement_starts_the_delay_again(partition):
    put_keyed(partition, b"first", delay_us=10 * SECOND)
    partition.pass_time(9)
    put_keyed(partition, b"second", replaces=True, delay_us=10 * SECOND)
    partition.pass_time(9)
    assert drain(partition) == []
    partition.pass_time(2)
    assert drain(partition) == [b"second"]


@pytest.mark.parametrize("begun", [True, False], ids=["running", "prefetched"])
def test_a_leased_message_frees_its_key_and_cannot_be_changed(partition, begun):
    put_keyed(partition, b"first")
    (first,) = partition.lease(begun=begun)
    assert cancel(partition, first.id) == cancel(partition, key="k") == 0
    assert reschedule(partition, first.id, delay_s=5) == 0
    assert put_keyed(partition, b"second").ids != (first.id,)


def test_a_message_that_may_run_under_an_expired_lease_absorbs_no_put(partition):
    put_keyed(partition, b"first")
    (first,) = partition.lease(begun=False)
    partition.pass_time(31)
    put_keyed(partition, b"second")
    partition.settle("ack", first)
    assert drain(partition) == [b"second"]


def test_a_snoozed_message_holds_its_key_again_but_a_failed_one_does_not(partition):
    put_keyed(partition, b"snoozed")
    put_keyed(partition, b"failed", key="f")
    snoozed, failed = partition.lease(2)
    partition.settle("release", snoozed, argument_us=SECOND)
    partition.settle("nack", failed, argument_us=SECOND)
    assert put_keyed(partition, b"again").ids == (snoozed.id,)
    assert find(partition, key="f") is None
    assert find(partition, key="f", started=True).id == failed.id
    assert put_keyed(partition, b"new", key="f").ids != (failed.id,)


def test_older_messages_with_a_key_are_found_one_by_one(partition):
    ids = []
    for _ in range(20):
        ids += put_keyed(partition, b"", key="hot").ids
        partition.lease(1)
    found = [find(partition, key="hot", started=True, after=one) for one in (*ids, 0)]
    assert [one and one.id for one in found] == [None, *ids]


def test_a_message_that_waits_for_a_retry_is_moved_and_cancelled_by_its_key(partition):
    put_keyed(partition, b"failed")
    partition.settle("nack", *partition.lease(), argument_us=SECOND)
    assert reschedule(partition, key="k", delay_s=0) == cancel(partition, key="k") == 1
    assert drain(partition) == []


def test_a_message_whose_ttl_has_ended_absorbs_no_put(partition):
    put_keyed(partition, b"old", ttl_us=SECOND)
    partition.pass_time(2, expire=False)
    put_keyed(partition, b"new")
    assert drain(partition) == [b"new"]


def test_a_replacement_fits_a_full_queue_and_a_refused_one_loses_nothing():
    partition = Partition()
    partition.declare(max_length=2, max_bytes=10)
    partition.put(b"other")
    put_keyed(partition, b"old")
    assert put_keyed(partition, b"new", replaces=True).failure is None
    assert put_keyed(partition, b"too long", replaces=True).code is Code.FULL
    partition.table.check()
    assert drain(partition) == [b"other", b"new"]


def test_a_repeated_dedup_id_puts_nothing_after_the_kept_message_has_run(partition):
    put_keyed(partition, b"first")
    put_keyed(partition, b"merged", dedup_id="request")
    assert drain(partition) == [b"first"]
    put_keyed(partition, b"merged", dedup_id="request")
    assert drain(partition) == []


def test_a_purge_frees_the_keys_of_all_but_leased_messages(partition):
    put_keyed(partition, b"leased", key="leased")
    (leased,) = partition.lease()
    put_keyed(partition, b"purged")
    partition.apply(Purge("q"))
    partition.settle("release", leased)
    assert find(partition, key="k") is None
    assert find(partition, key="leased").id == leased.id


def test_find_tells_each_state(partition):
    dead, leased, ready = partition.put(b"dead", b"leased", b"ready").ids
    (delayed,) = partition.put(b"delayed", delay_us=5 * SECOND).ids
    partition.settle("reject", partition.lease(2)[0], reason="bad")
    found = [find(partition, id=one) for one in (dead, leased, ready, delayed)]
    assert [one.state for one in found] == [one.body.decode() for one in found]
    assert [one.due_in_us for one in found] == [0, 0, 0, 5 * SECOND]
    assert found[0].reason == "bad"
    assert find(partition, id=ready + 1) is None


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(20))
def test_any_message_of_a_backlog_can_be_found_cancelled_or_moved(partition, seed):
    source, waiting, moved = random.Random(seed), {}, []
    for step in range(150):
        action = source.choice(["put"] * 4 + ["cancel"] * 4 + ["move", "lease", "seal", "restart"])
        message = source.choice([*waiting, 1]) + source.choice([0, 0, 0, 1])
        found = find(partition, id=message)
        assert (found.body if found and message not in moved else None) == waiting.get(message)
        if action == "put":
            bodies = [f"{step}.{n}".encode() for n in range(source.choice([1, 1, 2, 9]))]
            waiting.update(zip(partition.put(*bodies).ids, bodies, strict=True))
        elif action == "cancel" and message not in moved:
            assert cancel(partition, message, message) == (waiting.pop(message, None) is not None)
        elif action == "move" and waiting.pop(message, None):
            assert reschedule(partition, message, delay_s=5) == 1
            moved.append(message)
        elif action == "lease" and waiting:
            (leased,) = partition.lease()
            assert partition.row(leased).body == waiting.pop(min(waiting))
            partition.settle("ack", leased)
        elif action == "seal":
            partition.apply(partition.sealing(block_bytes=200))
        elif action == "restart":
            twin = partition.twin()
            assert list(twin.table.snapshot()) == list(partition.table.snapshot())
            partition.table = twin.table
        partition.table.check()
    assert drain(partition) == list(waiting.values())
    partition.pass_time(6)
    assert len(drain(partition)) == len(moved)


def test_the_sealed_part_of_a_put_can_be_found(partition):
    ids = partition.put(*[b"body"] * 10).ids
    partition.apply(partition.sealing(block_bytes=1, file_bytes=50))
    assert partition.queue().store.usage.sealed and partition.queue().store.usage.resident
    assert [find(partition, id=message).id for message in ids] == list(ids)
    assert cancel(partition, *ids[::2]) == 5 and drain(partition) == [b"body"] * 5


def test_a_message_whose_body_is_unreadable_can_be_cancelled(partition):
    ids = partition.put(b"a", b"b", b"c").ids
    partition.apply(partition.sealing())
    (file,) = partition.table.shared.files.uses
    partition.apply(MarkUnreadable(file, (0,)))
    assert partition.lease() == []
    assert find(partition, id=ids[1]).state == "ready"
    assert cancel(partition, ids[1]) == 1
    partition.apply(MarkUnreadable(file, ()))
    assert drain(partition) == [b"a", b"c"]


def test_a_message_is_not_moved_beyond_its_ttl(partition):
    (message,) = partition.put(b"a", delay_us=SECOND, ttl_us=10 * SECOND).ids
    assert reschedule(partition, message, delay_s=11) == 0
    assert reschedule(partition, message, delay_s=0) == 1
    assert drain(partition) == [b"a"]


def test_a_listing_continues_after_a_message_that_was_moved(partition):
    ids = [partition.put(b"", delay_us=seconds * SECOND).ids[0] for seconds in (3, 1, 2)]
    (first,) = partition.peek(Peek("q", 1, soonest=True)).messages
    reschedule(partition, first.id, delay_s=9)
    rest = partition.peek(Peek("q", 9, delayed=first.id, soonest=True, after=first.due_us))
    assert [one.id for one in rest.messages] == [ids[2], ids[0], ids[1]]


@pytest.mark.slow
@pytest.mark.parametrize("group", ["", "tenant"])
def test_a_delayed_message_with_a_key_takes_at_most_150_bytes(partition, group):
    source, count = random.Random(1), 4_000
    for _ in range(count):
        delay_us = source.randrange(SECOND, 86_400 * SECOND)
        put_keyed(partition, b"job", source.randbytes(16).hex(), delay_us=delay_us, group=group)
    while partition.queue().store.usage.unsealed:
        partition.apply(partition.sealing())
    assert partition.table.memory_bytes() / count <= 150
