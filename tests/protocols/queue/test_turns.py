"""The order of overdue messages and of groups, and the limits on both groups and the rate."""

import pytest

from coterie.protocols.migration import rules
from coterie.protocols.queue.messages import (
    ConfigureSettings,
    Put,
    RescheduleMessages,
    Row,
    SomeSettings,
)
from coterie.protocols.queue.state.packed.names import PackedNames

from support.queue_partition import SECOND, Partition


@pytest.fixture
def partition():
    partition = Partition()
    partition.declare()
    yield partition
    partition.table.check()


def configure(partition, **settings):
    partition.apply(ConfigureSettings("q", SomeSettings(**settings)))


def run_one_by_one(partition):
    """Each message is sealed first, and runs on a replica that was restored just before."""
    bodies = []
    while True:
        partition.apply(partition.sealing())
        partition.table = partition.twin().table
        partition.table.check()
        if not (leased := partition.lease()):
            return bodies
        bodies.append(partition.row(leased[0]).body)
        partition.settle("ack", leased[0])


def test_overdue_messages_run_in_the_order_in_which_they_became_due(partition):
    partition.put(b"end", delay_us=4 * SECOND)
    partition.put(b"start", delay_us=2 * SECOND)
    partition.put(b"first")
    partition.pass_time(5)
    partition.put(b"last")
    for prefetched in partition.lease(4, begun=False):
        partition.settle("release", prefetched)
    assert run_one_by_one(partition) == [b"first", b"start", b"end", b"last"]


def test_groups_take_turns(partition):
    partition.put(b"a1", b"a2", b"a3", group="a")
    partition.put(b"b1", b"b2", group="b")
    partition.put(b"quiet", group="quiet")
    assert run_one_by_one(partition) == [b"a1", b"b1", b"quiet", b"a2", b"b2", b"a3"]


def test_a_group_keeps_its_turn_if_its_message_is_returned(partition):
    partition.put(b"a1", b"a2", group="a")
    partition.put(b"b1", group="b")
    partition.settle("release", partition.lease(begun=False)[0])
    assert run_one_by_one(partition) == [b"a1", b"b1", b"a2"]


def test_an_older_cluster_keeps_the_order_of_the_puts(partition):
    partition.moment.cluster_version = rules.TURNS - 1
    partition.put(b"late", delay_us=SECOND)
    partition.put(b"a1", b"a2", group="a")
    partition.put(b"b1", group="b")
    partition.pass_time(2)
    assert run_one_by_one(partition) == [b"late", b"a1", b"a2", b"b1"]


def put_held(partition, body, group, delay_us):
    """Put a message that has joined its group, and now waits for a delay."""
    partition.apply(RescheduleMessages("q", partition.put(body, group=group).ids, "", delay_us))


def test_a_delay_holds_up_an_ordered_group_which_then_goes_behind_the_others(partition):
    put_held(partition, b"a1", "a", 2 * SECOND)
    partition.put(b"a2", group="a")
    partition.put(b"other", delay_us=SECOND)
    assert partition.lease() == []
    partition.pass_time(3)
    assert run_one_by_one(partition) == [b"other", b"a1", b"a2"]


@pytest.mark.parametrize("has_keys", [False, True])
def test_a_message_joins_its_group_when_it_first_comes_due(partition, has_keys):
    for body, delay_s in ((b"end", 4), (b"start", 2)):
        row = Row(body, delay_s * SECOND, group="a")
        partition.apply(Put("q", (row,), key=body.decode() * has_keys))
    partition.put(b"now", group="a")
    assert run_one_by_one(partition) == [b"now"]
    partition.pass_time(5)
    assert run_one_by_one(partition) == [b"start", b"end"]


@pytest.mark.parametrize("is_sealed", [False, True], ids=["in memory", "packed"])
def test_a_higher_concurrency_frees_the_messages_behind_a_delay(partition, is_sealed):
    put_held(partition, b"later", "a", 9 * SECOND)
    partition.put(b"1", b"2", b"3", group="a")
    if is_sealed:
        partition.apply(partition.sealing())
    configure(partition, group_concurrency=2)
    assert partition.queue().store.available == 2
    first, _ = partition.lease(9)
    assert partition.lease() == []
    partition.settle("ack", first)
    assert len(partition.lease(9)) == 1


def test_a_new_concurrency_reads_no_group_of_a_backlog(partition, monkeypatch):
    for number in range(20):
        partition.put(b"1", b"2", b"3", group=f"tenant/{number}")
    partition.apply(partition.sealing())
    with monkeypatch.context() as patch:
        for method in ("capture", "pop"):
            patch.setattr(PackedNames, method, lambda *_: pytest.fail("it read a group"))
        configure(partition, group_concurrency=2)
    assert partition.queue().store.available == 40


def test_a_new_concurrency_visits_only_the_groups_that_a_delay_holds_up(partition, monkeypatch):
    put_held(partition, b"first", "held", 10**9)
    partition.put(b"second", group="held")
    put_held(partition, b"later", "only delayed", 10**9)
    partition.put(b"1", b"2", group="only ready")
    partition.apply(partition.sealing())
    assert partition.queue().store.available == 1
    with monkeypatch.context() as patch:
        patch.setattr(PackedNames, "capture", lambda *_: pytest.fail("it read all groups"))
        configure(partition, group_concurrency=2)
    assert partition.queue().store.available == 3


def test_a_lower_concurrency_holds_once_enough_leases_have_ended(partition):
    configure(partition, group_concurrency=3)
    partition.put(b"1", b"2", b"3", b"4", group="a")
    leased = partition.lease(9)
    configure(partition, group_concurrency=2)
    partition.settle("ack", leased[0])
    assert partition.lease() == []
    partition.settle("ack", leased[1])
    assert partition.bodies() == [b"4"]


def test_an_expired_lease_does_not_resume_above_the_concurrency(partition):
    configure(partition, group_concurrency=2)
    partition.put(b"1", b"2", group="a")
    expired = partition.lease(2)
    partition.pass_time(31)
    configure(partition, group_concurrency=1)
    outcomes = [partition.settle("extend", one, argument_us=SECOND) for one in expired]
    assert outcomes == [0, 1]


@pytest.mark.parametrize(
    ("rate", "count", "period_s"), [("20/s", 20, 1), ("1000/s", 1_000, 1), ("3/2s", 3, 2)]
)
def test_no_period_has_more_leases_than_the_rate_allows(partition, rate, count, period_s):
    configure(partition, max_rate=rate)
    partition.put(*[b""] * 6 * count)
    times = []
    for step in range(400):
        times += [partition.moment.time_us] * len(partition.lease(1_000))
        partition.pass_time(period_s / 100)
        if step % 100 == 50:
            partition.table = partition.twin().table
    spans = [late - early for early, late in zip(times, times[count:], strict=False)]
    assert min(spans) >= period_s * SECOND
    assert len(times) >= 0.95 * 4 * count


def test_a_new_rate_applies_at_once(partition):
    configure(partition, max_rate="1/d")
    partition.put(b"1", b"2", b"3")
    assert partition.bodies() == [b"1"]
    configure(partition, max_deliveries=3)
    assert partition.bodies() == []
    configure(partition, max_rate="")
    assert partition.bodies() == [b"2", b"3"]
