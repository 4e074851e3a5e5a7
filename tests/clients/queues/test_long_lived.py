"""A client that lives through outages, changes made by others, and many messages."""

from __future__ import annotations

import asyncio
import gc
import sys
import time
from types import SimpleNamespace

import pytest

from coterie.clients.core.queues import automatic, leases, records, starts
from coterie.clients.core.queues.prefetch import RecentDemand
from coterie.clients.core.queues.records import (
    Receiver,
    SettleRequest,
    Subscription,
)
from coterie.clients.errors import Busy, Indeterminate, StaleLease, Unavailable
from coterie.clients.queues.inbox import Inbox
from coterie.clients.queues.message import AsyncMessage, Message
from coterie.protocols.errors import Code
from coterie.protocols.placement.ring import partition_of
from coterie.protocols.plugin import Failure
from coterie.protocols.queue.messages import (
    ACK,
    BEGIN,
    BLOCK,
    EXTEND,
    NACK,
    RELEASE,
    Configure,
    Declare,
    DeleteQueue,
    Delivered,
    Delivery,
    Lease,
    Put,
    QueueSettings,
    Recall,
    Row,
    Settle,
    Settlement,
)

from support.client_harness import ENDPOINTS
from support.queue_harness import FixedDemand, QueueClient, QueueCluster, bodies

SECOND = 1_000_000
LONG = QueueSettings(visibility_us=600 * SECOND)
SHORT = QueueSettings(visibility_us=2 * SECOND)


@pytest.fixture
def cluster():
    return QueueCluster(partitions=1)


@pytest.fixture
def user(cluster):
    return QueueClient(cluster)


def elsewhere(cluster, *operations):
    """Apply another client's operations. Their notifications are lost."""
    moment = cluster.replicas[1].moment
    moment.time_us = cluster.times_us[1]
    for operation in operations:
        moment.number += 1
        cluster.table("jobs").apply(moment, operation)
    return cluster.replicas[1].take_notifications()


def fill(cluster, count, settings=LONG, **row):
    elsewhere(cluster, Declare("jobs", settings), Put("jobs", (Row(b"x", **row),) * count))


def prefetching(user, **options):
    """Return a subscription with a full prefetch buffer."""
    subscription = Subscription("jobs", LONG, **options)
    user.settle(user.take(subscription).result[0], ACK)
    subscription.stream.recent = FixedDemand(4)
    user.settle(user.take(subscription).result[0], ACK)
    assert len(subscription.stream.buffer) >= 3
    return subscription


def record_of(cluster, lease):
    return cluster.table("jobs").queues["jobs"].store.leased[lease.delivery.id]


def seconds_left(cluster, lease):
    return (record_of(cluster, lease).due_us - cluster.times_us[1]) / SECOND


def outage(user, seconds=12.0):
    """Continue an outage beyond the client's timeout, then end it."""
    user.pass_time(seconds, step=0.5)
    user.cluster.lead(1, ENDPOINTS[0])
    user.pass_time(1.0)


def sent_rows(cluster):
    operations = [one for _, _, request in cluster.requests for one in request.operations]
    return [row for one in operations if type(one) is Settle for row in one.rows]


# Outages


def test_a_begun_report_and_releases_survive_an_outage(cluster, user):
    fill(cluster, 10)
    subscription = prefetching(user)
    cluster.lead(1, None)
    (job,) = user.take(subscription).result
    outage(user)
    assert record_of(cluster, job).begun
    assert cluster.counts("jobs") == (7, 0, 1, 0)


def test_a_release_is_sent_again_after_its_request_expired(cluster, user):
    fill(cluster, 10)
    subscription = prefetching(user)
    user.lose = lambda endpoint, frame: True
    user.end(subscription)
    cluster.times_us[1] += 100 * SECOND
    user.lose = lambda endpoint, frame: False
    user.pass_time(3.0)
    assert cluster.counts("jobs") == (8, 0, 0, 0)


def test_a_release_is_sent_again_if_the_client_had_too_many_calls(cluster, user, monkeypatch):
    fill(cluster, 10)
    subscription = prefetching(user)
    with monkeypatch.context() as patch:
        patch.setattr("coterie.clients.core.core.CALLS_MAX", 0)
        user.core._recount()
        user.end(subscription)
        user.pass_time(1.0)
    user.pass_time(1.0)
    assert cluster.counts("jobs") == (8, 0, 0, 0)


def channel_of(user):
    """A channel on which a request completes after a timeout's worth of simulated time."""

    def submit(request, may_wait=False):
        user.submit(request)
        user.pass_time(7.0, step=0.5)
        if request.future is not None:
            request.future.set_result(request.result)

    channel = SimpleNamespace(
        plugins={},
        host=SimpleNamespace(wall=time),
        now=lambda: user.now,
        future=lambda: asyncio.get_running_loop().create_future(),
        commit=lambda step, *args: step(*args),
        caller=lambda: None,
        submit=submit,
        submit_soon=submit,
        flush_soon=lambda: None,
        state=lambda kind: SimpleNamespace(add=lambda message, lease: None),
    )
    channel.driver = channel
    return channel


@pytest.mark.parametrize(
    ("error", "raised", "counts"),
    [
        (None, Indeterminate, (0, 0, 0, 0)),
        (ValueError, ValueError, (1, 0, 0, 0)),
        (GeneratorExit, GeneratorExit, (1, 0, 0, 0)),
    ],
)
def test_leaving_a_with_block_settles_after_an_outage(cluster, user, error, raised, counts):
    fill(cluster, 1)
    (message,) = Inbox(channel_of(user), AsyncMessage).add(user.get("jobs").result)
    cluster.lead(1, None)
    user.core.on_disconnected(ENDPOINTS[1])

    async def work():
        with pytest.raises(raised):
            async with message:
                if error is not None:
                    raise error

    asyncio.run(work())
    outage(user, 1.0)
    user.pass_time(1.0)
    assert cluster.counts("jobs") == counts


def test_a_program_may_catch_unavailable_from_a_with_block_and_ack_again(cluster, user):
    fill(cluster, 1)
    (message,) = Inbox(channel_of(user), AsyncMessage).add(user.get("jobs").result)
    cluster.lead(1, None)
    user.core.on_disconnected(ENDPOINTS[1])
    user.pass_time(1.0)

    async def work():
        with pytest.raises(Unavailable):
            async with message:
                pass
        outage(user, 1.0)
        assert cluster.counts("jobs") == (0, 0, 0, 0)
        await message.ack()

    asyncio.run(work())


@pytest.mark.parametrize(
    ("first", "counts"), [("ack", (0, 0, 0, 0)), ("reject", (0, 0, 0, 1)), ("retry", (1, 0, 0, 0))]
)
def test_a_handlers_own_settlement_stands_through_an_outage(cluster, user, first, counts):
    fill(cluster, 1)
    message = AsyncMessage(channel_of(user), user.get("jobs").result[0], {})
    group = partition_of("jobs", cluster.partitions)
    cluster.lead(group, None)

    async def work():
        with pytest.raises(Indeterminate):
            async with message:
                await getattr(message, first)()
        with pytest.raises(StaleLease):
            await message.nack()

    asyncio.run(work())
    cluster.lead(group, ENDPOINTS[0])
    user.pass_time(5.0)
    assert cluster.counts("jobs") == counts


@pytest.mark.parametrize("verb", [ACK, NACK, RELEASE])
def test_a_settlement_outlasts_the_limit_on_settlements(cluster, user, monkeypatch, verb):
    fill(cluster, 1)
    request = user.settle_request(user.get("jobs").result[0], verb)
    monkeypatch.setattr("coterie.clients.core.queues.settlements.SETTLING_MAX", 0)
    error = user.submit(request).result
    assert isinstance(error, Indeterminate) and isinstance(error, Busy)
    assert cluster.counts("jobs")[2] == 0


def test_extensions_do_not_pile_up_in_an_outage(cluster, user):
    fill(cluster, 1, SHORT)
    (job,) = user.take(Subscription("jobs", SHORT, auto_extend=True)).result
    cluster.lead(1, None)
    user.pass_time(30.0, step=0.5)
    assert job.queue.automatic_in_flight <= automatic.BATCHES_IN_FLIGHT
    busy_reports = 1
    assert user.core._partition_calls.count() <= automatic.BATCHES_IN_FLIGHT + 1 + busy_reports
    assert len(job.queue.automatic) == 1
    outage(user, 0.0)
    user.pass_time(5.0)
    assert record_of(cluster, job).token == job.delivery.token


def test_callers_settlements_do_not_push_other_extensions_past_the_limit(cluster, user):
    fill(cluster, 2, SHORT)
    subscription = Subscription("jobs", SHORT, auto_extend=True)
    running, finished = user.get("jobs", 2, subscription=subscription).result
    cluster.lead(1, None)
    for _ in range(30):
        user.settle(finished, ACK)
        user.pass_time(1.0, step=0.5)
    assert running.queue.automatic_in_flight <= automatic.BATCHES_IN_FLIGHT


def test_a_nack_does_not_overtake_the_begun_report(cluster, user, monkeypatch):
    fill(cluster, 10)
    subscription = prefetching(user)
    monkeypatch.setattr(automatic.AutomaticSettlements, "may_send", lambda *_: False)
    (job,) = user.take(subscription).result
    user.settle(job, NACK, argument_us=60 * SECOND)
    assert cluster.table("jobs").queues["jobs"].store.delayed[job.delivery.id].deliveries == 1


def test_a_lost_prefetch_is_released_when_the_consumer_stops_taking(cluster, user):
    fill(cluster, 6)
    subscription = prefetching(user)
    subscription.stream.recent = FixedDemand(50)
    user.settle(user.take(subscription).result[0], ACK)
    cluster.lose_notification = lambda notification: True
    fill(cluster, 2)
    user.pass_time(1.0)
    cluster.lose_notification = lambda notification: False
    user.pass_time(3.0)
    assert cluster.counts("jobs") == (5, 0, 0, 0)


def test_an_ack_and_the_next_begun_report_share_an_operation(cluster, user):
    fill(cluster, 10)
    subscription = prefetching(user)
    (finished,) = user.take(subscription).result
    before = cluster.table("jobs").queues["jobs"].delivered
    plugin = user.core._plugins.by_name["queue"]
    row = Settlement(finished.delivery.id, finished.delivery.token, ACK)
    ack = SettleRequest(key="jobs", rows=[row], leases=[finished], future=object())
    plugin.submit(ack, user.now)
    plugin.submit(Receiver(key="jobs", subscription=subscription), user.now)
    plugin.flush(user.now)
    [call] = user.core._partition_calls.unrouted
    assert [row.verb for row in call.operation.rows] == [BEGIN, ACK]
    user.pass_time(0.01)
    assert ack.completed and ack.result is None
    assert cluster.table("jobs").queues["jobs"].delivered == before + 1


def test_a_fast_consumer_prefetches_at_once(cluster, user):
    fill(cluster, 100)
    subscription = Subscription("jobs", LONG)
    for _ in range(10):
        user.take(subscription)
    assert len(subscription.stream.buffer) > 1


def test_a_start_that_might_not_precede_the_expiry_is_confirmed_first(cluster, user):
    fill(cluster, 100, QueueSettings(visibility_us=SECOND // 5))
    subscription = prefetching(user)
    subscription.stream.queue.response_s = 0.3
    late = subscription.stream.buffer.pop().delivery
    subscription.stream.buffer.clear()
    subscription.stream.known_token = late.token - 1
    user.queues.on_notification(Delivered("jobs", subscription.stream.number, 0, (late,)), user.now)
    (lease,) = user.take(subscription).result
    assert lease.delivery.token == late.token and lease.delivery.begun


def test_a_late_duplicate_does_not_release_a_running_job(cluster, user):
    fill(cluster, 1)
    subscription = Subscription("jobs", LONG)
    (job,) = user.take(subscription).result
    user.end(subscription)
    user.pass_time(1.0)
    cluster._notify(
        user.core.client, Delivered("jobs", subscription.stream.number, 0, (job.delivery,))
    )
    user.exchange()
    assert cluster.counts("jobs") == (0, 0, 1, 0)


# Changes made by others


def test_get_does_not_undo_a_shorter_visibility(cluster, user):
    fill(cluster, 2)
    user.get("jobs")
    elsewhere(cluster, Configure("jobs", SHORT))
    (lease,) = user.get("jobs").result
    assert seconds_left(cluster, lease) == 2


@pytest.mark.parametrize(("before", "after"), [(9, 2), (2, 9)])
def test_auto_extend_follows_a_new_visibility(cluster, user, before, after):
    fill(cluster, 1, QueueSettings(before * SECOND))
    (job,) = user.take(Subscription("jobs", LONG, auto_extend=True)).result
    elsewhere(cluster, Configure("jobs", QueueSettings(after * SECOND)))
    user.pass_time(10.0)
    assert {row.argument_us for row in sent_rows(cluster) if row.verb == EXTEND} == {after * SECOND}
    assert after / 2 < seconds_left(cluster, job) <= after


def test_a_job_prefetched_before_the_visibility_shrank_is_extended_in_time(cluster, user):
    fill(cluster, 10)
    subscription = prefetching(user, auto_extend=True)
    elsewhere(cluster, Configure("jobs", SHORT))
    (job,) = user.take(subscription).result
    user.pass_time(5.0)
    assert 0 < seconds_left(cluster, job) <= 2


def test_auto_extend_continues_after_the_program_shortens_the_lease(cluster, user):
    fill(cluster, 1)
    (job,) = user.take(Subscription("jobs", LONG, auto_extend=True)).result
    user.settle(job, EXTEND, argument_us=SECOND)
    user.pass_time(2.0)
    assert seconds_left(cluster, job) > 500


def test_the_first_put_after_a_switch_to_block_waits(cluster, user):
    fill(cluster, 1, QueueSettings(max_length=1))
    assert user.put("jobs", b"refused", waits=True).result.code is Code.FULL
    elsewhere(cluster, Configure("jobs", QueueSettings(max_length=1, on_full=BLOCK)))
    put = user.put("jobs", b"waits", waits=True)
    assert not put.completed
    user.get("jobs")
    user.pass_time(0.5)
    assert type(put.result) is tuple


def test_a_prefetched_message_is_not_handed_over_after_its_ttl(cluster, user):
    fill(cluster, 6, ttl_us=SECOND // 2)
    subscription = prefetching(user)
    for lease in subscription.stream.buffer:
        lease.arrived_at = user.now + 60
    user.pass_time(0.6)
    assert subscription.stream.buffer
    user.put("jobs", b"live")
    assert bodies(user.take(subscription)) == [b"live"]
    assert cluster.stats("jobs").expired == 4


@pytest.mark.parametrize("wait_states", ["notification", "own call", "keepalive", "stale begin"])
def test_prefetched_messages_go_with_their_queue(cluster, user, wait_states):
    fill(cluster, 10)
    subscription = prefetching(user)
    for lease in subscription.stream.buffer:
        lease.arrived_at = user.now + 60
    notifications = elsewhere(cluster, DeleteQueue("jobs"))
    if wait_states == "keepalive":
        user.pass_time(0.4)
    elsewhere(cluster, Declare("jobs", LONG))
    if wait_states == "notification":
        for client, notification in notifications:
            cluster._notify(client, notification)
    elif wait_states == "own call":
        user.queues.deleted("jobs")
    elif wait_states == "stale begin":
        user.take(subscription)
    user.exchange()
    assert not user.take(subscription).completed


# Cost


def test_nothing_keeps_the_body_of_a_message_that_the_program_dropped(cluster, user):
    fill(cluster, 3)
    subscription = Subscription("jobs", LONG, auto_extend=True)
    inbox = Inbox(None, Message)
    _, acked, dropped = inbox.add(
        user.get("jobs", 3, subscription=subscription).result, subscription
    )
    user.settle(acked._lease, ACK)
    deliveries = [acked._lease.delivery, dropped._lease.delivery]
    del acked, dropped
    user.done.clear()
    gc.collect()
    assert [sys.getrefcount(deliveries[n]) for n in range(2)] == [2, 2]  # the list and the argument


@pytest.mark.parametrize("in_block", [False, True])
def test_a_message_that_its_loop_has_skipped_is_not_kept_for_ever(
    cluster, user, monkeypatch, in_block
):
    monkeypatch.setattr(leases, "SKIPPED_MAX_S", 3.0)
    fill(cluster, 1, QueueSettings(visibility_us=SECOND))
    (lease,) = user.take(Subscription("jobs", LONG, auto_extend=True)).result
    lease.receipt.skipped_at, lease.receipt.in_block = user.now, in_block
    user.pass_time(2.5, step=0.1)
    assert lease.receipt.auto_extend
    user.pass_time(1.5, step=0.1)
    assert lease.receipt.auto_extend is in_block


def test_the_extension_schedule_follows_the_unsettled_messages(cluster, user):
    fill(cluster, 1_001)
    subscription = Subscription("jobs", LONG, auto_extend=True)
    user.take(subscription)
    for _ in range(50):
        for lease in user.get("jobs", 20, subscription=subscription).result:
            user.queues.submit(user.settle_request(lease, ACK), user.now)
        user.exchange()
    assert len(user.queues._leases._schedule) <= 2 * leases.PRUNE_MIN


def test_many_held_messages_are_extended_in_steps(cluster, user, monkeypatch):
    monkeypatch.setattr(leases, "STEP", 10)
    fill(cluster, 200, SHORT)
    user.get("jobs", 200, subscription=Subscription("jobs", SHORT, auto_extend=True))
    user.pass_time(3.0)
    batches = [
        one
        for _, _, request in cluster.requests
        for one in request.operations
        if type(one) is Settle and one.rows[0].verb == EXTEND
    ]
    assert max(len(one.rows) for one in batches) == 10
    assert cluster.counts("jobs") == (0, 0, 200, 0)


def test_keepalives_do_not_visit_queues_that_are_no_longer_used(user):
    for number in range(20):
        user.put(f"jobs/{number}", b"x")
        user.get(f"jobs/{number}")
    user.pass_time(1.0)
    assert not user.queues._streams.active()


def fast_worker(user):
    """Return a subscription that may take messages directly."""
    subscription = prefetching(user, auto_extend=True)
    subscription.stream.recent = FixedDemand(starts.PREFETCH_MIN)
    user.settle(user.take(subscription).result[0], ACK)
    return subscription


def test_a_direct_start_begins_one_message_and_extends_its_lease(cluster, user):
    fill(cluster, 100, SHORT)
    subscription = fast_worker(user)
    start = user.queues.prepare_start(subscription, user.now)
    assert start.claim()
    user.queues.on_started(start.stream, start.lease)
    user.pass_time(5.0)
    assert record_of(cluster, start.lease).deliveries == 1
    assert cluster.counts("jobs") == (96, 0, 1, 0)


def test_direct_starts_count_as_demand(cluster, user):
    fill(cluster, 100)
    subscription = fast_worker(user)
    stream = subscription.stream
    for _ in range(3):
        start = user.queues.prepare_start(subscription, user.now)
        assert start.claim()
        user.queues.on_started(stream, start.lease)
    stream.recent = RecentDemand()
    user.queues.flush(user.now)
    assert stream.prefetch == 2


def test_a_message_that_the_core_has_handed_over_cannot_be_claimed(cluster, user):
    fill(cluster, 100)
    subscription = fast_worker(user)
    start = user.queues.prepare_start(subscription, user.now)
    assert user.take(subscription).result == [start.lease]
    assert not start.claim()


def recall(cluster, user, stream):
    """What the leader does during a freeze."""
    user.now += 4.0
    elsewhere(cluster, Recall("jobs", user.core.client, stream.number, 1 << 60))


def test_nothing_that_was_recalled_during_a_freeze_is_handed_over(cluster, user):
    fill(cluster, 100)
    subscription = fast_worker(user)
    last_token = subscription.stream.known_token
    recall(cluster, user, subscription.stream)
    assert user.queues.prepare_start(subscription, user.now) is None
    receiver = user.take(subscription)
    user.pass_time(0.5)
    assert receiver.result[0].delivery.token > last_token


def test_nor_is_a_delivery_that_was_in_transit_during_a_freeze(cluster, user):
    fill(cluster, 100)
    subscription = fast_worker(user)
    stream = subscription.stream
    late = stream.buffer.pop().delivery
    stream.buffer.clear()
    recall(cluster, user, stream)
    delivered = Delivered("jobs", stream.number, 0, (late,))
    stream.known_token = late.token - 1
    user.queues.on_notification(delivered, user.now)
    assert stream.buffer
    assert user.queues.prepare_start(subscription, user.now) is None
    receiver = user.take(subscription)
    user.pass_time(0.5)
    assert receiver.result[0].delivery.token > late.token


def test_nor_is_a_message_that_the_core_chose_just_before_a_freeze(cluster, user):
    fill(cluster, 100)
    subscription = prefetching(user)
    chosen = []

    async def request(receiver, cancel):
        user.lose = lambda endpoint, frame: not chosen  # the report stays in the process
        chosen.extend(user.submit(receiver).result or ())
        if len(chosen) == 1 and receiver.completed:
            recall(cluster, user, subscription.stream)
        user.pass_time(2.0)
        return receiver.result

    channel = SimpleNamespace(request=request, cancel=user.cancel, caller=lambda: None)
    channel.driver = SimpleNamespace(now=lambda: user.now)
    receiver = user.receiver("jobs", subscription=subscription)
    (message,) = asyncio.run(Inbox(channel, AsyncMessage).receive(receiver))
    assert message.token > chosen[0].delivery.token
    assert record_of(cluster, message._lease).deliveries == 1


def test_nor_is_a_delivery_whose_lease_expired_while_it_waited_in_the_socket(cluster, user):
    fill(cluster, 1, QueueSettings(visibility_us=SECOND // 2))
    user.settle(user.get("jobs").result[0], ACK)
    receiver = user.get("jobs")
    other = QueueClient(cluster, seed=2)
    other.put("jobs", b"a")
    other.pass_time(1.3)
    other.settle(other.get("jobs").result[0], ACK)
    user.now += 1.3
    user.pass_time(0.5)
    assert not receiver.completed


def test_a_get_does_not_overtake_its_own_clients_releases(cluster, user):
    fill(cluster, 2)
    user.get("jobs")
    taken = user.get("jobs")
    cluster.refuse = lambda plugin, op: Failure(Code.BUSY) if type(op) is Settle else None
    user.cancel(taken)
    receiver = user.get("jobs", timeout=0)
    user.pass_time(0.2)
    cluster.refuse = lambda plugin, operation: None
    user.pass_time(1.0)
    assert bodies(receiver) == [b"x"]


def test_a_settlement_on_another_connection_repeats_its_start(cluster, user):
    fill(cluster, 2)
    user.get("jobs")
    user.lose = lambda endpoint, frame: True
    elsewhere(cluster, Lease("jobs", user.core.client, 1, 1, False))
    (record,) = (
        one for one in cluster.table("jobs").queues["jobs"].store.leased.values() if not one.begun
    )
    delivery = Delivery(record.id, record.token, 1, b"", (), 0, SECOND)
    lease = records.Lease(user.queues._registry.queue("jobs"), delivery, user.now + 1)
    elsewhere(cluster, user.queues.direct_operation(user.settle_request(lease, NACK)))
    assert cluster.deliveries("jobs") == [1]


@pytest.mark.parametrize("step_s", [7.0, 0.05])
def test_a_call_times_out_only_by_the_time_that_its_client_ran(cluster, user, step_s):
    fill(cluster, 1)
    (job,) = user.get("jobs").result
    user.lose_response = lambda *_: True
    ack, get = user.settle(job, ACK), user.get("jobs", timeout=0)
    for _ in range(round(7.0 / step_s)):
        user.now += step_s
        user.core.on_deadline(user.now)
        user.exchange()
    assert ack.completed == get.completed == (step_s < 1)
    user.pass_time(6.0)
    assert ack.completed and get.completed


@pytest.mark.parametrize("obstacle", ["waited", "slow", "stopped", "fork", "lease", "ttl"])
def test_what_prevents_a_direct_start(cluster, user, obstacle):
    fill(cluster, 100)
    subscription = fast_worker(user)
    stream = subscription.stream
    assert user.queues.prepare_start(subscription, user.now) is not None
    owner, field, value = {
        "waited": (stream.buffer[0], "arrived_at", user.now - 1),
        "slow": (stream, "prefetch", 1),
        "stopped": (subscription, "ended", True),
        "fork": (subscription, "client", 1),
        "lease": (stream.buffer[0], "certain_until", user.now + 0.2),
        "ttl": (stream.buffer[0], "ttl_at", user.now),
    }[obstacle]
    setattr(owner, field, value)
    assert user.queues.prepare_start(subscription, user.now) is None
