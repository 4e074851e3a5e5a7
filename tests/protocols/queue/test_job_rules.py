"""The rules of jobs that need more messages than the model test has, a leader, or old data."""

import pytest

from coterie.protocols import features
from coterie.protocols.errors import Code
from coterie.protocols.queue import stamping
from coterie.protocols.queue.bounds import DELAY_MAX_US
from coterie.protocols.queue.delivery.marks import REPEAT_S
from coterie.protocols.queue.messages import (
    ADD,
    DROPPING,
    REPLACE,
    CancelMessages,
    ConfigureSettings,
    Declare,
    Delivered,
    Expire,
    Peek,
    Put,
    QueueSettings,
    RescheduleMessages,
    Retry,
    Row,
    RowOptions,
    SomeSettings,
)
from coterie.protocols.queue.settings import mask_of
from coterie.protocols.queue.state.edits import SELECTED_MAX
from coterie.protocols.queue.state.records import STEP
from coterie.protocols.versions import CLUSTER, unsupported

from support.queue_leader import Harness, come, put
from support.queue_partition import SECOND, Partition


@pytest.fixture
def partition():
    partition = Partition()
    partition.declare()
    yield partition
    partition.table.free_all()
    partition.table.check()
    assert list(partition.twin().table.snapshot()) == list(partition.table.snapshot())


def put_keyed(partition, count, if_exists=ADD):
    return partition.apply(
        Put("q", (Row(b""),) * count, options=(RowOptions("k", if_exists),) * count)
    )


@pytest.mark.parametrize("by", [{"key": "k"}, {"group": "g"}], ids=str)
@pytest.mark.parametrize("kind", [CancelMessages, RescheduleMessages])
def test_a_change_reaches_every_match_once_in_bounded_steps(partition, kind, by):
    count = 2 * SELECTED_MAX + 7
    put_keyed(partition, count)
    partition.put(*[b""] * count, group="g")
    partition.put(b"other", group="h")
    partition.apply(partition.sealing())
    delay = {"delay_us": SECOND} if kind is RescheduleMessages else {}
    steps = [partition.apply(kind("q", **by, **delay))]
    while steps[-1].more:
        steps.append(partition.apply(kind("q", **by, **delay, last=steps[-1].last)))
    assert [step.count for step in steps] == [SELECTED_MAX, SELECTED_MAX, 7]
    assert partition.queue().store.ready == count + 1


def test_a_replacement_of_very_many_takes_several_puts(partition):
    put_keyed(partition, 2 * STEP)
    for _ in range(STEP // SELECTED_MAX):
        refused = put_keyed(partition, 1, REPLACE)
        assert (refused.code, refused.detail) == (Code.FULL, (DROPPING,))
    (newest,) = put_keyed(partition, 1, REPLACE).ids
    assert [one.id for one in partition.lease(9)] == [newest]


@pytest.mark.parametrize("row", [Row(b"", dedup_id="once"), Row(bytes(99))])
def test_a_replacement_that_stores_nothing_deletes_nothing(partition, row):
    partition.apply(ConfigureSettings("q", SomeSettings(max_bytes=50)))
    partition.put(b"", dedup_id="once")
    put_keyed(partition, 2 * STEP)
    partition.apply(Put("q", (row,), key="k", replaces=True))
    assert partition.queue().store.ready == 2 * STEP + 1


def test_many_keys_are_replaced_at_once_after_steps_that_lose_nothing(partition):
    options = tuple(RowOptions(str(number), REPLACE) for number in range(2 * STEP))
    old, new = (
        Put("q", (Row(body),) * len(options), True, options=options) for body in (b"", b".")
    )
    ids = partition.apply(old).ids
    assert partition.apply(new).detail == (DROPPING,)
    assert [one.id for one in partition.peek(Peek("q", STEP)).messages] == list(ids[:STEP])
    assert len(partition.apply(new).ids) == partition.queue().store.bytes == len(options)
    assert partition.queue().store.ready == len(options)


def test_keyed_rows_share_a_batch(partition):
    options = tuple(RowOptions(f"order/{number}") for number in range(100))
    partition.apply(Put("q", (Row(b""),) * 100, options=options))
    assert partition.queue().store.fresh.count == 100


@pytest.mark.parametrize("quiet", ["quiet", ""])
@pytest.mark.parametrize("busy", [["busy"], ["a", "b", "c", "d", "e", "f"], ["busy", ""]], ids=str)
def test_a_due_job_does_not_wait_for_the_floods_before_and_after_it(partition, quiet, busy):
    for delay_s in (1, 3):
        for group in set(busy) - {quiet}:
            partition.put(*[b""] * 300, group=group, delay_us=delay_s * SECOND)
    (due,) = partition.put(b"", group=quiet, delay_us=2 * SECOND).ids
    partition.pass_time(4, expire=False)
    for _ in range(4):
        partition.apply(Expire(partition.table.passed(partition.moment.time_us, 8)))
    assert due in partition.queue().store.waiting


def test_jobs_of_version_10_keep_their_places(partition):
    partition.moment.cluster_version = features.WHOLE_JOBS - 1
    partition.put(b"holds up", group="a", delay_us=SECOND)
    partition.apply(Put("q", (Row(b"apart", SECOND, group="b"),), key="k"))
    partition.moment.cluster_version = features.WHOLE_JOBS
    partition.put(b"behind", group="a")
    partition.put(b"ahead", group="b")
    for replica in (partition.twin(), partition):
        assert replica.bodies() == [b"ahead"]
        replica.pass_time(2)
        assert replica.bodies() == [b"holds up"]


def test_the_new_setting_needs_the_new_version_and_moves_no_bit():
    old = {CLUSTER: features.WHOLE_JOBS - 1}
    assert not unsupported("queue", ConfigureSettings("q", SomeSettings(max_rate="1/s")), old)
    for change in (SomeSettings(group_order=True), ()), (SomeSettings(), ("group_order",)):
        assert unsupported("queue", ConfigureSettings("q", *change), old)
    assert mask_of(["max_rate"], ["visibility_us"]) == 1 << 7 | 1 << 8
    assert mask_of(["group_order"], ["group_order"]) == 1 << 16 | 1 << 24


@pytest.fixture
def leader():
    leader = Harness()
    leader.request(Declare("q", QueueSettings()))
    return leader


def marks_sent(leader, after_s=0.0):
    leader.pass_time(after_s)
    leader.rest()
    sent = [one for _, one in leader.notifications() if type(one) is Delivered]
    return [(one.cancelled, one.replaced) for one in sent if not one.deliveries]


def test_a_worker_is_told_of_a_mark_until_its_lease_ends_also_by_a_new_leader(leader):
    leader.request(Put("q", (Row(b""),), key="k"))
    come(leader)
    (held,) = leader.table.queues["q"].store.leased.values()
    leader.request(Put("q", (Row(b"", 99 * SECOND),), key="k", replaces=True))
    assert marks_sent(leader) == [((), (held.token,))]
    leader.request(CancelMessages("q", (held.id,), running=True))
    cancelled = [((held.token,), ())]
    assert marks_sent(leader) == marks_sent(leader, REPEAT_S + 0.01) == cancelled
    leader.elect()
    come(leader, known=held.token, credit=0)
    assert marks_sent(leader) == cancelled
    leader.request(Retry("q", held.id, held.token, Row(b"again")))
    assert not marks_sent(leader, 1) and leader.table.queues["q"].store.count == 1


def test_jobs_for_one_time_keep_their_order_whatever_the_clocks_jitter(leader):
    at_us, store = 2_000_000_000 * SECOND, leader.table.queues["q"].store
    for jitter_us in (0, 3_000, -3_000, 0, 90_000):
        if jitter_us > 3_000:  # what a failover has cost real time
            leader.elect()
        leader.pass_time(0.5)
        wall_us = at_us - 60 * SECOND + leader.port.real_time_us(1) + jitter_us
        leader.port.wall_times_us = lambda group, wall_us=wall_us: (wall_us, wall_us)
        row = Row(b"", delay_us=SECOND + jitter_us, wall_us=at_us - SECOND - jitter_us)
        leader.request(Put("q", (row,), options=(RowOptions(is_at=True),)))
    (due_us,) = {record.due_us for record in store.delayed.values()}
    assert 60 * SECOND <= due_us <= 60 * SECOND + stamping.OFFSET_SLACK_US
    assert {record.given_due_us for record in store.delayed.values()} == {at_us}


def test_bad_requests_are_refused(leader):
    requests = [
        put(b"", delay_us=DELAY_MAX_US + 1),
        put(b"", delay_us=1, wall_us=2**63 - 1),
        Put("q", (Row(b""),) * 2, options=(RowOptions("k"),)),
        Put("q", (Row(b""),), options=(RowOptions("k", 9),)),
        CancelMessages("q", key="k", group="g"),
        CancelMessages("q", key="k", last=-1),
        RescheduleMessages("q", key="k", at_us=2**63 - 1),
        Retry("q", 1, 1, Row(b"", group="other")),
        Retry("q", 1, 1, Row(b"", delay_us=-1)),
    ]
    assert [leader.request(one)[0].code for one in requests] == [Code.MALFORMED] * len(requests)
    assert leader.request(put(b"", group="g", delay_us=DELAY_MAX_US))[0].ids
