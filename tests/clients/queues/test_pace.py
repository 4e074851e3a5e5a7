"""Messages that have gathered in a client do not start faster than their queue's `max_rate`."""

from types import SimpleNamespace

import pytest

from coterie.clients.core.queues.pace import StartPace
from coterie.clients.core.queues.records import Lease, QueueState, Subscription
from coterie.clients.queues.start_check import StartCheck
from coterie.protocols.queue.messages import Delivered, Delivery

from support.queue_harness import PLAIN, QueueClient, QueueCluster


def test_messages_that_arrive_together_go_back_but_for_one():
    cluster, held = QueueCluster(), []
    user, subscription = QueueClient(cluster), Subscription("jobs", PLAIN)
    user.put("jobs", b"a", b"b", b"c")
    cluster.lose_notification = lambda one: type(one) is Delivered and not held.append(one)
    receivers = [user.receiver("jobs", subscription=subscription) for _ in range(3)]
    for receiver in receivers:
        user.queues.submit(receiver, user.now)
    user.exchange()
    [first] = held
    cluster.holds_back = True
    paced = Delivered("jobs", first.consumer, first.after, first.deliveries, interval_ns=10**9)
    user.queues.on_notification(paced, user.now)
    user.exchange()
    assert [receiver.completed for receiver in receivers] == [True, False, False]
    assert cluster.counts("jobs") == (2, 0, 1, 0)
    assert cluster.deliveries("jobs") == [0, 0]


@pytest.mark.parametrize(("interval_s", "at_once"), [(0.5, 1), (1 / 64, 7)])
def test_a_frameworks_buffer_keeps_the_pace(interval_s, at_once):
    now, queue = 0.0, QueueState("jobs", pace=StartPace(interval_s, 0))
    check = StartCheck(SimpleNamespace(now=lambda: now))
    leases = [Lease(queue, Delivery(n, n, 1, b"", (), 0, 0), 30.0) for n in range(20)]
    assert sum(map(check.keeps_pace, leases)) == at_once
    assert check.keeps_pace(leases[0])  # It has been counted.
    for lease in leases[at_once:]:
        now += interval_s
        assert check.keeps_pace(lease)
