"""The queue client plugin's puts, settlements and waits, against real partition replicas."""

from __future__ import annotations

import threading
from typing import Any

import pytest

from coterie.bus.codec import RequestFrame
from coterie.clients.core.core import Call
from coterie.clients.core.queues.puts import BATCHES_IN_FLIGHT, LINGER_S, WINDOW_BYTES
from coterie.clients.core.queues.records import Lease
from coterie.clients.core.queues.registry import DEADLINES_MIN
from coterie.clients.core.queues.settlements import STALE
from coterie.clients.errors import Busy, CoterieError, Indeterminate, StaleLease, Unavailable
from coterie.clients.queues.inbox import Inbox
from coterie.clients.queues.message import Message
from coterie.protocols.errors import NOT_REMEMBERED, Code
from coterie.protocols.placement.ring import partition_of
from coterie.protocols.plugin import Failure
from coterie.protocols.queue.messages import (
    ACK,
    BLOCK,
    DROP_OLDEST,
    EXTEND,
    NACK,
    REJECTED,
    RELEASE,
    ConditionMet,
    ConditionStatus,
    Configure,
    Declare,
    DeleteQueue,
    GetStats,
    Put,
    QueueSettings,
    Settle,
    WatchCondition,
)

from support.client_harness import ENDPOINTS
from support.queue_harness import PLAIN, QueueClient, QueueCluster, bodies

BLOCKING = QueueSettings(max_length=2, on_full=BLOCK)
SMALL = QueueSettings(max_length=2)


@pytest.fixture
def cluster() -> QueueCluster:
    return QueueCluster()


def requests_of(cluster: QueueCluster, kind: type[Any]) -> list[Any]:
    return [
        op
        for _, _, request in cluster.requests
        for op in request.operations
        if isinstance(op, kind)
    ]


def frames(cluster: QueueCluster, kind: type[Any]) -> list[RequestFrame[Any]]:
    return [
        request
        for _, _, request in cluster.requests
        if any(isinstance(op, kind) for op in request.operations)
    ]


def code(request: Any) -> Code | None:
    assert request.completed
    return request.result.code if isinstance(request.result, Failure) else None


def leader_of(cluster: QueueCluster, name: str) -> str:
    leader = cluster.leaders[partition_of(name, cluster.partitions)]
    assert leader is not None
    return leader


# --- puts -----------------------------------------------------------------------------------------


def test_a_put_is_kept_and_got(cluster: QueueCluster) -> None:
    user = QueueClient(cluster)
    put = user.put("jobs", b"work")
    assert isinstance(put.result, tuple) and len(put.result) == 1
    assert bodies(user.get("jobs")) == [b"work"]
    assert cluster.counts("jobs") == (0, 0, 1, 0)


def test_one_turns_puts_are_batched_and_each_gets_its_id(
    cluster: QueueCluster,
) -> None:
    user = QueueClient(cluster)
    user.put("jobs", b"first")
    del cluster.requests[:]
    puts = [user.put_request("jobs", b"%d" % number) for number in range(2_500)]
    for put in puts:
        user.queues.submit(put, user.now)
    user.exchange()
    assert [len(put.rows) for put in requests_of(cluster, Put)] == [1_000, 1_000, 500]
    assert len(frames(cluster, Put)) == 1
    ids = [put.result[0] for put in puts]
    assert ids == sorted(set(ids))
    seen = {message.id: message.body for message in cluster.peek("jobs")}
    assert seen[ids[7]] == b"7"
    assert requests_of(cluster, Declare) == []


def test_puts_are_cut_by_bytes_too(cluster: QueueCluster) -> None:
    user = QueueClient(cluster)
    puts = [user.put_request("jobs", bytes(300_000)) for _ in range(4)]
    for put in puts:
        user.queues.submit(put, user.now)
    user.exchange()
    assert [len(put.rows) for put in requests_of(cluster, Put)] == [1, 1, 1, 1]
    assert all(type(put.result) is tuple for put in puts)


def test_a_queue_is_declared_once_before_the_first_put(cluster: QueueCluster) -> None:
    user = QueueClient(cluster)
    user.put("jobs", b"a", defaults=SMALL)
    user.put("jobs", b"b", defaults=PLAIN)
    (declare,) = requests_of(cluster, Declare)
    assert declare.settings == SMALL
    operations = [op for request in frames(cluster, Declare) for op in request.operations]
    assert [type(op) for op in operations] == [Declare, Put]


def test_a_queue_is_created_with_the_requesters_settings(cluster: QueueCluster) -> None:
    """Not as somebody did who used the name before."""
    user = QueueClient(cluster)
    user.put("jobs", b"a", defaults=SMALL)
    moment = cluster.replicas[1].moment
    cluster.table("jobs").apply(moment, DeleteQueue("jobs"))
    user.put("jobs", b"b", defaults=BLOCKING)
    assert cluster.stats("jobs").settings == BLOCKING
    user.get("others", timeout=0, defaults=PLAIN)
    user.get("others", defaults=SMALL)
    assert cluster.stats("others").settings == SMALL


def test_puts_stay_in_order_whole_or_not(cluster: QueueCluster) -> None:
    user = QueueClient(cluster)
    for bodies_put in ([b"a"], [b"b", b"c"], [b"d"]):
        user.queues.submit(user.put_request("jobs", *bodies_put), user.now)
    user.exchange()
    assert [message.body for message in cluster.peek("jobs")] == [b"a", b"b", b"c", b"d"]


def test_puts_stay_in_order_when_they_are_tried_again(cluster: QueueCluster) -> None:
    user = QueueClient(cluster)
    user.put("jobs", b"first")
    moment = cluster.replicas[1].moment
    cluster.table("jobs").apply(moment, DeleteQueue("jobs"))
    for bodies_put in ([b"a"], [b"b", b"c"], [b"d"]):
        user.queues.submit(user.put_request("jobs", *bodies_put), user.now)
    user.exchange()
    assert [message.body for message in cluster.peek("jobs")] == [b"a", b"b", b"c", b"d"]


def test_a_put_of_many_messages_is_atomic(cluster: QueueCluster) -> None:
    user = QueueClient(cluster)
    put = user.put("jobs", b"a", b"b", b"c", defaults=QueueSettings(max_length=4))
    assert len(put.result) == 3
    more = user.put("jobs", b"d", b"e")
    assert code(more) is Code.FULL
    assert cluster.counts("jobs")[0] == 3
    assert user.put("jobs").result == ()


def test_a_full_queue_rejects_row_by_row(cluster: QueueCluster) -> None:
    user = QueueClient(cluster)
    puts = [user.put_request("jobs", b"%d" % number, defaults=SMALL) for number in range(5)]
    for put in puts:
        user.queues.submit(put, user.now)
    user.exchange()
    assert [code(put) for put in puts] == [None, None, *[Code.FULL] * 3]
    assert [message.body for message in cluster.peek("jobs")] == [b"0", b"1"]


def test_a_deleted_queue_is_made_again_by_a_put(cluster: QueueCluster) -> None:
    user = QueueClient(cluster)
    user.put("jobs", b"a")
    cluster.table("jobs").apply(cluster.replicas[1].moment, DeleteQueue("jobs"))
    put = user.put("jobs", b"b")
    assert type(put.result) is tuple
    assert [message.body for message in cluster.peek("jobs")] == [b"b"]


def test_a_queue_that_is_deleted_again_and_again_is_reported(cluster: QueueCluster) -> None:
    user = QueueClient(cluster)
    cluster.refuse = lambda plugin, operation: (
        Failure(Code.NO_QUEUE) if isinstance(operation, Put) else None
    )
    put = user.put("jobs", b"a")
    assert code(put) is Code.NO_QUEUE
    assert len(requests_of(cluster, Put)) <= 5


def test_an_outage_fails_each_caller_and_duplicates_nothing(cluster: QueueCluster) -> None:
    user = QueueClient(cluster, timeout=2.0)
    user.put("jobs", b"a")
    user.lose_response = lambda endpoint, frame: True
    puts = [user.put("jobs", b"b"), user.put("jobs", b"c")]
    user.pass_time(2.6)
    assert all(type(put.result) is Indeterminate for put in puts)
    user.lose_response = lambda endpoint, frame: False
    user.pass_time(3.0)
    assert [message.body for message in cluster.peek("jobs")] == [b"a", b"b", b"c"]


def short_of_memory(plugin: str, operation: object) -> Failure | None:
    """A leader that refuses puts before it proposes them."""
    full = Failure(Code.FULL, "no memory", (NOT_REMEMBERED,))
    return full if isinstance(operation, Put) else None


def test_a_copy_refused_for_want_of_memory_says_nothing_of_the_first(
    cluster: QueueCluster,
) -> None:
    user = QueueClient(cluster)
    user.put("jobs", b"a")
    user.lose_response = lambda endpoint, frame: True
    put = user.put("jobs", b"b")
    user.lose_response = lambda endpoint, frame: False
    cluster.refuse = short_of_memory
    user.pass_time(2.0)
    assert not put.completed
    assert code(user.put("jobs", b"c")) is Code.FULL, "of this one there is no other copy"
    cluster.refuse = lambda plugin, operation: None
    user.pass_time(2.0)
    assert type(put.result) is tuple
    assert [message.body for message in cluster.peek("jobs")] == [b"a", b"b"]


def test_a_node_short_of_memory_for_long_keeps_no_puts_in_the_client(cluster: QueueCluster) -> None:
    user = QueueClient(cluster)
    user.put("jobs", b"a")
    user.lose_response = lambda endpoint, frame: True
    put = user.put("jobs", b"b")
    user.lose_response = lambda endpoint, frame: False
    cluster.refuse = short_of_memory
    user.pass_time(90.0, step=0.5)
    assert type(put.result) is Indeterminate
    del cluster.requests[:]
    user.pass_time(5.0)
    assert requests_of(cluster, Put) == [], "no copy can be applied any more"


def test_an_unapplied_put_is_unavailable(cluster: QueueCluster) -> None:
    user = QueueClient(cluster, timeout=2.0)
    user.put("jobs", b"a")
    cluster.lead(partition_of("jobs", cluster.partitions), None)
    put = user.put("jobs", b"b")
    user.pass_time(2.6)
    assert type(put.result) is Unavailable
    cluster.lead(partition_of("jobs", cluster.partitions), ENDPOINTS[0])
    user.pass_time(2.0)
    assert cluster.counts("jobs")[0] == 1


def test_puts_go_on_at_another_leader(cluster: QueueCluster) -> None:
    user = QueueClient(cluster)
    user.put("jobs", b"a")
    group = partition_of("jobs", cluster.partitions)
    cluster.kill(leader_of(cluster, "jobs"))
    put = user.put("jobs", b"b")
    user.pass_time(0.5)
    assert not put.completed
    cluster.lead(group, next(e for e in ENDPOINTS if e not in cluster.dead))
    user.pass_time(0.5)
    assert type(put.result) is tuple
    assert cluster.counts("jobs")[0] == 2


@pytest.mark.parametrize("queue", ["jobs", "mail"])
def test_puts_are_batched_while_others_are_in_flight(cluster: QueueCluster, queue: str) -> None:
    """Be they of the same queue or another one."""
    user = QueueClient(cluster)
    user.put("jobs", b"first")
    user.put("mail", b"first")
    del cluster.requests[:]
    late: list[tuple[str, bytes]] = []
    user.lose_response = lambda endpoint, frame: late.append((endpoint, frame)) is None
    for number in range(BATCHES_IN_FLIGHT):
        user.put("jobs", b"%d" % number)
    lease = [user.put(queue, b"held"), user.put(queue, b"back")]
    assert [len(put.rows) for put in requests_of(cluster, Put)] == [1] * BATCHES_IN_FLIGHT
    user.lose_response = lambda endpoint, frame: False
    user.core.receive(*late[0], user.now)
    user.exchange()
    assert [row.body for row in requests_of(cluster, Put)[-1].rows] == [b"held", b"back"]
    assert all(type(put.result) is tuple for put in lease)


def awaiting_response(cluster: QueueCluster) -> QueueClient:
    """Somebody who has used both queues, and gets no answer from now on."""
    user = QueueClient(cluster)
    user.put("jobs", b"first")
    user.put("mail", b"first")
    user.lose_response = lambda endpoint, frame: True
    return user


@pytest.mark.parametrize("queue", ["jobs", "mail"])
def test_silence_holds_no_put_back_for_long(cluster: QueueCluster, queue: str) -> None:
    """Also where one partition is silent, and the put is for another."""
    user = awaiting_response(cluster)
    for number in range(BATCHES_IN_FLIGHT):
        user.put("jobs", b"%d" % number)
    lease = user.put(queue, b"held", deadline=user.now + LINGER_S / 2, waits=True)
    count = cluster.counts(queue)[0]
    user.pass_time(LINGER_S * 1.1, step=LINGER_S / 5)
    assert cluster.counts(queue)[0] == count + 1
    user.lose_response = lambda endpoint, frame: False
    user.pass_time(2.0)
    assert type(lease.result) is tuple  # its time was for waiting for room


def test_atomic_puts_delay_no_others(cluster: QueueCluster) -> None:
    """However many they are, and however long they go on."""
    user = awaiting_response(cluster)
    for _ in range(2 * BATCHES_IN_FLIGHT):
        user.put("jobs", b"a", b"b")
    count = cluster.counts("mail")[0]
    user.put("mail", b"alone")
    assert cluster.counts("mail")[0] == count + 1


def test_a_put_is_held_back_for_a_moment_only(cluster: QueueCluster) -> None:
    """Though others leave all the time, and are answered late."""
    user = awaiting_response(cluster)
    for _ in range(BATCHES_IN_FLIGHT):
        user.put("jobs", b"a")
    count = cluster.counts("mail")[0]
    user.put("mail", b"held")
    for _ in range(3):
        assert cluster.counts("mail")[0] == count
        user.pass_time(LINGER_S * 0.4)
        user.put("jobs", b"another")
    assert cluster.counts("mail")[0] == count + 1


def test_bytes_in_flight_are_bounded_per_queue(cluster: QueueCluster) -> None:
    """The rest leaves when there is a response, in its order; other queues are not concerned."""
    user = QueueClient(cluster)
    user.put("jobs", b"first")
    user.put("mail", b"first")
    late: list[tuple[str, bytes]] = []
    user.lose_response = lambda endpoint, frame: late.append((endpoint, frame)) is None
    size = WINDOW_BYTES // 8
    puts = [user.put_request("jobs", bytes([number]) * size) for number in range(20)]
    for put in puts:
        user.queues.submit(put, user.now)
    user.exchange()
    assert cluster.counts("jobs")[0] == 1 + 4
    user.pass_time(2 * LINGER_S)
    assert cluster.counts("jobs")[0] == 1 + 4
    user.put("mail", b"small")
    user.pass_time(2 * LINGER_S)
    assert cluster.counts("mail")[0] == 2
    user.lose_response = lambda endpoint, frame: False
    for endpoint, frame in late:
        user.core.receive(endpoint, frame, user.now)
    user.exchange()
    ids = [put.result for put in puts]
    assert all(type(found) is tuple for found in ids) and ids == sorted(ids)
    assert cluster.counts("jobs")[0] == 1 + 20


def test_puts_behind_a_silent_partition_are_not_sent(cluster: QueueCluster) -> None:
    user = QueueClient(cluster, timeout=2.0)
    user.put("jobs", b"first")
    user.lose = lambda endpoint, frame: True
    puts = [user.put_request("jobs", bytes(WINDOW_BYTES // 2)) for _ in range(10)]
    for put in puts:
        user.queues.submit(put, user.now)
    user.pass_time(8.0)
    assert [type(put.result) for put in puts] == [Indeterminate] + [Unavailable] * 9
    user.lose = lambda endpoint, frame: False
    user.pass_time(1.0)
    assert type(user.put("jobs", b"after").result) is tuple


def test_an_old_silence_wakes_nobody(cluster: QueueCluster) -> None:
    """Puts are held back on account of one queue, while another has been silent for long."""
    user = awaiting_response(cluster)
    user.put("jobs", b"silent")
    user.pass_time(2 * LINGER_S)
    for number in range(BATCHES_IN_FLIGHT):
        user.put("mail", b"%d" % number)
    user.put("mail", b"held")
    deadline = user.queues.deadline()
    assert deadline is not None and user.now < deadline <= user.now + LINGER_S


def test_a_put_given_up_before_the_turn_ends_is_not_put(cluster: QueueCluster) -> None:
    user = QueueClient(cluster)
    user.put("jobs", b"a")
    never, sent = user.put_request("jobs", b"never"), user.put_request("jobs", b"sent")
    user.queues.submit(never, user.now)
    user.queues.submit(sent, user.now)
    user.queues.cancel(never, user.now)
    user.exchange()
    user.cancel(sent)
    assert [message.body for message in cluster.peek("jobs")] == [b"a", b"sent"]


def test_puts_in_flight_are_bounded(cluster: QueueCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    user = QueueClient(cluster)
    monkeypatch.setattr("coterie.clients.core.queues.puts.PUTS_MAX", 3)
    for number in range(3):
        user.queues.submit(user.put_request("jobs", b"%d" % number), user.now)
    with pytest.raises(Busy):
        user.queues.submit(user.put_request("jobs", b"3"), user.now)
    user.exchange()
    assert type(user.put("jobs", b"4").result) is tuple
    monkeypatch.setattr("coterie.clients.core.queues.puts.BYTES_MAX", 1_000)
    with pytest.raises(Busy):
        user.put("jobs", bytes(1_000))


def test_cancelling_a_rejected_request_changes_no_count(
    cluster: QueueCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    user = QueueClient(cluster)
    monkeypatch.setattr("coterie.clients.core.queues.puts.PUTS_MAX", 1)
    monkeypatch.setattr("coterie.clients.core.queues.receivers.RECEIVERS_MAX", 1)
    user.queues.submit(user.put_request("jobs", b"a"), user.now)
    user.queues.submit(user.receiver("other"), user.now)
    for _ in range(3):
        request: Any
        for request in (user.put_request("jobs", b"b"), user.receiver("other")):
            with pytest.raises(Busy):
                user.queues.submit(request, user.now)
            user.queues.cancel(request, user.now)  # as threads do


def test_deadlines_do_not_retain_completed_requests(cluster: QueueCluster) -> None:
    user = QueueClient(cluster)
    for number in range(100):
        user.put("jobs", b"%d" % number, deadline=user.now + 3600.0, waits=True)
    kept = user.queues._registry.deadlines
    assert len(kept) <= DEADLINES_MIN


# --- waiting for room -----------------------------------------------------------------------------


def test_blocked_puts_wait_in_order(cluster: QueueCluster) -> None:
    user = QueueClient(cluster)
    puts = [user.put_request("jobs", b"%d" % n, defaults=BLOCKING, waits=True) for n in range(6)]
    for put in puts:
        user.queues.submit(put, user.now)
    user.exchange()
    assert [put.completed for put in puts] == [True, True, False, False, False, False]
    late = user.put("jobs", b"6", waits=True)
    assert not late.completed
    for expected in range(7):
        (lease,) = user.get("jobs").result
        assert lease.delivery.body == b"%d" % expected
        user.settle(lease, ACK)
        user.pass_time(0.1)
    assert all(type(put.result) is tuple for put in (*puts, late))


def test_a_client_resends_only_what_fits(cluster: QueueCluster) -> None:
    user, other = QueueClient(cluster), QueueClient(cluster, seed=2)
    puts = [user.put("jobs", b"%d" % n, defaults=BLOCKING, waits=True) for n in range(12)]
    del cluster.requests[:]
    for _ in puts:
        other.settle(other.get("jobs").result[0], ACK)
        user.pass_time(0.1)
    assert all(type(put.result) is tuple for put in puts)
    assert sum(len(put.rows) for put in requests_of(cluster, Put)) == len(puts) - 2


def test_a_put_that_times_out_leaves_the_line_at_once(cluster: QueueCluster) -> None:
    user = QueueClient(cluster)
    user.put("jobs", b"a", b"b", defaults=BLOCKING)
    user.put("jobs", b"c", waits=True, deadline=user.now + 0.1)
    user.pass_time(0.15)
    assert [watch.size for watch in requests_of(cluster, WatchCondition)] == [1, 0]


def test_a_put_repeats_its_ticket_until_it_is_stored(cluster: QueueCluster) -> None:
    user, other, ticket = QueueClient(cluster), QueueClient(cluster, seed=2), 77
    user.put("jobs", b"a", b"b", defaults=BLOCKING)
    # The leader calls it in vain once.
    responses = [ConditionStatus(False, ticket), ConditionStatus(True, ticket)]
    cluster.refuse = lambda _, request: (
        responses.pop(0) if type(request) is WatchCondition and responses else None
    )
    user.put("jobs", b"c", waits=True)
    user.put("jobs", b"d", waits=True)
    user.pass_time(0.4)
    assert [one.ticket for one in requests_of(cluster, WatchCondition)] == [0, *[ticket] * 3]
    other.settle(other.get("jobs").result[0], ACK)
    user.pass_time(0.1)
    assert requests_of(cluster, WatchCondition)[-1].ticket == 0


def test_a_nonblocking_put_is_rejected(cluster: QueueCluster) -> None:
    user = QueueClient(cluster)
    user.put("jobs", b"a", defaults=BLOCKING)
    user.put("jobs", b"b")
    assert code(user.put("jobs", b"c")) is Code.FULL
    waiting = user.put("jobs", b"d", waits=True, deadline=user.now + 1.0)
    user.pass_time(0.9)
    assert not waiting.completed
    user.pass_time(0.2)
    assert code(waiting) is Code.FULL
    assert cluster.counts("jobs")[0] == 2


def test_puts_that_waited_in_vain_name_the_cause(cluster: QueueCluster) -> None:
    user = QueueClient(cluster)
    user.put("jobs", b"a", defaults=BLOCKING)
    user.put("jobs", b"b")
    no_memory = Failure(Code.FULL, "n1 is short of memory", (NOT_REMEMBERED,))
    cluster.refuse = lambda plugin, operation: no_memory if isinstance(operation, Put) else None
    puts = [user.put("jobs", body, waits=True, deadline=user.now + 1.0) for body in (b"c", b"d")]
    user.pass_time(1.1)
    assert [put.result for put in puts] == [no_memory] * 2


def test_a_lost_notification_of_space_costs_a_keepalive(cluster: QueueCluster) -> None:
    user, other = QueueClient(cluster), QueueClient(cluster, seed=2)
    user.put("jobs", b"a", defaults=BLOCKING)
    user.put("jobs", b"b")
    waiting = user.put("jobs", b"c", waits=True)
    cluster.lose_notification = lambda notification: type(notification) is ConditionMet
    (lease,) = other.get("jobs").result
    other.settle(lease, ACK)
    assert not waiting.completed
    user.pass_time(0.5)
    assert type(waiting.result) is tuple


def test_waiting_for_space_outlives_a_leader(cluster: QueueCluster) -> None:
    user, other = QueueClient(cluster), QueueClient(cluster, seed=2)
    user.put("jobs", b"a", defaults=BLOCKING)
    user.put("jobs", b"b")
    waiting = user.put("jobs", b"c", waits=True)
    group = partition_of("jobs", cluster.partitions)
    cluster.kill(leader_of(cluster, "jobs"))
    user.pass_time(10.0)
    cluster.lead(group, next(e for e in ENDPOINTS if e not in cluster.dead))
    user.pass_time(1.0)
    assert not waiting.completed
    other.pass_time(0.0)
    receiver = other.get("jobs")
    other.pass_time(1.0)
    other.settle(receiver.result[0], ACK)
    user.pass_time(1.0)
    assert type(waiting.result) is tuple


def test_a_blocked_put_can_be_cancelled(cluster: QueueCluster) -> None:
    user = QueueClient(cluster)
    user.put("jobs", b"a", defaults=BLOCKING)
    user.put("jobs", b"b")
    waiting = [user.put("jobs", b"%d" % number, waits=True) for number in range(3)]
    user.cancel(waiting[0])
    (lease,) = user.get("jobs").result
    user.settle(lease, ACK)
    user.pass_time(0.5)
    assert [type(put.result) is tuple for put in waiting] == [False, True, False]
    assert [message.body for message in cluster.peek("jobs")] == [b"b", b"1"]


def test_a_put_cancelled_in_flight_does_not_block(
    cluster: QueueCluster,
) -> None:
    user = QueueClient(cluster)
    user.put("jobs", b"a", defaults=BLOCKING)
    user.put("jobs", b"b")
    late: list[tuple[str, bytes]] = []
    user.lose_response = lambda endpoint, frame: late.append((endpoint, frame)) is None
    put = user.put("jobs", b"c", waits=True)
    user.cancel(put)
    user.lose_response = lambda endpoint, frame: False
    for endpoint, frame in late:
        user.core.receive(endpoint, frame, user.now)
    user.exchange()
    assert put.completed
    user.settle(user.get("jobs").result[0], ACK)
    user.pass_time(0.5)
    assert [message.body for message in cluster.peek("jobs")] == [b"b"]


def test_a_put_that_stops_waiting_is_not_retained(cluster: QueueCluster) -> None:
    user = QueueClient(cluster)
    user.put("jobs", b"a", defaults=BLOCKING)
    user.put("jobs", b"b")
    first = user.put("jobs", b"c", waits=True)
    user.put("jobs", b"d", waits=True, deadline=user.now + 1.0)
    user.cancel(user.put("jobs", b"e", waits=True))
    user.pass_time(1.1)
    assert list(user.queues._registry.queues["jobs"].blocked) == [first]
    user.cancel(first)
    user.pass_time(1.5)
    del cluster.requests[:]
    user.pass_time(2.0)
    assert requests_of(cluster, WatchCondition) == []


def test_a_put_that_can_never_fit_fails_at_once(cluster: QueueCluster) -> None:
    user = QueueClient(cluster)
    put = user.put("jobs", b"a", b"b", b"c", defaults=BLOCKING, waits=True)
    assert code(put) is Code.TOO_LARGE


@pytest.mark.parametrize("limit", ["max_length", "max_bytes"])
def test_a_blocked_put_above_a_lowered_limit_fails(cluster: QueueCluster, limit: str) -> None:
    user = QueueClient(cluster)
    user.put("jobs", b"a", defaults=QueueSettings(on_full=BLOCK, **{limit: 3}))
    large = user.put("jobs", b"b", b"c", b"d", waits=True)
    small = user.put("jobs", b"e", waits=True)
    assert not large.completed and not small.completed
    lowered = Configure("jobs", QueueSettings(on_full=BLOCK, **{limit: 2}))
    cluster.table("jobs").apply(cluster.replicas[1].moment, lowered)
    user.pass_time(2.0)
    assert large.completed and code(large) is Code.TOO_LARGE
    assert [message.body for message in cluster.peek("jobs")] == [b"a", b"e"]


def test_a_put_that_can_never_fit_does_not_fail_its_batch(cluster: QueueCluster) -> None:
    user = QueueClient(cluster)
    defaults = QueueSettings(max_bytes=10)
    sent = (b"a", bytes(11), b"b", bytes(12), b"c")
    puts = [user.put_request("jobs", body, defaults=defaults) for body in sent]
    for put in puts:
        user.queues.submit(put, user.now)
    user.exchange()
    assert [code(put) for put in puts] == [None, Code.TOO_LARGE, None, Code.TOO_LARGE, None]
    assert [message.body for message in cluster.peek("jobs")] == [b"a", b"b", b"c"]


def test_the_reject_policy_fails_blocking_puts(cluster: QueueCluster) -> None:
    user = QueueClient(cluster)
    for body in (b"a", b"b"):
        user.put("jobs", body, defaults=SMALL, waits=True)
    assert code(user.put("jobs", b"c", waits=True)) is Code.FULL


def test_settings_changed_elsewhere_are_noticed(cluster: QueueCluster) -> None:
    user = QueueClient(cluster)
    for body in (b"a", b"b"):
        user.put("jobs", body, defaults=BLOCKING)
    waiting = user.put("jobs", b"c", waits=True)
    assert not waiting.completed
    moment = cluster.replicas[1].moment
    cluster.table("jobs").apply(moment, Configure("jobs", SMALL))
    user.pass_time(1.5)
    assert code(waiting) is Code.FULL
    assert code(user.put("jobs", b"d", waits=True)) is Code.FULL
    cluster.table("jobs").apply(moment, Configure("jobs", BLOCKING))
    user.pass_time(2.0)
    user.put("jobs", b"e", waits=True)
    user.pass_time(0.1)
    assert not user.put("jobs", b"f", waits=True).completed
    assert len(requests_of(cluster, GetStats)) <= 6


def test_drop_oldest_retries_until_the_put_fits(cluster: QueueCluster) -> None:
    """One operation drops 1,000; the put is tried anew until there is room."""
    user = QueueClient(cluster)
    user.put("jobs", *[b"x"] * 5_000, defaults=QueueSettings(max_bytes=5_000, on_full=DROP_OLDEST))
    put = user.put("jobs", b"y" * 4_900)
    assert isinstance(put.result, tuple)
    assert cluster.counts("jobs") == (101, 0, 0, 0)


def test_switching_to_drop_oldest_admits_blocked_puts(cluster: QueueCluster) -> None:
    user = QueueClient(cluster)
    for body in (b"a", b"b"):
        user.put("jobs", body, defaults=BLOCKING)
    waiting = user.put("jobs", b"c", waits=True)
    assert not waiting.completed
    settings = QueueSettings(max_length=2, on_full=DROP_OLDEST)
    cluster.table("jobs").apply(cluster.replicas[1].moment, Configure("jobs", settings))
    user.pass_time(1.5)
    assert isinstance(waiting.result, tuple)
    assert [message.body for message in cluster.peek("jobs")] == [b"b", b"c"]


# --- settlements ----------------------------------------------------------------------------------


def got(user: QueueClient, name: str, count: int) -> list[Lease]:
    found: list[Lease] = user.get(name, max_messages=count).result
    assert len(found) == count
    return found


def test_the_settlements_of_a_turn_leave_as_one_operation(cluster: QueueCluster) -> None:
    user = QueueClient(cluster)
    user.put("jobs", *[b"%d" % number for number in range(1_500)])
    lease = [*got(user, "jobs", 1_000), *got(user, "jobs", 500)]
    del cluster.requests[:]
    settlings = []
    for each in lease:
        settle_request = user.settle_request(each, ACK)
        user.queues.submit(settle_request, user.now)
        settlings.append(settle_request)
    user.exchange()
    assert [len(settle.rows) for settle in requests_of(cluster, Settle)] == [1_000, 500]
    assert all(s.completed and s.result is None for s in settlings)
    assert cluster.counts("jobs") == (0, 0, 0, 0)


@pytest.mark.parametrize(
    ("verb", "after"),
    [
        (ACK, (0, 0, 0, 0)),
        (NACK, (1, 0, 0, 0)),
        (RELEASE, (1, 0, 0, 0)),
        (REJECTED, (0, 0, 0, 1)),
        (EXTEND, (0, 0, 1, 0)),
    ],
)
def test_settlements_take_effect(cluster: QueueCluster, verb: int, after: tuple[int, ...]) -> None:
    user = QueueClient(cluster)
    user.put("jobs", b"a")
    (lease,) = got(user, "jobs", 1)
    settle_request = user.settle(lease, verb, argument_us=5_000_000 if verb == EXTEND else 0)
    assert settle_request.completed and settle_request.result is None
    assert cluster.counts("jobs") == after


def test_redelivery_makes_the_old_lease_stale(cluster: QueueCluster) -> None:
    user, other = QueueClient(cluster), QueueClient(cluster, seed=2)
    user.put("jobs", b"a", defaults=QueueSettings(visibility_us=1_000_000))
    (lease,) = got(user, "jobs", 1)
    user.pass_time(1.2)
    other.pass_time(0.0)
    (again,) = got(other, "jobs", 1)
    assert again.delivery.deliveries == 2
    assert code(user.settle(lease, ACK)) is Code.STALE_LEASE
    assert other.settle(again, ACK).result is None
    assert code(other.settle(again, ACK)) is Code.STALE_LEASE


def test_task_done_skips_a_message_whose_lease_is_stale(cluster: QueueCluster) -> None:
    user = QueueClient(cluster)
    user.put("jobs", b"a", b"b")
    nowhere: Any = None
    jobs = Inbox(nowhere, Message)
    first, second = jobs.add(got(user, "jobs", 2))
    with pytest.raises(StaleLease):
        first._on_result(EXTEND, STALE)
    assert jobs.oldest().id == first.id, "its ack may still count"
    with pytest.raises(StaleLease):
        first._on_result(ACK, STALE)
    assert jobs.oldest().id == second.id


def test_task_done_names_no_message_of_a_thread_that_has_ended(cluster: QueueCluster) -> None:
    """The next thread may have its ident, and would ack what nobody worked at."""
    user = QueueClient(cluster)
    user.put("jobs", b"a", b"b")
    nowhere: Any = None
    jobs = Inbox(nowhere, Message)
    buffer = got(user, "jobs", 2)
    oldest: list[Any] = []

    def work(lease: Lease) -> None:
        jobs.add([lease])
        oldest.append(jobs.oldest())

    for lease in buffer:
        thread = threading.Thread(target=work, args=(lease,))
        thread.start()
        thread.join()
    assert [message.token for message in oldest] == [lease.delivery.token for lease in buffer]


def test_deleting_a_queue_makes_its_leases_stale(cluster: QueueCluster) -> None:
    user = QueueClient(cluster)
    user.put("jobs", b"a")
    (lease,) = got(user, "jobs", 1)
    cluster.table("jobs").apply(cluster.replicas[1].moment, DeleteQueue("jobs"))
    assert code(user.settle(lease, ACK)) is Code.STALE_LEASE


def test_settlements_in_flight_are_bounded(
    cluster: QueueCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    user = QueueClient(cluster)
    user.put("jobs", b"a", b"b")
    first, second = got(user, "jobs", 2)
    monkeypatch.setattr("coterie.clients.core.queues.settlements.SETTLING_MAX", 1)
    user.queues.submit(user.settle_request(first, ACK), user.now)
    assert isinstance(user.settle(second, ACK).result, Busy)
    assert cluster.stats("jobs").acked == 2  # It went on in the background.


# --- joining --------------------------------------------------------------------------------------


def test_join_waits_until_nothing_is_left(cluster: QueueCluster) -> None:
    user, other = QueueClient(cluster), QueueClient(cluster, seed=2)
    user.put("jobs", b"a", b"b")
    joined = [user.join("jobs"), user.join("jobs")]
    lease = got(other, "jobs", 2)
    other.settle(lease[0], ACK)
    user.pass_time(1.0)
    assert not joined[0].completed
    other.settle(lease[1], ACK)
    user.pass_time(0.0)
    user.exchange()
    user.pass_time(0.4)
    assert [j.completed and j.result is None for j in joined] == [True, True]
    assert user.join("jobs").completed
    assert user.join("never").completed, "a queue that does not exist is drained"


def test_a_join_can_be_cancelled(cluster: QueueCluster) -> None:
    user = QueueClient(cluster)
    user.put("jobs", b"a")
    joined, other = user.join("jobs"), user.join("jobs")
    user.cancel(joined)
    assert joined.completed and not other.completed
    user.cancel(other)
    user.pass_time(1.0)
    del cluster.requests[:]
    user.pass_time(2.0)
    assert requests_of(cluster, WatchCondition) == []


# --- the client closes ----------------------------------------------------------------------------


def test_closing_ends_every_request(cluster: QueueCluster) -> None:
    user = QueueClient(cluster)
    for body in (b"a", b"b"):
        user.put("jobs", body, defaults=BLOCKING)
    requests: list[Any] = [
        user.put("jobs", b"c", waits=True),
        user.join("jobs"),
        user.get("other"),
        user.get("other", timeout=5.0),
    ]
    user.close()
    assert all(type(request.result) is CoterieError for request in requests)
    assert user.core.closed
    with pytest.raises(CoterieError, match="closed"):
        user.queues.submit(user.put_request("jobs", b"d"), user.now)
    cluster.check()


def test_closing_ends_requests_in_flight(cluster: QueueCluster) -> None:
    """The response calls for a retry or a wait, which a closed client cannot do."""
    full, gone, seen = "full", "gone", "seen"
    user, other = QueueClient(cluster), QueueClient(cluster, seed=2)
    for body in (b"a", b"b"):
        user.put(full, body, defaults=BLOCKING)
    user.put(gone, b"a")
    user.put(seen, b"a")
    other.core.submit(Call("queue", DeleteQueue(gone), key=gone), other.now)
    other.exchange()
    requests: list[Any] = [
        user.put_request(full, b"c", waits=True),
        user.put_request(gone, b"b"),
        user.receiver(seen, timeout=0),
    ]
    for request in requests:
        user.queues.submit(request, user.now)
    frames = user.core.flush(user.now)
    user.core.close(user.now, 2.0)
    for endpoint, frame in frames:
        user.arrive(endpoint, frame)
    user.exchange()
    assert user.core.closed
    assert [type(request.result) for request in requests] == [CoterieError] * 3
    cluster.check()


def test_queues_without_requests_are_forgotten(
    cluster: QueueCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    user = QueueClient(cluster)
    monkeypatch.setattr("coterie.clients.core.queues.registry.QUEUES_MAX", 20)
    waiting = user.get("waits")
    for number in range(50):
        user.put(f"jobs/{number}", b"a")
        user.get(f"jobs/{number}")
    assert len(user.queues._registry.queues) <= 20
    user.put("waits", b"b")
    assert bodies(waiting) == [b"b"]


def test_a_put_reports_why_its_queue_could_not_be_created(
    cluster: QueueCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("coterie.protocols.queue.state.table.QUEUES_MAX", 0)
    put = QueueClient(cluster).put("jobs", b"a")
    assert code(put) is Code.NO_ROOM
