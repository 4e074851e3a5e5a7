"""Example-based tests of the queue table: ordering, leases, settlement and limits."""

from __future__ import annotations

from typing import Any

import pytest

from coterie.protocols.errors import Code
from coterie.protocols.migration import rules
from coterie.protocols.queue.messages import (
    ACK,
    DONE,
    DRAINED,
    DROP_OLDEST,
    DROPPING,
    IDS_PER_OPERATION,
    ROOM,
    STALE,
    ConditionStatus,
    Configure,
    Counted,
    Declare,
    Declared,
    DeleteQueue,
    Expire,
    GetStats,
    Peek,
    Processed,
    Purge,
    Put,
    QueueSettings,
    Recall,
    Redrive,
    Row,
    Settlement,
    Stored,
    WatchCondition,
)
from coterie.protocols.queue.state import dead_letters, dedup, putting, records
from coterie.protocols.queue.state import queue as queue_module
from coterie.protocols.queue.state.fresh import TAKEN_BYTES_MAX
from coterie.protocols.replica.replica import Replica

from support.control_group import code
from support.queue_partition import SECOND, Partition


@pytest.fixture
def partition() -> Partition:
    partition = Partition()
    partition.declare()
    return partition


@pytest.fixture(autouse=True)
def _checked(partition: Partition) -> Any:
    yield
    partition.table.check()
    chunks = list(partition.table.snapshot())
    twin = partition.twin()
    twin.table.check()
    assert list(twin.table.snapshot()) == chunks


def queue_stats(partition: Partition, name: str = "q") -> Any:
    (found,) = partition.query(GetStats(name, exact=True)).queues
    return found


# Queues


def test_the_first_settings_stay_until_they_are_configured(partition: Partition) -> None:
    first = QueueSettings(visibility_us=5 * SECOND)
    assert partition.apply(Declare("a", first)) == Declared(first, created=True)
    assert partition.apply(Declare("a", QueueSettings())) == Declared(first)
    other = QueueSettings(max_length=3)
    assert partition.apply(Configure("a", other)) == Declared(other)
    assert partition.apply(Configure("a", first, before=first)) == Declared(other), "too late"
    assert partition.apply(Configure("a", first, before=other)) == Declared(first)
    assert partition.apply(Configure("a", other)) == Declared(other)
    assert partition.apply(Configure("a", paused=True)) == Declared(other, paused=True)
    assert code(partition.apply(Configure("b", other))) is Code.NO_QUEUE


def test_requests_for_an_unknown_queue_fail(partition: Partition) -> None:
    assert code(partition.put(b"x", name="b")) is Code.NO_QUEUE
    assert code(partition.apply(Purge("b"))) is Code.NO_QUEUE
    assert code(partition.apply(Redrive("b"))) is Code.NO_QUEUE
    assert code(partition.query(Peek("b"))) is Code.NO_QUEUE
    assert code(partition.query(WatchCondition("b", ROOM))) is Code.NO_QUEUE
    assert partition.settle_all([Settlement(1, 1, ACK)], "b") == (STALE,)
    assert partition.apply(DeleteQueue("b")) == Counted(0, found=False)


def test_a_deletion_if_empty_spares_a_queue_with_a_message(partition: Partition) -> None:
    partition.declare("b")
    partition.put(b"x", name="b")
    assert partition.apply(DeleteQueue("b", if_empty=True)) == Counted(1)
    assert partition.apply(Purge("b")) == Counted(1)
    assert partition.apply(DeleteQueue("b", if_empty=True)) == Counted(0)
    assert code(partition.apply(Purge("b"))) is Code.NO_QUEUE


def test_a_partition_has_so_many_queues(
    partition: Partition, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("coterie.protocols.queue.state.table.QUEUES_MAX", 2)
    assert partition.declare("a").created
    assert code(partition.declare("b")) is Code.NO_ROOM
    partition.apply(DeleteQueue("a"))
    assert partition.declare("b").created


def test_queues_are_listed_by_name(partition: Partition) -> None:
    for name in ("b/2", "a", "b/1", "c"):
        partition.declare(name)

    def names(**of: Any) -> list[str]:
        return [row.queue for row in partition.query(GetStats(**of)).queues]

    assert names() == ["a", "b/1", "b/2", "c", "q"]
    assert names(prefix="b/") == ["b/1", "b/2"]
    assert names(prefix="b/", after="b/1") == ["b/2"]
    assert names(prefix="b", exact=True) == []
    assert names(after="c") == ["q"]


# Order


def test_first_in_first_out_and_ids_name_the_put(partition: Partition) -> None:
    stored = partition.put(b"a", b"b", b"c")
    number = partition.moment.number
    assert stored == Stored(tuple(number * IDS_PER_OPERATION + place for place in range(3)))
    partition.put(b"d")
    assert partition.bodies(2) == [b"a", b"b"]
    assert partition.bodies() == [b"c", b"d"]


def test_higher_priorities_go_first(partition: Partition) -> None:
    partition.apply(
        Put("q", (Row(b"low", priority=-128), Row(b"a"), Row(b"b"), Row(b"top", priority=127)))
    )
    partition.put(b"c")
    partition.put(b"high", priority=1, ttl_us=SECOND)
    assert [seen.body for seen in partition.query(Peek("q", 10)).messages] == [
        b"top", b"high", b"a", b"b", b"c", b"low",
    ]  # fmt: skip
    assert partition.bodies(1) == [b"top"]
    assert partition.bodies(4) == [b"high", b"a", b"b", b"c"]
    assert partition.bodies() == [b"low"]


def test_a_requeued_message_keeps_its_position(partition: Partition) -> None:
    partition.put(b"a", b"b", b"c", b"d")
    a, b, c = partition.lease(3)
    partition.settle("nack", b)
    partition.settle("release", a)
    assert partition.bodies(2) == [b"a", b"b"]
    partition.settle("nack", c)
    assert partition.bodies() == [b"c", b"d"]


def test_a_delayed_message_is_given_to_nobody_before_its_time(partition: Partition) -> None:
    partition.put(b"late", delay_us=5 * SECOND)
    partition.put(b"a")
    assert partition.bodies(1) == [b"a"]
    partition.pass_time(4.9)
    assert partition.bodies() == []
    assert queue_stats(partition).delayed == 1
    partition.put(b"b")
    partition.pass_time(0.2)
    assert partition.bodies() == [b"b", b"late"], "it became ready later"


def test_while_paused_nothing_is_delivered(partition: Partition) -> None:
    partition.put(b"a")
    partition.apply(Configure("q", paused=True))
    assert partition.bodies() == []
    assert partition.put(b"b").ids
    partition.apply(Configure("q", paused=False))
    assert partition.bodies() == [b"a", b"b"]


def test_a_lease_ends_at_its_bytes(partition: Partition) -> None:
    body = b"x" * (records.LEASE_BYTES // 2)
    partition.put(*[body] * 3)
    assert len(partition.lease(10)) == 2
    partition.put(body, ttl_us=SECOND)
    assert len(partition.lease(10)) == 2


def test_a_message_that_outlives_its_ttl_is_gone(partition: Partition) -> None:
    partition.put(b"short", ttl_us=SECOND)
    partition.put(b"long", ttl_us=10 * SECOND)
    partition.put(b"for ever")
    partition.pass_time(1.1)
    (held,) = partition.lease(1)
    assert held.row.body == b"long"
    partition.pass_time(10, expire=False)
    assert partition.settle("extend", held, argument_us=SECOND) == DONE, "a lease does not age"
    partition.pass_time(2)
    assert partition.bodies() == [b"for ever"], "it came back too late"
    assert (queue_stats(partition).expired, queue_stats(partition).put) == (2, 3)


def test_in_version_1_only_an_entry_expires_a_message(partition: Partition) -> None:
    partition.moment.cluster_version = 1
    partition.put(b"a", ttl_us=SECOND)
    partition.pass_time(5, expire=False)
    assert partition.bodies() == [b"a"]


# Groups


def test_a_group_delivers_one_message_at_a_time_in_order(partition: Partition) -> None:
    partition.put(b"a1", b"a2", b"a3", group="a")
    partition.put(b"b1", group="b")
    partition.put(b"x")
    assert queue_stats(partition).ready == 5 and queue_stats(partition).held == 2
    a1, b1, x = partition.lease(10)
    assert [held.row.body for held in (a1, b1, x)] == [b"a1", b"b1", b"x"]
    partition.settle("ack", a1)
    (a2,) = partition.lease(10)
    assert a2.row.body == b"a2"
    partition.settle("nack", a2, argument_us=SECOND)
    assert partition.bodies() == [], "nothing overtakes a delayed first"
    partition.pass_time(1.1)
    (a2,) = partition.lease(10)
    partition.settle("reject", a2)
    assert partition.bodies() == [b"a3"]


def test_a_group_has_the_priority_of_its_first_message(partition: Partition) -> None:
    partition.put(b"low", group="a")
    partition.put(b"high", group="a", priority=5)
    partition.put(b"x", priority=1)
    (x,) = partition.lease(1)
    assert x.row.body == b"x", "priority does not overtake within a group"
    (low,) = partition.lease(1)
    partition.settle("ack", low)
    assert partition.bodies() == [b"high"]


def test_a_lease_that_ran_out_still_bars_nobody_else_of_its_group(partition: Partition) -> None:
    partition.put(b"a1", b"a2", group="a")
    partition.lease(10)
    partition.pass_time(31)
    (again,) = partition.lease(10)
    assert again.row.body == b"a1" and again.deliveries == 2
    partition.settle("ack", again)
    assert partition.bodies() == [b"a2"]


def test_a_redriven_message_of_a_group_is_its_first_again(partition: Partition) -> None:
    partition.put(b"a1", b"a2", b"a3", group="a")
    (a1,) = partition.lease(1)
    partition.settle("reject", a1)
    (a2,) = partition.lease(1)
    assert partition.apply(Redrive("q")).count == 1
    assert partition.bodies() == [], "a2 is under way"
    partition.settle("nack", a2)
    (first,) = partition.lease(10)
    assert first.row.body == b"a1"
    assert partition.settle("extend", a2, argument_us=SECOND) == STALE


def test_an_expired_lease_cannot_be_extended_while_its_group_has_another(
    partition: Partition,
) -> None:
    partition.put(b"a1", b"a2", group="a")
    (a1,) = partition.lease(1)
    partition.settle("reject", a1)
    (a2,) = partition.lease(1)
    partition.pass_time(31)
    partition.apply(Redrive("q"))
    partition.lease(1)
    assert partition.settle("extend", a2, argument_us=SECOND) == STALE
    assert partition.settle("ack", a2) == DONE, "but it may be done with"


def test_the_ttl_of_what_waits_behind_its_group_runs(partition: Partition) -> None:
    partition.put(b"a1", group="a")
    partition.put(b"a2", group="a", ttl_us=SECOND)
    partition.put(b"a3", group="a")
    (a1,) = partition.lease(10)
    partition.pass_time(2)
    partition.settle("ack", a1)
    assert partition.bodies() == [b"a3"]


# Leases


def test_tokens_are_of_the_lease_and_rise(partition: Partition) -> None:
    partition.put(b"a", b"b", ttl_us=SECOND)
    first = partition.lease(2)
    number = partition.moment.number
    assert [held.token for held in first] == [
        number * IDS_PER_OPERATION,
        number * IDS_PER_OPERATION + 1,
    ]
    partition.settle("nack", first[0])
    (again,) = partition.lease(1)
    assert again.token > first[1].token


def test_a_lease_that_runs_out_gives_the_message_back(partition: Partition) -> None:
    partition.put(b"a")
    (first,) = partition.lease()
    assert partition.pass_time(29.9) == 0
    assert partition.pass_time(0.2) == 1
    (second,) = partition.lease(consumer=2)
    assert (second.id, second.deliveries) == (first.id, 2)
    assert queue_stats(partition).redelivered == 1


def test_a_stale_ack_changes_nothing(partition: Partition) -> None:
    """T10: the lease of A runs out, the message is leased to B; B still owns it."""
    partition.put(b"a")
    (a,) = partition.lease(consumer=1)
    partition.pass_time(31)
    (b,) = partition.lease(consumer=2)
    for verb in ("ack", "nack", "release", "reject", "extend", "begin"):
        assert partition.settle(verb, a) == STALE
    assert partition.settle("ack", b) == DONE
    assert partition.settle("ack", b) == STALE, "it is gone"


def test_a_late_ack_counts_while_the_message_was_not_leased_again(partition: Partition) -> None:
    partition.put(b"a", b"b")
    a, _ = partition.lease(2)
    partition.pass_time(31)
    assert queue_stats(partition).ready == 2
    assert partition.settle("ack", a) == DONE
    assert partition.bodies() == [b"b"]


@pytest.mark.parametrize("verb", ["nack", "release", "reject"])
def test_an_ack_after_another_settlement_is_stale(partition: Partition, verb: str) -> None:
    partition.put(b"a")
    (a,) = partition.lease()
    assert partition.settle(verb, a) == DONE
    assert partition.settle("ack", a) == STALE
    assert queue_stats(partition).ready + queue_stats(partition).dead == 1


def test_an_expired_lease_can_be_settled_until_redelivery(partition: Partition) -> None:
    partition.put(*[b"%d" % n for n in range(6)])
    held = partition.lease(6)
    partition.pass_time(31)
    verbs = ("ack", "nack", "release", "reject", "extend", "begin")
    for verb, one in zip(verbs, held, strict=True):
        argument_us = SECOND if verb in ("nack", "extend") else 0
        assert partition.settle(verb, one, argument_us=argument_us) == DONE, verb
    queue = partition.queue()
    assert [h.row.body for h in queue.store.delayed.values()] == [b"1"]
    assert [(h.row.body, h.deliveries) for h in queue.store.waiting.values()] == [(b"2", 0)]
    assert [h.row.body for h in queue.store.dead.values()] == [b"3"]
    assert [(h.row.body, h.deliveries) for h in queue.store.leased.values()] == [
        (b"4", 1),
        (b"5", 1),
    ]
    assert [h.due_us - partition.moment.time_us for h in queue.store.leased.values()] == [
        SECOND, 30 * SECOND,
    ]  # fmt: skip


def test_an_extension_counts_from_now(partition: Partition) -> None:
    partition.put(b"a")
    (a,) = partition.lease()
    partition.pass_time(20)
    assert partition.settle("extend", a, argument_us=15 * SECOND) == DONE
    assert partition.pass_time(14.9) == 0
    assert partition.pass_time(0.2) == 1


def test_a_nack_may_request_a_delay(partition: Partition) -> None:
    partition.put(b"a")
    (a,) = partition.lease()
    partition.settle("nack", a, argument_us=2 * SECOND)
    assert partition.bodies() == []
    partition.pass_time(2.1)
    (again,) = partition.lease()
    assert again.deliveries == 2


def test_a_release_does_not_count(partition: Partition) -> None:
    partition.declare("p", max_deliveries=1)
    partition.put(b"a", name="p")
    for _ in range(3):
        (a,) = partition.lease(name="p")
        assert a.deliveries == 1
        partition.settle("release", a, "p")
    partition.settle("nack", partition.lease(name="p")[0], "p")
    assert queue_stats(partition, "p").dead == 1


@pytest.mark.parametrize("ran_s", [0, 31], ids=["in time", "late"])
def test_a_release_may_request_a_delay(partition: Partition, ran_s: int) -> None:
    partition.put(b"a", b"b")
    (a,) = partition.lease()
    partition.pass_time(ran_s)
    partition.settle("release", a, argument_us=2 * SECOND)
    assert [one.row.body for one in partition.lease(2)] == [b"b"]
    partition.pass_time(2.1)
    (again,) = partition.lease()
    assert (again.id, again.deliveries) == (a.id, 1)


def test_a_release_has_no_delay_in_an_older_cluster(partition: Partition) -> None:
    partition.moment.cluster_version = rules.DELAYED_RELEASE - 1
    partition.put(b"a")
    partition.settle("release", partition.lease()[0], argument_us=2 * SECOND)
    assert partition.bodies() == [b"a"]


def test_a_prefetched_message_counts_as_delivered_when_it_is_begun(partition: Partition) -> None:
    """Messages prefetched beside a poison message are not dead-lettered with it."""
    partition.declare("p", max_deliveries=2, visibility_us=10 * SECOND)
    partition.put(b"poison", b"neighbour", name="p")
    for deliveries in (1, 2):
        poison, neighbour = partition.lease(2, name="p", begun=False)
        assert (poison.deliveries, neighbour.deliveries) == (deliveries - 1, 0)
        partition.settle("begin", poison, "p")
        partition.pass_time(11)
    assert [h.row.body for h in partition.queue("p").store.dead.values()] == [b"poison"]
    assert [(h.row.body, h.deliveries) for h in partition.queue("p").store.waiting.values()] == [
        (b"neighbour", 0)
    ]
    assert queue_stats(partition, "p").delivered == 2


def test_visibility_starts_when_a_message_is_begun(partition: Partition) -> None:
    partition.put(b"a")
    (a,) = partition.lease(begun=False)
    partition.pass_time(20)
    assert partition.settle("begin", a) == DONE
    assert partition.pass_time(29.9) == 0
    assert partition.settle("begin", a) == DONE, "again changes nothing"
    assert partition.pass_time(0.2) == 1
    assert partition.queue().store.waiting[a.id].deliveries == 1


def test_a_recall_requeues_prefetched_messages_without_counting_them(partition: Partition) -> None:
    partition.put(*[b"%d" % n for n in range(5)])
    fetched = partition.lease(3, client=7, consumer=1, begun=False)
    partition.settle("begin", fetched[0])
    partition.lease(1, client=7, consumer=2, begun=False)
    last = fetched[-1].token
    assert partition.apply(Recall("q", 7, 1, last - 1)) == Processed(1)
    assert partition.apply(Recall("q", 7, 1, last)) == Processed(1)
    assert partition.apply(Recall("q", 7, 9, last)) == Processed(0)
    assert [held.row.body for held in partition.lease(9)] == [b"1", b"2", b"4"]
    assert partition.settle("begin", fetched[1]) == STALE


def test_only_so_many_are_leased_at_once(
    partition: Partition, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(queue_module, "LEASED_MAX", 3)
    partition.put(*[b"x"] * 5)
    held = partition.lease(5)
    assert len(held) == 3 and not partition.lease(5)
    partition.settle("ack", held[0])
    assert len(partition.lease(5)) == 1
    partition.pass_time(31)
    partition.lease(5)
    assert partition.settle("extend", held[1], argument_us=SECOND) == STALE


def test_an_expiry_is_checked_again_when_applied(partition: Partition) -> None:
    partition.put(b"a")
    (a,) = partition.lease()
    partition.pass_time(5, expire=False)
    seen = Expire((("q", a.id, a.due_us),))
    assert partition.apply(seen) == Processed(0), "its time has not come"
    partition.settle("extend", a, argument_us=10 * SECOND)
    partition.pass_time(26, expire=False)
    assert partition.apply(seen) == Processed(0), "it was extended meanwhile"
    assert partition.apply(Expire((("p", a.id, 1), ("q", 1, 1)))) == Processed(0)


# Dead letters


def test_a_message_is_dead_lettered_after_max_deliveries(partition: Partition) -> None:
    partition.declare("p", max_deliveries=3)
    partition.put(b"poison", name="p")
    partition.settle("nack", partition.lease(name="p")[0], "p")
    partition.lease(name="p")
    partition.pass_time(31)
    partition.pass_time(31)  # a suspect's backoff
    (third,) = partition.lease(name="p")
    assert third.deliveries == 3
    partition.settle("nack", third, "p")
    (seen,) = partition.query(Peek("p", 10, dead=True)).messages
    assert (seen.body, seen.deliveries) == (b"poison", 3)
    assert seen.reason == "delivered 3 times; refused"
    assert partition.query(Peek("p", 10)).messages == ()
    assert queue_stats(partition, "p").dead == 1


def test_an_ack_also_counts_for_whom_the_last_lease_ran_out(partition: Partition) -> None:
    partition.declare("p", max_deliveries=1)
    partition.put(b"a", b"b", name="p")
    a, b = partition.lease(2, name="p")
    partition.pass_time(31)
    assert queue_stats(partition, "p").dead == 2
    assert partition.settle("extend", b, "p", argument_us=SECOND) == STALE
    assert partition.settle("ack", a, "p") == DONE
    assert queue_stats(partition, "p").dead == 1
    (seen,) = partition.query(Peek("p", 10, dead=True)).messages
    assert seen.reason == "delivered 1 times; its last lease ran out"


def test_a_rejection_reason_is_truncated(partition: Partition) -> None:
    partition.put(b"a")
    (a,) = partition.lease()
    partition.settle("reject", a, reason="no such customer" + "!" * 2_000)
    (seen,) = partition.query(Peek("q", 10, dead=True)).messages
    assert seen.reason.startswith("no such customer")
    assert len(seen.reason) == dead_letters.REASON_MAX


def test_redrive_takes_the_given_ids_or_the_oldest(partition: Partition) -> None:
    partition.put(*[b"%d" % n for n in range(5)])
    held = partition.lease(5)
    for one in held:
        partition.settle("reject", one)
    chosen = partition.apply(Redrive("q", (held[3].id, held[3].id, 12345)))
    assert chosen == Counted(1, last=held[3].id)
    assert partition.bodies() == [b"3"]
    assert partition.apply(Redrive("q", above=held[1].id)).count == 2
    assert [(h.row.body, h.deliveries) for h in partition.lease(9)] == [(b"2", 1), (b"4", 1)]
    assert partition.apply(Redrive("q")).count == 2
    assert partition.settle("ack", held[2]) == STALE


def test_redriving_goes_on_in_steps(partition: Partition, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("coterie.protocols.queue.state.dead_letters.STEP", 2)
    partition.put(*[b"%d" % n for n in range(5)])
    seen: list[bytes] = []
    step = Counted(0, more=True)
    while step.more:
        for one in partition.lease(5):
            seen.append(one.row.body)
            partition.settle("reject", one)  # and at once it is the oldest dead letter again
        step = partition.apply(Redrive("q", above=step.last))
        assert step.count == (2 if step.more else 1)
    assert seen[5:] + partition.bodies() == [b"0", b"1", b"2", b"3", b"4"]


def test_a_redriven_message_has_its_ttl_anew(partition: Partition) -> None:
    partition.put(b"a", ttl_us=10 * SECOND)
    partition.settle("reject", partition.lease()[0])
    partition.pass_time(100)
    partition.apply(Redrive("q"))
    assert partition.pass_time(9.9) == 0
    assert partition.pass_time(0.2) == 1


# Room


def test_a_full_queue_rejects(partition: Partition) -> None:
    partition.declare("p", max_length=3)
    stored = partition.put(*[b"%d" % n for n in range(5)], name="p")
    assert len(stored.ids) == 3 and code(stored.failure) is Code.FULL
    assert partition.put(b"x", name="p").ids == ()
    assert partition.query(WatchCondition("p", ROOM)) == ConditionStatus(False)
    (a,) = partition.lease(name="p")
    assert partition.query(WatchCondition("p", ROOM)) == ConditionStatus(True)
    assert partition.query(WatchCondition("p", ROOM, 2)) == ConditionStatus(False)
    assert len(partition.put(b"x", b"y", name="p").ids) == 1
    partition.settle("nack", a, "p")
    assert queue_stats(partition, "p").ready == 4, "what comes back is never refused"


def test_max_bytes_rejects_a_put_that_does_not_fit(partition: Partition) -> None:
    partition.declare("p", max_bytes=10)
    assert len(partition.put(b"12345", name="p", headers=(("a", "b"),)).ids) == 1
    assert code(partition.put(b"1234", name="p").failure) is Code.FULL
    assert code(partition.put(b"x" * 11, name="p").failure) is Code.TOO_LARGE
    assert queue_stats(partition, "p").bytes == 7
    assert partition.put(b"123", name="p").failure is None


def test_an_atomic_put_stores_all_messages_or_none(partition: Partition) -> None:
    partition.declare("p", max_length=3)
    partition.put(b"a", name="p")
    assert code(partition.put(b"b", b"c", b"d", name="p", atomic=True)) is Code.FULL
    assert code(partition.put(*[b"x"] * 4, name="p", atomic=True)) is Code.TOO_LARGE
    assert queue_stats(partition, "p").ready == 1
    assert len(partition.put(b"b", b"c", name="p", atomic=True).ids) == 2


def test_dropping_the_oldest_is_counted(partition: Partition) -> None:
    partition.declare("p", max_length=3, on_full=DROP_OLDEST)
    assert len(partition.put(*[b"%d" % n for n in range(5)], name="p").ids) == 5
    assert queue_stats(partition, "p").dropped == 2
    partition.put(b"high", name="p", priority=1)
    assert partition.bodies(name="p") == [b"high", b"3", b"4"], "the oldest, not the next"
    partition.put(b"late", name="p", delay_us=SECOND)
    partition.put(b"a", b"b", name="p", ttl_us=SECOND)
    assert len(partition.put(b"c", b"d", b"e", name="p", atomic=True).ids) == 3
    assert partition.bodies(name="p") == [b"c", b"d", b"e"]
    assert queue_stats(partition, "p").dropped == 6


def test_one_put_drops_only_so_many(partition: Partition, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(putting, "STEP", 3)
    partition.declare("p", max_bytes=10, on_full=DROP_OLDEST)
    partition.put(*[b"x"] * 10, name="p")
    assert partition.put(b"y" * 9, name="p").failure.detail == (DROPPING,)
    assert queue_stats(partition, "p").dropped == 4
    assert partition.put(b"y" * 9, name="p").failure.detail == (DROPPING,)
    assert partition.put(b"y" * 9, name="p").failure is None, "asked again it goes on"


def test_drop_oldest_spares_messages_held_back_by_their_group(partition: Partition) -> None:
    partition.declare("p", max_length=2, on_full=DROP_OLDEST)
    partition.put(b"a1", b"a2", b"a3", name="p", group="a")
    assert partition.bodies(name="p") == [b"a2"]
    partition.put(b"a4", name="p", group="a")
    refused = partition.put(b"x", name="p").failure
    assert (refused.code, refused.detail) == (Code.FULL, ()), "to put it again would not help"


# Dedup


def test_a_known_dedup_id_is_answered_with_the_first_message(partition: Partition) -> None:
    first = partition.put(b"a", dedup_id="1").ids
    assert partition.put(b"a", dedup_id="1").ids == first
    assert partition.put(b"b", b"c", dedup_id="2").ids[0] == first[0] + IDS_PER_OPERATION * 2
    assert partition.bodies() == [b"a", b"b"]
    assert (queue_stats(partition).put, queue_stats(partition).duplicates) == (2, 2)
    partition.pass_time(299)
    assert partition.put(b"a", dedup_id="1").ids == first, "also when it was done with long ago"
    partition.pass_time(2)
    assert partition.put(b"a", dedup_id="1").ids != first


def test_dedup_survives_a_snapshot(partition: Partition) -> None:
    """T14."""
    first = partition.put(b"a", dedup_id="1").ids
    assert partition.twin().put(b"a", dedup_id="1").ids == first


def test_dedup_ids_are_forgotten_though_nobody_puts_any_more(
    partition: Partition, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Else a node of many queues that were used once would refuse every put in the end."""
    monkeypatch.setattr(dedup, "STEP", 2)
    for number in range(5):
        partition.put(b"x", dedup_id=f"{number}")
        partition.pass_time(1)
    for held in partition.lease(5):
        partition.settle("ack", held)
    twin = partition.twin()
    for one in (partition, twin):
        one.pass_time(299)
        assert len(one.queue().dedup.entries) == 5, "in its own time"
        one.pass_time(302)
        assert not one.queue().dedup.entries
        assert one.table.shared.bytes == 0
        assert not one.table.deadlines_pending()
        one.table.check()


def test_a_deleted_queue_takes_its_dedup_ids_with_it(partition: Partition) -> None:
    partition.put(b"x", dedup_id="1")
    partition.apply(DeleteQueue("q"))
    while partition.table.has_garbage:
        partition.table.free()
    assert not partition.table.deadlines_pending()
    partition.table.check()


def test_dedup_ids_are_bounded_by_count(
    partition: Partition, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dedup, "DEDUP_MAX", 2)
    first = partition.put(b"a", dedup_id="1").ids
    for dedup_id in "23":
        partition.put(b"x", dedup_id=dedup_id)
    assert partition.put(b"a", dedup_id="1").ids != first
    assert len(partition.queue().dedup.entries) == 2


def test_a_whole_put_needs_room_only_for_what_is_new(partition: Partition) -> None:
    partition.declare("p", max_length=3)
    first = partition.put(b"a", name="p", dedup_id="1").ids
    rows = tuple(Row(body, dedup_id=i) for body, i in ((b"a", "1"), (b"b", "2"), (b"b", "2")))
    stored = partition.apply(Put("p", (*rows, Row(b"c")), atomic=True))
    assert stored.ids[0] == first[0] and stored.ids[1] == stored.ids[2]
    assert partition.bodies(name="p") == [b"a", b"b", b"c"]


def test_a_duplicate_within_a_batch_leaves_the_other_ids_in_place(partition: Partition) -> None:
    partition.put(b"x", dedup_id="1")
    rows = (Row(b"a"), Row(b"b"), Row(b"x", dedup_id="1"), Row(b"c"), Row(b"d", priority=1))
    ids = partition.apply(Put("q", rows)).ids
    base = partition.moment.number * IDS_PER_OPERATION
    assert ids == (base, base + 1, base - IDS_PER_OPERATION, base + 3, base + 4)
    assert partition.bodies() == [b"d", b"x", b"a", b"b", b"c"]


# Purge and delete


def test_purge_drops_what_is_ready_or_delayed(partition: Partition) -> None:
    partition.put(b"leased", group="a")
    (leased,) = partition.lease()
    partition.put(*[b"x"] * 2_500)
    partition.put(b"a2", group="a")
    partition.put(b"d", delay_us=SECOND)
    partition.put(b"t", ttl_us=SECOND)
    assert partition.apply(Purge("q")) == Counted(2_503)
    assert (queue_stats(partition).ready, queue_stats(partition).delayed) == (0, 0)
    assert queue_stats(partition).bytes == 0 and queue_stats(partition).leased == 1
    assert partition.query(WatchCondition("q", DRAINED)) == ConditionStatus(False)
    partition.put(b"a3", group="a")
    assert partition.pass_time(2) == 0, "what was purged has no deadlines"
    assert partition.bodies() == [], "one of the group is under way still"
    partition.settle("ack", leased)
    assert partition.bodies() == [b"a3"]


def test_a_purge_frees_memory_in_steps(partition: Partition) -> None:
    table = partition.table
    partition.put(*[b"x"] * 2_500)
    partition.put(*[b"x"] * 2_500, ttl_us=SECOND)
    before = table.shared.bytes
    partition.apply(Purge("q"))
    assert table.shared.bytes == before and table.has_garbage
    table.free()
    assert 0 < table.shared.bytes < before
    for _ in range(20):
        table.free()
    assert table.shared.bytes == 0 and not table.has_garbage
    assert not table.shared.ttl


def test_delete_drops_everything_and_its_name_is_free(partition: Partition) -> None:
    partition.put(b"a", b"b", b"c", b"d", dedup_id="")
    partition.put(b"e", dedup_id="1")
    held = partition.lease(2)
    partition.settle("reject", held[0])
    assert partition.apply(DeleteQueue("q")) == Counted(5)
    assert partition.settle("ack", held[1]) == STALE
    assert code(partition.put(b"x")) is Code.NO_QUEUE
    partition.declare()
    assert queue_stats(partition).put == 0
    partition.put(b"e", dedup_id="1")
    assert partition.settle("ack", held[1]) == STALE
    while partition.table.has_garbage:
        partition.table.free()
    assert partition.bodies() == [b"e"]


def test_a_replica_nobody_needs_is_freed_in_steps(partition: Partition) -> None:
    other = Partition()
    other.declare()
    for _ in range(5):
        other.put(*[b"x"] * 1_000)
    other.lease(1_000)
    steps = list(other.table.release())
    assert len(steps) >= 5
    assert other.table.shared.bytes == 0 and not other.table.shared.due


def test_a_group_that_is_given_up_frees_its_queues_in_steps(partition: Partition) -> None:
    given_up = Partition()
    given_up.declare()
    for _ in range(5):
        given_up.put(*[b"x"] * 1_000)
    replica = Replica(1, {"queue": given_up.table}, given_up.codec)
    assert sum(1 for _ in replica.release()) >= 5
    assert not given_up.table.queues and given_up.table.shared.bytes == 0


# Looking


def test_stats_count_messages_bytes_and_age(partition: Partition) -> None:
    partition.put(b"12345", b"678")
    partition.pass_time(7)
    partition.put(b"9", delay_us=SECOND)
    partition.settle("ack", partition.lease()[0])
    partition.lease()
    partition.put(b"abc", priority=1)
    partition.pass_time(3)
    found = queue_stats(partition)
    assert (found.ready, found.delayed, found.leased, found.dead) == (2, 0, 1, 0)
    assert (found.put, found.delivered, found.acked) == (4, 2, 1)
    assert (found.bytes, found.oldest_us) == (4, 3 * SECOND)


def test_peek_shows_no_more_than_a_frame_takes(partition: Partition) -> None:
    partition.put(*[b"x" * 400_000] * 4)
    assert len(partition.query(Peek("q", 1_000)).messages) == 2
    partition.apply(Purge("q"))
    partition.put(b"x" * (1 << 20), b"y", headers=(("a", "b"),))
    assert len(partition.query(Peek("q", 1_000)).messages) == 1
    assert partition.query(Peek("q", 0)).messages == ()


def test_consumed_messages_of_a_batch_are_freed(partition: Partition) -> None:
    """The last of them may wait for days."""
    rows = tuple(Row(bytes(10_000)) for _ in range(100))
    stored = partition.apply(Put("q", rows, True))
    for _ in range(99):
        partition.queue("q").store.fresh.take(1, 1)
    (lane,) = partition.queue("q").store.fresh.lanes.values()
    assert len(lane.batches[0].rows) <= 1 + TAKEN_BYTES_MAX // 10_000
    assert partition.queue("q").store.fresh.oldest()[0] == stored.ids[-1]
    partition.apply(Purge("q"))


@pytest.mark.parametrize(("version", "dropped"), [(2, 2), (3, 0)])
@pytest.mark.parametrize("limit", ["max_length", "max_bytes"])
def test_a_put_that_cannot_fit_drops_nothing(limit: str, version: int, dropped: int) -> None:
    env = Partition()
    env.moment.cluster_version = version
    env.declare(on_full=DROP_OLDEST, **{limit: 5})
    env.put(*[b"g"] * 4, group="g")
    env.lease()
    env.put(b"a", b"b")
    assert env.put(b"x", b"y", b"z", atomic=True).code is Code.FULL
    assert env.queue().dropped == dropped
    assert len(env.put(b"x", b"y", atomic=True).ids) == 2


@pytest.mark.parametrize(("version", "following"), [(2, []), (3, [b"second"])])
@pytest.mark.parametrize("delayed_by", ["put", "nack"])
def test_a_delay_ends_with_the_ttl(delayed_by: str, version: int, following: list[bytes]) -> None:
    env = Partition()
    env.moment.cluster_version = version
    env.declare()
    env.put(b"first", group="g", ttl_us=SECOND, delay_us=600 * SECOND * (delayed_by == "put"))
    env.put(b"second", group="g")
    for record in env.lease():
        env.settle("nack", record, argument_us=600 * SECOND)
    env.pass_time(1.1)
    assert env.bodies() == following
    assert env.queue().expired == len(following)
