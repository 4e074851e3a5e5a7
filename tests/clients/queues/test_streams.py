"""The queue client plugin's receivers, flow control, prefetching and lease extension."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Any

import msgspec
import pytest

from coterie.bus.codec import RequestFrame
from coterie.clients.core.core import Call
from coterie.clients.core.policy import KEEPALIVE_S
from coterie.clients.core.queues import flow_control, records
from coterie.clients.core.queues.prefetch import PREFETCH_MAX, RecentDemand, hold_s
from coterie.clients.core.queues.records import Lease, Subscription
from coterie.clients.errors import Busy, CoterieError, Empty, Unavailable
from coterie.protocols.errors import Code
from coterie.protocols.placement.ring import partition_of
from coterie.protocols.plugin import Failure
from coterie.protocols.queue.messages import (
    ACK,
    BEGIN,
    EXTEND,
    NACK,
    RELEASE,
    Configure,
    Declare,
    DeleteQueue,
    Delivered,
    GetStats,
    QueueSettings,
    ReportBusy,
    Settle,
    UpdateCredit,
)
from coterie.protocols.queue.state.pace import Pace

from support.client_harness import ENDPOINTS
from support.queue_harness import PLAIN, QueueClient, QueueCluster, Upgraded, bodies

pytestmark = pytest.mark.slow

SHORT = QueueSettings(visibility_us=2_000_000)


@pytest.fixture
def cluster() -> QueueCluster:
    return QueueCluster()


def verbs(cluster: QueueCluster, *of: int) -> list[int]:
    """Return the settlements that were sent."""
    reported = [
        row.verb
        for _, _, request in cluster.requests
        for operation in request.operations
        if type(operation) is Settle
        for row in operation.rows
    ]
    return [verb for verb in reported if not of or verb in of]


def credit_updates(cluster: QueueCluster) -> list[Any]:
    return [
        row
        for _, _, request in cluster.requests
        for operation in request.operations
        if type(operation) is UpdateCredit
        for row in operation.rows
    ]


def is_empty(receiver: Any) -> bool:
    return isinstance(receiver.result, Failure) and receiver.result.code is Code.WOULD_BLOCK


def iteration(name: str, **more: Any) -> Subscription:
    return Subscription(name, more.pop("defaults", PLAIN), **more)


def fill(user: QueueClient, name: str, count: int, **more: Any) -> None:
    assert type(user.put(name, *[b"%d" % n for n in range(count)], **more).result) is tuple


def move(cluster: QueueCluster, name: str) -> None:
    """The leader of a queue is killed; another one is elected."""
    group = partition_of(name, cluster.partitions)
    leader = cluster.leaders[group]
    assert leader is not None
    cluster.lead(group, ENDPOINTS[(ENDPOINTS.index(leader) + 1) % 3])


# Receivers


def test_receivers_are_served_in_order(cluster: QueueCluster) -> None:
    user, other = QueueClient(cluster), QueueClient(cluster, seed=2)
    receivers = [user.get("jobs") for _ in range(3)]
    fill(other, "jobs", 2)
    user.exchange()
    assert [bodies(receiver) for receiver in receivers[:2]] == [[b"0"], [b"1"]]
    assert not receivers[2].completed
    assert cluster.counts("jobs") == (0, 0, 2, 0)
    lease = receivers[0].result[0]
    assert lease.delivery.deliveries == 1 and lease.delivery.left_us == 30_000_000


def test_a_receiver_may_take_many(cluster: QueueCluster) -> None:
    user = QueueClient(cluster)
    fill(user, "jobs", 5)
    assert bodies(user.get("jobs", max_messages=3)) == [b"0", b"1", b"2"]
    assert bodies(user.get("jobs", max_messages=10)) == [b"3", b"4"]
    user.pass_time(1.0)
    fill(user, "jobs", 2)
    user.pass_time(1.0)
    assert cluster.counts("jobs") == (2, 0, 5, 0), "its credit ended with it"


def test_the_first_get_makes_the_queue(cluster: QueueCluster) -> None:
    user = QueueClient(cluster)
    receiver = user.get("jobs", defaults=SHORT)
    user.pass_time(0.1)
    assert cluster.stats("jobs").settings == SHORT
    assert not receiver.completed


def test_a_queue_deleted_under_a_waiting_receiver_is_made_again(cluster: QueueCluster) -> None:
    user = QueueClient(cluster)
    receiver = user.get("jobs")
    cluster.table("jobs").apply(cluster.replicas[1].moment, DeleteQueue("jobs"))
    user.pass_time(0.5)
    fill(user, "jobs", 1)
    user.pass_time(0.5)
    assert bodies(receiver) == [b"0"]


def test_a_queue_that_cannot_be_made_is_reported(cluster: QueueCluster) -> None:
    user = QueueClient(cluster)
    refusal = Failure(Code.NO_ROOM, "too many queues")
    cluster.refuse = lambda plugin, op: refusal if type(op) is Declare else None
    receiver = user.get("jobs")
    user.pass_time(0.5)
    assert receiver.result == refusal


def test_a_nonblocking_get_probes_the_queue(cluster: QueueCluster) -> None:
    user = QueueClient(cluster)
    assert is_empty(user.get("jobs", timeout=0))
    fill(user, "jobs", 1)
    assert bodies(user.get("jobs", timeout=0)) == [b"0"]
    del cluster.requests[:]
    assert is_empty(user.get("jobs", timeout=0))
    assert credit_updates(cluster) == [], "an empty queue is asked once, and gives nothing away"


def test_a_receiver_survives_a_long_outage(cluster: QueueCluster) -> None:
    """It was cut off with the first that it ever said of the queue."""
    user, other = QueueClient(cluster), QueueClient(cluster, seed=2)
    user.put("another", b"a")
    user.lose = lambda endpoint, frame: True
    receiver = user.get("jobs")
    user.pass_time(70.0, step=0.5)
    user.lose = lambda endpoint, frame: False
    other.put("jobs", b"b")
    user.pass_time(2.0)
    assert bodies(receiver) == [b"b"]


def test_a_nonblocking_get_is_not_delayed_by_earlier_receivers(cluster: QueueCluster) -> None:
    """A message has come for another, and is handed over at the end of this turn."""
    user, other = QueueClient(cluster), QueueClient(cluster, seed=2)
    before = user.get("jobs")
    other.put("jobs", b"a")
    user._receive()
    receiver = user.receiver("jobs", timeout=0)
    user.submit(receiver)
    assert bodies(before) == [b"a"]
    user.pass_time(0.1)
    assert is_empty(receiver)


def test_a_nonblocking_get_is_not_delayed_by_a_paused_queue(cluster: QueueCluster) -> None:
    user = QueueClient(cluster)
    fill(user, "jobs", 1)
    cluster.table("jobs").apply(cluster.replicas[1].moment, Configure("jobs", None, True))
    assert is_empty(user.get("jobs", timeout=0))


def test_a_receiver_that_loses_the_race_ends_soon(cluster: QueueCluster) -> None:
    user = QueueClient(cluster)
    fill(user, "jobs", 1)
    cluster.holds_back = True
    receiver = user.get("jobs", timeout=0)
    user.pass_time(0.02)
    assert not receiver.completed
    cluster.lease_to_another("jobs")
    cluster.holds_back = False
    user.pass_time(0.1, step=0.01)
    assert is_empty(receiver)
    assert cluster.counts("jobs") == (0, 0, 1, 0)


def test_a_receiver_waits_for_its_time(cluster: QueueCluster) -> None:
    user = QueueClient(cluster)
    receiver = user.get("jobs", timeout=1.0)
    user.pass_time(0.98)
    assert not receiver.completed
    user.pass_time(0.1)
    assert is_empty(receiver)
    user.pass_time(0.1)
    fill(user, "jobs", 1)
    user.pass_time(0.1)
    assert cluster.counts("jobs") == (1, 0, 0, 0)
    assert cluster.deliveries("jobs") == [0]


def test_a_tiny_timeout_still_gets_what_is_available(cluster: QueueCluster) -> None:
    user = QueueClient(cluster)
    fill(user, "jobs", 1)
    cluster.holds_back = True
    receiver = user.get("jobs", timeout=0.001)
    user.pass_time(0.01, step=0.002)
    assert not receiver.completed
    cluster.holds_back = False
    user.pass_time(0.05)
    assert bodies(receiver) == [b"0"]
    empty = user.get("jobs", timeout=0.001)
    user.pass_time(0.02, step=0.002)
    assert is_empty(empty)


def test_an_outage_fails_only_nonblocking_receivers(cluster: QueueCluster) -> None:
    user = QueueClient(cluster, timeout=2.0)
    fill(user, "jobs", 1)
    group = partition_of("jobs", cluster.partitions)
    cluster.lead(group, None)
    tries, waits = user.get("jobs", timeout=0), user.get("jobs")
    user.pass_time(3.0)
    assert type(tries.result) is Unavailable
    assert not waits.completed
    cluster.lead(group, ENDPOINTS[0])
    user.pass_time(1.0)
    assert bodies(waits) == [b"0"]


def test_receivers_are_bounded(cluster: QueueCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    user = QueueClient(cluster)
    monkeypatch.setattr("coterie.clients.core.queues.receivers.RECEIVERS_MAX", 2)
    user.get("jobs"), user.get("jobs")
    with pytest.raises(Busy):
        user.get("jobs")


# Lost deliveries


def test_nothing_is_kept_of_an_iteration_that_was_at_work_when_a_leader_changed(
    cluster: QueueCluster,
) -> None:
    user = QueueClient(cluster)
    fill(user, "jobs", 1)
    subscription = iteration("jobs")
    (lease,) = user.take(subscription).result
    cluster.lead(partition_of("jobs", cluster.partitions), ENDPOINTS[2])
    user.settle(lease, ACK)
    user.pass_time(2.0)
    assert user.core._routes.groups[partition_of("jobs", cluster.partitions)].leader == ENDPOINTS[2]
    user.end(subscription)
    user.pass_time(1.0)
    assert not user.queues._streams._streams


@pytest.mark.parametrize("elected", [False, True])
def test_a_lost_delivery_for_a_cancelled_receiver_is_released(
    cluster: QueueCluster, elected: bool
) -> None:
    user, other = QueueClient(cluster), QueueClient(cluster, seed=2)
    receiver = user.get("jobs", timeout=1.0)
    user.pass_time(0.9)
    cluster.lose_notification = lambda notification: type(notification) is Delivered
    other.put("jobs", b"a")
    cluster.lose_notification = lambda notification: False
    if elected:
        group = partition_of("jobs", cluster.partitions)
        old = cluster.leaders[group]
        cluster.lead(group, None)
        user.pass_time(0.5)
    user.cancel(receiver)
    if elected:
        cluster.lead(group, next(endpoint for endpoint in ENDPOINTS if endpoint != old))
    user.pass_time(3.0)
    assert is_empty(receiver)
    assert cluster.counts("jobs") == (1, 0, 0, 0)
    assert cluster.deliveries("jobs") == [0]


def test_a_lost_delivery_is_released_after_a_cancel_during_failover(
    cluster: QueueCluster,
) -> None:
    user, other = QueueClient(cluster), QueueClient(cluster, seed=2)
    receiver = user.get("jobs")
    user.pass_time(0.5)
    cluster.lose_notification = lambda notification: type(notification) is Delivered
    other.put("jobs", b"a")
    cluster.lose_notification = lambda notification: False
    group = partition_of("jobs", cluster.partitions)
    cluster.lead(group, cluster.leaders[group])  # it knows nothing of what the last one told
    user.queues.on_leader(group, 9, user.now)
    user.cancel(receiver)  # in the same turn
    user.pass_time(3.0)
    assert cluster.counts("jobs") == (1, 0, 0, 0)


def test_a_lost_delivery_is_resent(cluster: QueueCluster) -> None:
    user = QueueClient(cluster)
    receiver = user.get("jobs")
    cluster.lose_notification = lambda notification: type(notification) is Delivered
    fill(user, "jobs", 1)
    user.pass_time(0.1)
    assert not receiver.completed
    cluster.lose_notification = lambda notification: False
    user.pass_time(1.2)
    assert bodies(receiver) == [b"0"]
    assert cluster.counts("jobs") == (0, 0, 1, 0)


def cut_delivery(user: QueueClient, **more: Any) -> tuple[Any, Callable[[], None]]:
    """Ask for six messages, which the leader sends in three parts. Return the receiver and a
    function that lets the next part arrive."""
    cluster, sent = user.cluster, []
    cluster.lose_notification = lambda notification: not sent.append(notification)
    receiver = user.get("q", 6, **more)
    cluster.lose_notification = lambda notification: False
    (whole,) = sent
    afters = (whole.after, whole.deliveries[1].token, whole.deliveries[3].token)
    parts = [
        msgspec.structs.replace(whole, after=after, deliveries=whole.deliveries[at : at + 2])
        for at, after in zip((0, 2, 4), afters, strict=True)
    ]

    def arrive() -> None:
        cluster._notify(user.core.client, parts.pop(0))
        user.pass_time(0.01)

    return receiver, arrive


@pytest.mark.parametrize("iterates", [False, True])
def test_a_delivery_in_parts_is_received_in_order(cluster: QueueCluster, iterates: bool) -> None:
    user = QueueClient(cluster)
    more = {"subscription": iteration("q")} if iterates else {}
    fill(user, "q", 6)
    first, arrive = cut_delivery(user, **more)
    arrive()
    arrive()  # while nobody waits
    second = user.get("q", 6, **more)
    arrive()
    assert bodies(first) + bodies(second) == [b"0", b"1", b"2", b"3"]
    user.pass_time(0.5)
    assert cluster.deliveries("q") == [0, 0], "the last part is released, uncounted"


def test_a_part_that_arrives_after_a_long_wait_is_held_too(cluster: QueueCluster) -> None:
    user = QueueClient(cluster)
    user.cancel(user.get("q"))
    user.pass_time(2.0)
    fill(user, "q", 6)
    first, arrive = cut_delivery(user)
    user.cancel(first)
    arrive()
    user.pass_time(0.25)
    second = user.get("q", 6)
    arrive()
    assert bodies(second) == [b"0", b"1"]


def test_a_part_is_released_even_if_the_next_never_comes(cluster: QueueCluster) -> None:
    user = QueueClient(cluster)
    fill(user, "q", 6)
    first, arrive = cut_delivery(user)
    arrive()
    arrive()
    cluster.lose_notification = lambda notification: True
    user.pass_time(flow_control.NO_RECALL_S + 0.5)
    assert bodies(first) == [b"0", b"1"]
    assert cluster.deliveries("q") == [0, 0]


def test_a_late_response_to_an_earlier_revocation_does_not_release_a_part(
    cluster: QueueCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    user, responses = QueueClient(cluster), []
    fill(user, "q", 1)
    on_keepalive = user.queues.on_keepalive
    monkeypatch.setattr(user.queues, "on_keepalive", lambda *response: responses.append(response))
    assert bodies(user.get("q", 6)) == [b"0"]
    user.pass_time(0.01)
    assert credit_updates(cluster)[-1].credit == 0
    late = responses[-1]
    on_keepalive(*responses[0])
    user.pass_time(0.01)
    fill(user, "q", 6)
    _, arrive = cut_delivery(user)
    arrive()
    arrive()
    user.pass_time(0.01)
    assert credit_updates(cluster)[-1].credit == 0
    on_keepalive(*late)
    user.pass_time(0.01)
    second = user.get("q", 6)
    arrive()
    assert bodies(second) == [b"2", b"3"]


def test_a_gap_is_noticed_at_once(cluster: QueueCluster) -> None:
    user = QueueClient(cluster)
    first, second = user.get("jobs"), user.get("jobs")
    lost: list[Any] = []
    cluster.lose_notification = lambda notification: not lost and lost.append(notification) is None
    fill(user, "jobs", 1)
    user.put("jobs", b"1")
    assert len(lost) == 1
    assert (bodies(first), bodies(second)) == ([b"0"], [b"1"])


def test_a_notification_that_comes_twice_or_late_is_dropped(cluster: QueueCluster) -> None:
    user = QueueClient(cluster)
    notifications: list[bytes] = []
    receive = user.core.receive

    def keep(endpoint: str, frame: bytes, now: float) -> None:
        notifications.append(frame)
        receive(endpoint, frame, now)

    user.core.receive = keep  # type: ignore[method-assign]
    fill(user, "jobs", 3)
    first = user.get("jobs", max_messages=3)
    user.settle(first.result[0], ACK)
    waiting = user.get("jobs")
    for frame in list(notifications):
        receive(ENDPOINTS[0], frame, user.now)
    user.exchange()
    user.pass_time(1.0)
    assert not waiting.completed
    assert verbs(cluster, RELEASE) == []
    assert cluster.counts("jobs") == (0, 0, 2, 0)


def test_a_new_leader_resends_existing_leases(cluster: QueueCluster) -> None:
    user = QueueClient(cluster)
    receiver = user.get("jobs")
    cluster.lose_notification = lambda notification: True
    fill(user, "jobs", 2)
    assert cluster.counts("jobs") == (1, 0, 1, 0)
    move(cluster, "jobs")
    cluster.lose_notification = lambda notification: False
    user.pass_time(1.0)
    assert bodies(receiver) == [b"0"]
    assert bodies(user.get("jobs")) == [b"1"]


def test_a_receiver_outlives_leaders(cluster: QueueCluster) -> None:
    user = QueueClient(cluster)
    receiver = user.get("jobs")
    group = partition_of("jobs", cluster.partitions)
    for endpoint in (ENDPOINTS[0], None, ENDPOINTS[1], None):
        cluster.lead(group, endpoint)
        user.pass_time(3.0)
    cluster.lead(group, ENDPOINTS[2])
    user.pass_time(0.5)
    fill(user, "jobs", 1)
    assert bodies(receiver) == [b"0"]


def test_a_waiting_receiver_is_kept_up_and_nothing_is_when_nobody_waits(
    cluster: QueueCluster,
) -> None:
    user = QueueClient(cluster)
    receiver = user.get("jobs")
    user.pass_time(3.0)
    assert 7 <= len(credit_updates(cluster)) <= 14
    fill(user, "jobs", 1)
    user.settle(receiver.result[0], ACK)
    user.pass_time(2.0)
    del cluster.requests[:]
    user.pass_time(60.0)
    assert cluster.requests == [] and user.core.deadline() is None


def test_idle_receivers_do_not_send_a_credit_update_per_message(cluster: QueueCluster) -> None:
    user = QueueClient(cluster)
    receivers = [user.get("jobs") for _ in range(64)]
    reported = len(credit_updates(cluster))
    for number in range(8):
        fill(user, "jobs", 1)
        user.settle(receivers[number].result[0], ACK)
        user.get("jobs")
    assert len(credit_updates(cluster)) <= reported + 1
    fill(user, "jobs", 64)
    assert cluster.counts("jobs")[0] == 0


# Cancellation


class Steps:
    """A user whose frames, and the answers to them, arrive one by one."""

    def __init__(self, user: QueueClient) -> None:
        self.user = user
        self.on_the_way: list[Callable[[], None]] = []
        user.lose = self._send
        user.lose_response = self._respond
        self._arriving = False

    def _send(self, endpoint: str, frame: bytes) -> bool:
        if not self._arriving:
            self.on_the_way.append(lambda: self._arrive(endpoint, frame))
        return True

    def _arrive(self, endpoint: str, frame: bytes) -> None:
        user = self.user
        for response in user.cluster.handle(endpoint, frame):
            self._back(endpoint, response)
        for notification in user.cluster.notifications.pop(user.core.client, []):
            self._back(endpoint, notification)

    def _back(self, endpoint: str, frame: bytes) -> None:
        user = self.user
        self.on_the_way.append(lambda: user.core.receive(endpoint, frame, user.now))

    def _respond(self, endpoint: str, frame: bytes) -> bool:
        return False

    def step(self) -> bool:
        """Let one frame arrive; False if none is under way."""
        self.user.exchange()
        if not self.on_the_way:
            return False
        self.on_the_way.pop(0)()
        self.user.exchange()
        return True

    def run(self) -> None:
        while self.step():
            pass
        self.user.lose = lambda endpoint, frame: False


STEPS = 12


@pytest.mark.parametrize("after", range(STEPS))
@pytest.mark.parametrize("known", [False, True], ids=["new queue", "known queue"])
def test_cancelling_at_any_moment_leaves_nothing_leased(
    cluster: QueueCluster, after: int, known: bool
) -> None:
    other, user = QueueClient(cluster), QueueClient(cluster, seed=2)
    fill(other, "jobs", 1)
    if known:
        user.get("elsewhere", timeout=0)
    steps = Steps(user)
    receiver = user.receiver("jobs")
    user.queues.submit(receiver, user.now)
    for _ in range(after):
        steps.step()
    user.queues.cancel(receiver, user.now)
    steps.run()
    user.pass_time(1.5)
    other.pass_time(0.0)
    assert cluster.counts("jobs") == (1, 0, 0, 0)
    assert cluster.deliveries("jobs") == [0]
    assert bodies(other.get("jobs")) == [b"0"]
    cluster.check()


@pytest.mark.parametrize("after", range(STEPS + 6))
def test_an_iteration_left_at_any_moment_gives_back_what_it_fetched(
    cluster: QueueCluster, after: int
) -> None:
    other, user = QueueClient(cluster), QueueClient(cluster, seed=2)
    fill(other, "jobs", 50)
    subscription = iteration("jobs")
    for _ in range(20):  # fast enough to prefetch
        user.settle(user.take(subscription).result[0], ACK)
        user.pass_time(0.01, step=0.01)
    assert subscription.stream is not None and subscription.stream.prefetch > 3
    steps = Steps(user)
    receiver = user.receiver("jobs", subscription=subscription)
    user.queues.submit(receiver, user.now)
    for _ in range(after):
        steps.step()
    taken = receiver.result if receiver.completed else []
    user.queues.cancel(receiver, user.now)
    user.queues.submit(_ending(subscription), user.now)
    steps.run()
    user.pass_time(1.5)
    assert cluster.counts("jobs") == (30, 0, 0, 0)
    assert sum(cluster.deliveries("jobs")) == 0, taken
    cluster.check()


@pytest.mark.parametrize("after", range(STEPS + 6))
def test_a_client_closed_at_any_moment_gives_back_what_it_fetched(
    cluster: QueueCluster, after: int
) -> None:
    other, user = QueueClient(cluster), QueueClient(cluster, seed=2)
    fill(other, "jobs", 30)
    subscription = iteration("jobs")
    for _ in range(15):
        user.settle(user.take(subscription).result[0], ACK)
        user.pass_time(0.01, step=0.01)
    steps = Steps(user)
    receivers = [user.receiver("jobs", subscription=subscription), user.receiver("jobs")]
    for receiver in receivers:
        user.queues.submit(receiver, user.now)
    for _ in range(after):
        steps.step()
    in_hand = sum(len(receiver.result) for receiver in receivers if receiver.completed)
    user.core.close(user.now, 2.0)
    steps.run()
    user.exchange()
    assert user.core.closed
    assert cluster.counts("jobs") == (15 - in_hand, 0, in_hand, 0)
    assert all(receiver.completed for receiver in receivers)
    cluster.check()


def test_a_lease_in_flight_is_released_when_the_client_closes(cluster: QueueCluster) -> None:
    other, user = QueueClient(cluster), QueueClient(cluster, seed=2)
    receiver = user.get("jobs")
    cluster.holds_back = True
    fill(other, "jobs", 1)
    requested: list[Any] = []

    def refuse(plugin: str, operation: Any) -> Failure | None:
        # The lease was proposed before the credit was taken back, and is applied with the barrier.
        if type(operation) is Settle and not requested:
            requested.append(operation)
            cluster.holds_back = False
            user_row = cluster.consumers[partition_of("jobs", 4)]
            user_row.update(kept)
            cluster.work(partition_of("jobs", 4))
            user_row.clear()
        return None

    kept = dict(cluster.consumers[partition_of("jobs", 4)])
    cluster.refuse = refuse
    user.close()
    assert type(receiver.result) is CoterieError and user.core.closed
    assert requested and cluster.counts("jobs") == (1, 0, 0, 0)


def test_receivers_that_go_one_after_the_other_take_their_credit_with_them(
    cluster: QueueCluster,
) -> None:
    other, user = QueueClient(cluster), QueueClient(cluster, seed=2)
    receivers = [user.get("jobs") for _ in range(5)]
    for receiver in receivers[:4]:
        user.cancel(receiver)
    fill(other, "jobs", 5)
    user.exchange()
    assert bodies(receivers[4]) == [b"0"]
    assert cluster.counts("jobs") == (4, 0, 1, 0)


# Prefetching


def _ending(subscription: Subscription) -> Any:
    from coterie.clients.core.queues.records import Unsubscribe

    return Unsubscribe(key=subscription.name, subscription=subscription)


def drive(user: QueueClient, subscription: Subscription, count: int, pause_s: float) -> list[bytes]:
    """Take and ack `count` messages, `pause_s` apart."""
    found: list[bytes] = []
    for _ in range(count):
        receiver = user.take(subscription)
        if not receiver.completed:
            user.pass_time(0.05)
        (lease,) = receiver.result
        found.append(lease.delivery.body)
        user.settle(lease, ACK)
        user.pass_time(pause_s, step=pause_s)
    return found


def test_a_slow_program_fetches_nothing_ahead(cluster: QueueCluster) -> None:
    user = QueueClient(cluster)
    fill(user, "jobs", 10)
    subscription = iteration("jobs")
    drive(user, subscription, 4, 0.5)
    assert cluster.counts("jobs") == (6, 0, 0, 0)


def test_a_fast_consumer_prefetches(cluster: QueueCluster) -> None:
    user = QueueClient(cluster)
    fill(user, "jobs", 1_000)
    subscription = iteration("jobs")
    assert drive(user, subscription, 300, 0.002) == [b"%d" % n for n in range(300)]
    assert subscription.stream is not None and 20 <= subscription.stream.prefetch <= 60
    del cluster.requests[:]
    drive(user, subscription, 20, 0.002)
    assert len(credit_updates(cluster)) < 6, "credit is renewed by the handful"


def test_a_fast_consumer_asks_for_each_message_of_a_queue_with_a_rate(cluster) -> None:
    user = QueueClient(cluster)
    fill(user, "jobs", 100)
    cluster.table("jobs").queues["jobs"].pace = Pace("10000/s")
    drive(user, iteration("jobs"), 100, 0.002)
    asked = [row for row in credit_updates(cluster) if row.credit]
    assert len(asked) >= 100 and all(row.credit == row.waiting for row in asked)


@pytest.mark.parametrize("wanted", [1, 100])
def test_a_blocked_consumer_gives_back_its_prefetch_and_keeps_the_order(cluster, wanted) -> None:
    user = QueueClient(cluster)
    fill(user, "jobs", 310)
    subscription = iteration("jobs")
    drive(user, subscription, 300, 0.002)
    stale = {lease.delivery.token for lease in subscription.stream.buffer}
    user.now += 0.5  # without a turn of its loop
    receiver = user.get("jobs", wanted, subscription=subscription)
    user.pass_time(0.2)
    assert bodies(receiver) == [b"%d" % n for n in range(300, 310)][:wanted]
    assert stale and not stale & {lease.delivery.token for lease in receiver.result}


def slow_link(user: QueueClient, delay_s: float) -> Callable[[float], None]:
    """Keep every request `delay_s` on its way. Return a function that lets time pass."""
    on_the_way: deque[tuple[float, str, bytes]] = deque()

    def delay(endpoint: str, frame: bytes) -> bool:
        on_the_way.append((user.now + delay_s, endpoint, frame))
        return True

    def run_for(seconds: float) -> None:
        for _ in range(round(seconds / 0.005)):
            user.pass_time(0.005, step=0.005)
            while on_the_way and on_the_way[0][0] <= user.now:
                user.arrive(*on_the_way.popleft()[1:])
            user.receive()

    user.lose = delay
    return run_for


@pytest.mark.parametrize("timeout", [0, 0.1, 0.25, 0.3, 0.5])
def test_a_get_finds_a_ready_message_however_short_its_timeout(cluster, timeout) -> None:
    user = QueueClient(cluster)
    fill(user, "jobs", 2)
    (lease,) = user.get("jobs").result
    run_for = slow_link(user, 0.35)
    user.settle(lease, ACK)
    run_for(2.0)
    receiver = user.get("jobs", timeout=timeout)
    run_for(2.0)
    assert bodies(receiver) == [b"1"]


@pytest.mark.parametrize("timeout", [0.1, 0.3, 0.5, 0.65])
def test_so_does_the_first_get_from_a_queue(cluster, timeout) -> None:
    """It has to declare the queue first, and knows only the response times of other requests."""
    fill(QueueClient(cluster, seed=2), "jobs", 1)
    user = QueueClient(cluster)
    run_for = slow_link(user, 0.35)
    user.put("other", b"")
    run_for(2.0)
    receiver = user.get("jobs", timeout=timeout)
    run_for(2.0)
    assert bodies(receiver) == [b"0"]


@pytest.mark.parametrize("timeout", [0, 0.3, 6.0])
@pytest.mark.parametrize("count", [0, 1])
def test_a_get_waits_for_a_silent_leader_beyond_its_own_timeout(cluster, timeout, count) -> None:
    user = QueueClient(cluster, timeout=5.0)
    fill(user, "jobs", count + 1)
    user.get("jobs")
    user.lose = lambda endpoint, frame: True
    receiver = user.get("jobs", timeout=timeout)
    user.pass_time(timeout + 3.0)
    assert not receiver.completed
    user.lose = lambda endpoint, frame: False
    user.pass_time(1.5)
    assert bodies(receiver) == [b"1"] if count else is_empty(receiver)


def test_without_the_leaders_answer_a_get_is_both_empty_and_unavailable(cluster) -> None:
    user = QueueClient(cluster, timeout=2.0)
    fill(user, "jobs", 1)
    user.lose = lambda endpoint, frame: True
    receiver = user.get("jobs", timeout=0.3)
    user.pass_time(2.2)
    assert not receiver.completed
    user.pass_time(0.2)
    assert isinstance(receiver.result, Empty) and isinstance(receiver.result, Unavailable)
    assert "'jobs' may have messages: no leader for 2.0 s" in str(receiver.result)


def test_iterations_that_keep_closing_do_not_hold_up_an_empty_get(cluster) -> None:
    user = QueueClient(cluster)
    fill(user, "jobs", 1)
    user.get("jobs")
    run_for = slow_link(user, 0.08)
    for step in range(50):
        subscription = iteration("jobs")
        user.take(subscription)
        run_for(0.02)
        user.end(subscription)
        if step == 10:
            receiver = user.get("jobs", timeout=0.05)
    assert is_empty(receiver)


def test_a_get_finds_what_was_on_its_way_to_a_closed_iteration(cluster) -> None:
    user, other = QueueClient(cluster), QueueClient(cluster, seed=2)
    subscription = iteration("jobs")
    user.take(subscription)
    cluster.lose_notification = lambda notification: True
    fill(other, "jobs", 1)
    cluster.lose_notification = lambda notification: False
    user.end(subscription)
    receiver = user.get("jobs", timeout=0)
    user.pass_time(1.5)
    assert bodies(receiver) == [b"0"]


def test_a_deposed_leader_cannot_say_that_a_queue_is_empty(cluster) -> None:
    """It still responds to keepalives, but serves no read."""
    user = QueueClient(cluster)
    cluster.refuse = lambda plugin, op: Failure(Code.BUSY) if type(op) is GetStats else None
    receiver = user.get("jobs", timeout=0.1)
    user.pass_time(6.0)
    assert isinstance(receiver.result, Unavailable)


def test_a_get_ends_if_the_ready_messages_are_for_others(cluster, monkeypatch):
    user = QueueClient(cluster)
    fill(user, "jobs", 1)
    cluster.holds_back = True
    respond = cluster._credit_updated
    monkeypatch.setattr(
        cluster,
        "_credit_updated",
        lambda *request: msgspec.structs.replace(respond(*request), promised=(), exhausted=(1,)),
    )
    receiver = user.get("jobs", timeout=0)
    user.pass_time(0.02, step=0.01)
    assert is_empty(receiver)


@pytest.mark.parametrize("timeout", [0, 0.01, 0.1, 0.26, 0.35, 0.5, 1.0])
def test_a_get_waits_for_the_commit_of_its_lease_on_a_slow_disk(cluster, timeout) -> None:
    """A probe writes nothing, so it is fast even then."""
    user = QueueClient(cluster)
    fill(user, "jobs", 1)
    cluster.holds_back = True
    receiver = user.get("jobs", timeout=timeout)
    user.pass_time(2.0, step=0.01)
    cluster.holds_back = False
    user.pass_time(0.2, step=0.01)
    assert bodies(receiver) == [b"0"]
    assert not any(row.resend for row in credit_updates(cluster)), "nothing was lost"


def test_an_iteration_that_ends_during_its_first_probe_leases_nothing(cluster) -> None:
    user = QueueClient(cluster)
    fill(user, "jobs", 1)
    subscription = iteration("jobs")
    run_for = slow_link(user, 0.05)
    receiver = user.get("jobs", timeout=0, subscription=subscription)
    user.end(subscription)
    run_for(0.1)
    assert is_empty(receiver)
    assert not any(row.credit for row in credit_updates(cluster))


def test_a_batch_that_is_first_in_line_does_not_end_the_others(cluster) -> None:
    """Its lease may stop at a limit of bytes."""
    user = QueueClient(cluster)
    fill(user, "jobs", 2)
    cluster.holds_back = True
    receivers = [user.get("jobs", 100, timeout=0) for _ in range(2)]
    user.pass_time(1.0, step=0.01)
    assert not any(receiver.completed for receiver in receivers)


def test_receivers_wait_for_leases_that_have_yet_to_arrive(cluster) -> None:
    user = QueueClient(cluster)
    fill(user, "jobs", 3)
    cluster.holds_back = True
    receivers = [user.get("jobs", timeout=0) for _ in range(3)]
    cluster.lose_notification = lambda notification: type(notification) is Delivered
    cluster.holds_back = False
    user.pass_time(1.0, step=0.01)
    cluster.lose_notification = lambda notification: False
    user.pass_time(0.5, step=0.01)
    assert [bodies(receiver) for receiver in receivers] == [[b"0"], [b"1"], [b"2"]]


def test_a_nonblocking_iterator_waits_for_what_it_has_prefetched(cluster) -> None:
    user = QueueClient(cluster)
    fill(user, "jobs", 300)
    subscription = iteration("jobs")
    drive(user, subscription, 300, 0.002)
    cluster.lose_notification = lambda notification: type(notification) is Delivered
    user.put("jobs", b"late")
    cluster.lose_notification = lambda notification: False
    receiver = user.receiver("jobs", timeout=0)
    receiver.subscription = subscription
    user.submit(receiver)
    user.pass_time(0.5, step=0.01)
    assert bodies(receiver) == [b"late"]


@pytest.mark.parametrize("timeout", [0, 0.01, 0.5])
@pytest.mark.parametrize("count", [0, 1])
def test_a_slow_declaration_delays_a_get_only_if_there_are_messages(cluster, timeout, count):
    fill(QueueClient(cluster, seed=2), "jobs", count)
    user = QueueClient(cluster)
    cluster.refuse = lambda plugin, operation: (
        Failure(Code.BUSY) if type(operation) is Declare else None
    )
    receiver = user.get("jobs", timeout=timeout)
    user.pass_time(1.0, step=0.01)
    assert receiver.completed is not bool(count)
    cluster.refuse = lambda plugin, operation: None
    user.pass_time(1.0, step=0.01)
    assert bodies(receiver) == [b"0"] if count else is_empty(receiver)


@pytest.mark.parametrize("timeout", [0, 0.1, 6.0])
def test_a_lease_that_never_commits_does_not_hold_a_get_for_ever(cluster, timeout) -> None:
    user = QueueClient(cluster, timeout=5.0)
    fill(user, "jobs", 1)
    cluster.holds_back = True
    receiver = user.get("jobs", timeout=timeout)
    user.pass_time(timeout + 5.1, step=0.02)
    assert isinstance(receiver.result, Unavailable)
    assert isinstance(receiver.result, Empty) == bool(timeout)
    assert "delivered no message in time" in str(receiver.result)


def test_a_get_waits_for_a_slow_lease_that_has_to_be_proposed_again(cluster, monkeypatch) -> None:
    user = QueueClient(cluster)
    fill(user, "jobs", 1)
    cluster.holds_back = True
    receiver = user.get("jobs", timeout=0)
    user.pass_time(1.0, step=0.01)
    monkeypatch.setattr(cluster, "_has_proposed_lease", lambda group, key: False)
    user.pass_time(0.1, step=0.01)
    cluster.holds_back = False
    user.pass_time(0.1, step=0.01)
    assert bodies(receiver) == [b"0"]


def test_receivers_that_a_slow_lease_does_not_serve_end_with_it(cluster) -> None:
    user = QueueClient(cluster)
    fill(user, "jobs", 1)
    cluster.holds_back = True
    first, *others = (user.get("jobs", timeout=timeout) for timeout in (0, 0, 0.05))
    user.pass_time(0.5, step=0.01)
    assert "Receiver" not in repr(first).removeprefix("Receiver")
    cluster.holds_back = False
    user.pass_time(0.1, step=0.01)
    assert bodies(first) == [b"0"]
    assert all(is_empty(receiver) for receiver in others)


def test_a_nonblocking_get_waits_through_an_election(cluster) -> None:
    user = QueueClient(cluster)
    fill(user, "jobs", 1)
    cluster.holds_back = True
    receiver = user.get("jobs", timeout=0)
    group = partition_of("jobs", cluster.partitions)
    old = cluster.leaders[group]
    cluster.lead(group, None)
    user.pass_time(1.0)
    cluster.lead(group, next(endpoint for endpoint in ENDPOINTS if endpoint != old))
    user.pass_time(1.0, step=0.01)
    cluster.holds_back = False
    user.pass_time(0.2, step=0.01)
    assert bodies(receiver) == [b"0"]


def jobs_done_over_a_slow_link(cluster: QueueCluster, delay_s: float, job_s: float) -> int:
    """In six seconds, besides the round trip that confirms the first start."""
    user = QueueClient(cluster)
    fill(user, "jobs", 1_000)
    subscription = iteration("jobs")
    run_for = slow_link(user, delay_s)
    end = user.now + 6 + delay_s
    done = 0
    while user.now < end and done < 1_000:
        receiver = user.take(subscription)
        while not receiver.completed:
            run_for(0.005)
        run_for(job_s)
        user.settle(receiver.result[0], ACK)
        done += 1
    return done


@pytest.mark.parametrize("delay_s", [0.03, 0.1, 0.3])
def test_a_fast_consumer_does_not_wait_a_round_trip_per_message(cluster, delay_s) -> None:
    assert jobs_done_over_a_slow_link(cluster, delay_s, job_s=0.005) > 500


def test_jobs_that_are_shorter_than_the_round_trip_overlap_it(cluster: QueueCluster) -> None:
    assert jobs_done_over_a_slow_link(cluster, 0.3, job_s=0.05) > 60


def test_a_slow_consumer_fetches_nothing_ahead_over_a_slow_link(cluster: QueueCluster) -> None:
    done = jobs_done_over_a_slow_link(cluster, 0.1, job_s=0.5)
    assert cluster.counts("jobs")[0] == 1_000 - done
    assert max(row.credit for row in credit_updates(cluster)) == 1


@pytest.mark.parametrize("job_s", [0.02, 0.3])
def test_a_wait_at_an_empty_queue_does_not_make_a_consumer_hoard(cluster, job_s) -> None:
    user = QueueClient(cluster)
    producer = QueueClient(cluster, seed=2)
    subscription = iteration("jobs")
    fill(producer, "jobs", 1)
    user.settle(user.take(subscription).result[0], ACK)
    receiver = user.take(subscription)
    user.pass_time(0.45)
    fill(producer, "jobs", 200)
    user.exchange()
    for _ in range(20):
        user.pass_time(job_s, step=0.01)
        user.settle(receiver.result[0], ACK)
        receiver = user.take(subscription)
        assert len(receiver.stream.buffer) * job_s <= 0.15


def test_a_worker_keeps_up_its_rate_at_a_round_trip_of_80_ms(cluster) -> None:
    assert jobs_done_over_a_slow_link(cluster, 0.08, job_s=0.03) >= 0.85 * 6.08 / 0.03


def test_workers_that_start_together_fetch_nothing_ahead(cluster) -> None:
    user = QueueClient(cluster)
    fill(user, "jobs", 100)
    subscription = iteration("jobs")
    for _ in range(8):
        user.queues.submit(user.receiver("jobs", subscription=subscription), user.now)
    user.exchange()
    assert cluster.counts("jobs") == (92, 0, 8, 0)


@pytest.mark.parametrize(("size", "expected"), [(10, PREFETCH_MAX), (1_000_000, 4)])
def test_the_prefetch_buffer_is_bounded_by_count_and_bytes(size, expected) -> None:
    recent = RecentDemand()
    recent.on_delivery(size)
    assert recent.update(1_000_000, 1, 0.0, 1.0) == expected


@pytest.mark.parametrize("job_s", [0.002, 0.015, 0.2, 2.0])
def test_no_message_waits_long_in_a_buffer_whatever_the_jobs_took_before(cluster, job_s) -> None:
    user = QueueClient(cluster)
    fill(user, "jobs", 3_000)
    subscription = iteration("jobs")
    for _ in range(10):
        user.get("jobs", 100, subscription=subscription)
    stream = subscription.stream
    assert len(stream.buffer) > 400
    hoarded = stream.known_token
    end = user.now + hold_s(0.0) + KEEPALIVE_S
    while user.now < end:
        user.take(subscription)
        user.pass_time(min(job_s, end - user.now + 0.001), step=0.01)
    assert all(lease.delivery.token > hoarded for lease in stream.buffer)
    assert len(stream.buffer) * job_s <= 0.1


def test_a_released_buffer_keeps_the_order(cluster) -> None:
    user = QueueClient(cluster)
    fill(user, "jobs", 120)
    subscription = iteration("jobs")
    found = []
    for _ in range(3):
        found += drive(user, subscription, 38, 0.001) + drive(user, subscription, 2, 0.7)
    assert verbs(cluster, RELEASE)
    assert found == [b"%d" % n for n in range(120)]


def test_a_message_is_begun_before_the_program_sees_it(cluster: QueueCluster) -> None:
    user = QueueClient(cluster)
    fill(user, "jobs", 60)
    subscription = iteration("jobs")
    drive(user, subscription, 50, 0.005)
    assert subscription.stream is not None and subscription.stream.buffer
    receiver = user.receiver("jobs", subscription=subscription)
    user.queues.submit(receiver, user.now)
    begun_first: list[bool] = []
    lose = user.lose

    def watch(endpoint: str, frame: bytes) -> bool:
        _, _, request = cluster.codec.decode(frame, 77, (2,), first_contact=True)  # type: ignore[arg-type]
        assert isinstance(request, RequestFrame)
        for operation in request.operations:
            if type(operation) is Settle and operation.rows[0].verb == BEGIN:
                begun_first.append(receiver not in user.done)
        return lose(endpoint, frame)

    user.lose = watch
    user.exchange()
    (lease,) = receiver.result
    assert begun_first == [True]
    leased = cluster.table("jobs").queues["jobs"].store.leased[lease.delivery.id]
    assert leased.begun and leased.deliveries == 1


def test_a_message_that_its_client_never_saw_is_not_counted(cluster: QueueCluster) -> None:
    user, other = QueueClient(cluster), QueueClient(cluster, seed=2)
    user.get("jobs", defaults=SHORT)
    fill(other, "jobs", 1)
    assert cluster.counts("jobs") == (0, 0, 1, 0)
    other.pass_time(2.5)
    assert cluster.deliveries("jobs") == [0]


def lose_starts(user: QueueClient) -> None:
    user.cluster.refuse = lambda plugin, op: Failure(Code.BUSY) if type(op) is Settle else None


@pytest.mark.parametrize("case", ["first", "redelivered", "last", "passed on", "ordinary"])
def test_which_starts_are_committed_before_the_handover(cluster: QueueCluster, case) -> None:
    user = QueueClient(cluster)
    fill(user, "jobs", 2, defaults=QueueSettings(max_deliveries=1 if case == "last" else 20))
    if case != "first":
        user.settle(user.get("jobs").result[0], NACK if case == "redelivered" else ACK)
    lose_starts(user)
    receiver = user.get("jobs", confirms=case == "passed on")
    user.pass_time(0.5)
    assert receiver.completed == (case == "ordinary")
    cluster.refuse = lambda plugin, operation: None
    user.pass_time(1.0)
    (lease,) = receiver.result
    leased = cluster.table("jobs").queues["jobs"].store.leased[lease.delivery.id]
    assert leased.begun and leased.deliveries == lease.delivery.deliveries


@pytest.mark.parametrize("end", ["cancel", "unsubscribe", "timeout"])
def test_a_receiver_that_ends_while_it_confirms_a_start_releases_it(cluster, end) -> None:
    user = QueueClient(cluster, timeout=0.5)
    fill(user, "jobs", 1)
    lose_starts(user)
    subscription = iteration("jobs")
    receiver = user.get("jobs", timeout=0.1, subscription=subscription)
    if end == "cancel":
        user.cancel(receiver)
    elif end == "unsubscribe":
        user.end(subscription)
    user.pass_time(1.0)
    assert receiver.completed and type(receiver.result) is not list
    cluster.refuse = lambda plugin, operation: None
    user.pass_time(2.0)
    assert cluster.deliveries("jobs") == [0]


def test_a_message_passed_to_another_receiver_gets_a_full_lease(
    cluster: QueueCluster,
) -> None:
    user = QueueClient(cluster)
    fill(user, "jobs", 60, defaults=SHORT)
    subscription = iteration("jobs")
    drive(user, subscription, 50, 0.005)
    assert subscription.stream is not None
    subscription.stream.buffer[0] = Lease(
        subscription.stream.queue,
        msgspec.structs.replace(subscription.stream.buffer[0].delivery, begun=True),
        subscription.stream.buffer[0].expires_at,
    )
    user.pass_time(0.5)
    user.take(subscription)
    assert verbs(cluster, EXTEND) == [EXTEND]


def test_visibility_begins_when_a_message_is_handed_over(cluster: QueueCluster) -> None:
    user = QueueClient(cluster)
    fill(user, "jobs", 60, defaults=SHORT)
    subscription = iteration("jobs")
    drive(user, subscription, 50, 0.005)
    assert subscription.stream is not None and len(subscription.stream.buffer) >= 3
    user.pass_time(0.9)
    (lease,) = user.take(subscription).result
    user.pass_time(1.5)
    assert user.settle(lease, ACK).result is None
    assert cluster.stats("jobs").redelivered == 0


def test_a_message_whose_lease_ran_out_is_not_handed_over(
    cluster: QueueCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(records, "hold_s", lambda response_s: 100.0)
    user, other = QueueClient(cluster), QueueClient(cluster, seed=2)
    fill(user, "jobs", 80, defaults=SHORT)
    subscription = iteration("jobs")
    drive(user, subscription, 50, 0.005)
    stale = [lease.delivery.body for lease in subscription.stream.buffer]  # type: ignore[union-attr]
    assert stale
    user.pass_time(2.5)
    other.pass_time(0.0)
    elsewhere = bodies(other.get("jobs", max_messages=10))
    receiver = user.take(subscription)
    user.pass_time(0.2)
    assert receiver.completed
    assert bodies(receiver)[0] not in elsewhere
    assert cluster.stats("jobs").redelivered == 0, "nothing of it counts"
    cluster.check()


def test_unconsumed_prefetched_messages_are_released(cluster: QueueCluster) -> None:
    user, other = QueueClient(cluster), QueueClient(cluster, seed=2)
    fill(user, "jobs", 60)
    subscription = iteration("jobs")
    drive(user, subscription, 50, 0.005)
    assert cluster.counts("jobs")[2] >= 3
    waiting = other.get("jobs", max_messages=20)
    rest = [waiting] if not waiting.completed else [other.get("jobs", max_messages=20)]
    user.pass_time(1.0)
    other.pass_time(1.0)
    assert rest[0].completed
    taken = [
        body
        for receiver in {id(h): h for h in (waiting, *rest)}.values()
        for body in bodies(receiver)
    ]
    assert sorted(taken) == sorted(b"%d" % n for n in range(50, 60))
    assert cluster.deliveries("jobs") == []
    assert cluster.stats("jobs").redelivered == 0


def test_waiting_receivers_are_served_before_prefetching(cluster: QueueCluster) -> None:
    busy, idle = QueueClient(cluster), QueueClient(cluster, seed=2)
    fill(busy, "jobs", 50)
    subscription = iteration("jobs")
    drive(busy, subscription, 50, 0.005)
    assert subscription.stream is not None and subscription.stream.prefetch > 3
    receiver = idle.get("jobs")
    busy.put("jobs", b"next")
    idle.exchange()
    assert bodies(receiver) == [b"next"]


def test_one_poisonous_message_does_not_count_for_its_neighbours(cluster: QueueCluster) -> None:
    user, other = QueueClient(cluster), QueueClient(cluster, seed=2)
    fill(user, "jobs", 60, defaults=SHORT)
    subscription = iteration("jobs")
    drive(user, subscription, 50, 0.005)
    user.take(subscription)
    cluster.dead = []
    user.lose = lambda endpoint, frame: True  # the process died of it
    other.pass_time(4.0)
    found = [lease.delivery for lease in other.get("jobs", max_messages=20).result]
    assert sorted(d.body for d in found if d.deliveries == 2) == [b"50"]
    assert all(d.deliveries == 1 for d in found if d.body != b"50")


def test_an_ended_iteration_gives_nothing_more(cluster: QueueCluster) -> None:
    user = QueueClient(cluster)
    fill(user, "jobs", 2)
    subscription = iteration("jobs")
    user.take(subscription)
    waiting = [user.take(subscription), user.take(subscription)]
    user.end(subscription)
    assert waiting[0].completed and is_empty(waiting[1])
    assert is_empty(user.take(subscription))
    never = iteration("jobs")
    user.end(never)
    assert is_empty(user.take(never)) and never.stream is None
    user.pass_time(1.0)
    assert user.queues._streams._streams == {}


def test_streams_are_bounded(cluster: QueueCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("coterie.clients.core.queues.streams.STREAMS_MAX", 5)
    user = QueueClient(cluster)
    for number in range(20):
        user.get(f"jobs/{number}", timeout=0)
    taps = [iteration("jobs") for _ in range(5)]
    for subscription in taps:
        user.take(subscription)
    with pytest.raises(Busy):
        user.take(iteration("jobs"))


def test_an_active_iteration_is_not_evicted_at_the_stream_limit(
    cluster: QueueCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("coterie.clients.core.queues.streams.STREAMS_MAX", 5)
    user = QueueClient(cluster)
    fill(user, "jobs", 2)
    subscription = iteration("jobs")
    assert bodies(user.take(subscription)) == [b"0"]
    for number in range(20):
        user.get(f"jobs/{number}", timeout=0)
        fill(user, f"jobs/{number}", 1)
        user.get(f"jobs/{number}")
    receiver = user.take(subscription)
    user.pass_time(1.0)
    assert bodies(receiver) == [b"1"]


def test_streams_rotate_when_they_exceed_one_keepalive(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("coterie.clients.core.queues.flow_control.ROWS_MAX", 3)
    cluster = QueueCluster(partitions=1)
    user, other = QueueClient(cluster), QueueClient(cluster, seed=2)
    receivers = [user.receiver(f"jobs/{number}") for number in range(8)]
    for receiver in receivers:
        user.queues.submit(receiver, user.now)
    user.exchange()
    fill(other, "jobs/7", 1)
    user.pass_time(2.0)
    assert bodies(receivers[7]) == [b"0"]


# Lease extension


def test_auto_extend_keeps_a_message_leased(cluster: QueueCluster) -> None:
    user = QueueClient(cluster)
    fill(user, "jobs", 1, defaults=SHORT)
    subscription = iteration("jobs", auto_extend=True)
    (lease,) = user.take(subscription).result
    user.pass_time(11.0)
    assert 10 <= len(verbs(cluster, EXTEND)) <= 20
    assert cluster.counts("jobs") == (0, 0, 1, 0)
    assert user.settle(lease, ACK).result is None
    lease.receipt.auto_extend = False
    del cluster.requests[:]
    user.pass_time(5.0)
    assert verbs(cluster, EXTEND) == []
    assert cluster.stats("jobs").redelivered == 0


def test_auto_extend_copes_with_a_shortened_visibility(
    cluster: QueueCluster,
) -> None:
    user, other = QueueClient(cluster), QueueClient(cluster, seed=2)
    fill(other, "jobs", 60)
    subscription = iteration("jobs", auto_extend=True)
    drive(user, subscription, 60, 0.005)
    other.core.submit(Call("queue", Configure("jobs", SHORT), key="jobs"), other.now)
    other.exchange()
    fill(other, "jobs", 1)
    user.exchange()
    assert subscription.stream is not None and subscription.stream.buffer, "ahead of any receiver"
    (lease,) = user.take(subscription).result
    assert not lease.delivery.begun
    for _ in range(10):
        user.pass_time(1.0)
        assert cluster.counts("jobs") == (0, 0, 1, 0)


def test_a_lease_lost_in_an_outage_is_not_extended_for_ever(cluster: QueueCluster) -> None:
    user, other = QueueClient(cluster), QueueClient(cluster, seed=2)
    fill(user, "jobs", 1, defaults=SHORT)
    subscription = iteration("jobs", auto_extend=True)
    (lease,) = user.take(subscription).result
    user.lose = lambda endpoint, frame: True
    user.pass_time(3.0)
    other.pass_time(0.0)
    assert bodies(other.get("jobs")) == [b"0"]
    user.lose = lambda endpoint, frame: False
    user.pass_time(3.0)
    assert not lease.receipt.auto_extend
    del cluster.requests[:]
    user.pass_time(3.0)
    assert verbs(cluster, EXTEND) == []


def test_a_failed_settlement_stops_auto_extend_and_is_retried(
    cluster: QueueCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    user = QueueClient(cluster)
    fill(user, "jobs", 2, defaults=SHORT)
    subscription = iteration("jobs", auto_extend=True)
    first, second = user.take(subscription).result[0], user.take(subscription).result[0]
    group = partition_of("jobs", cluster.partitions)
    cluster.lead(group, None)
    settle_request = user.settle(first, ACK)
    user.pass_time(8.0)
    assert isinstance(settle_request.result, Unavailable)
    cluster.lead(group, ENDPOINTS[0])
    monkeypatch.setattr("coterie.clients.core.queues.settlements.SETTLING_MAX", 0)
    assert isinstance(user.settle(second, NACK).result, Busy)
    assert not (first.receipt.auto_extend or second.receipt.auto_extend)
    user.pass_time(4.0)
    assert cluster.counts("jobs") == (1, 0, 0, 0)


def test_a_program_that_extends_further_itself_is_not_cut_short(cluster: QueueCluster) -> None:
    user = QueueClient(cluster)
    fill(user, "jobs", 1, defaults=SHORT)
    subscription = iteration("jobs", auto_extend=True)
    lease: Lease = user.take(subscription).result[0]
    user.settle(lease, EXTEND, argument_us=60_000_000)
    del cluster.requests[:]
    user.pass_time(30.0)
    assert verbs(cluster, EXTEND) == []
    user.pass_time(60.0)
    assert cluster.counts("jobs") == (0, 0, 1, 0) and verbs(cluster, EXTEND)


@pytest.mark.parametrize("is_deleted", [False, True])
def test_a_busy_subscription_reports_rarely_until_it_ends(cluster, is_deleted) -> None:
    def reports(seconds):
        user.pass_time(seconds)
        sent = [op for _, _, request in cluster.requests for op in request.operations]
        del cluster.requests[:]
        return [not op.ended for op in sent if type(op) is ReportBusy]

    user, subscription = QueueClient(cluster), Subscription("jobs", PLAIN)
    user.core.nodes.supported = Upgraded()
    user.submit(records.Select(selector=records.Selector(None), ranks={subscription: 0}))
    assert reports(12) == [True] * 3
    if is_deleted:
        user.core.submit(Call("queue", DeleteQueue("jobs"), key="jobs"), user.now)
        assert reports(12) == [True]
    user.end(subscription)
    assert reports(60) == [False]
    assert user.queues.deadline() is None


def test_a_busy_report_needs_a_stream_without_credit_or_an_open_report(cluster) -> None:
    user = QueueClient(cluster)
    user.core.nodes.supported = Upgraded()
    user.take(Subscription("waiting", PLAIN))
    user.submit(
        records.Select(selector=records.Selector(None), ranks={Subscription("jobs", PLAIN): 0})
    )
    user.now += 1
    user.queues.flush(user.now)
    user.queues.flush(user.now)
    user.exchange()
    sent = [op for _, _, request in cluster.requests for op in request.operations]
    assert [op.queue for op in sent if type(op) is ReportBusy] == ["jobs"]
