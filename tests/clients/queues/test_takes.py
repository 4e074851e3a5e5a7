"""A lone `get` as one request, in the client's core."""

import pytest
from msgspec.structs import replace

from coterie.clients.core.queues.receivers import EMPTY
from coterie.protocols.errors import Code
from coterie.protocols.plugin import Failure
from coterie.protocols.queue.messages import ACK, Delivery, Take, Taken

from support.queue_harness import QueueClient, QueueCluster, Upgraded, bodies


class TakingCluster(QueueCluster):
    def __init__(self):
        super().__init__()
        self.seen = []
        self.response = None

    def _delivered(self, group, row, after, lease):
        ready = self.counts(row.queue)[0]
        return replace(super()._delivered(group, row, after, lease), takeable=ready)

    def _at_partition(self, endpoint, plugin, request):
        self.seen += map(type, request.operations)
        results = super()._at_partition(endpoint, plugin, request)
        for position, take in enumerate(request.operations):
            if type(result := results[position]) is Taken:
                queue = self.table(take.queue).queues[take.queue]
                held = self._leased_beyond(queue, request.client, take.consumer, 0)
                sent = self._delivered(request.group, take, 0, held)
                taken = Taken(result.count, sent.deliveries, sent.takeable)
                results[position] = self.response or taken
        return results


@pytest.fixture
def user():
    """It has had a delivery, and knows of one more message."""
    user = QueueClient(TakingCluster())
    user.put("jobs", b"first")
    user.settle(user.get("jobs").result[0], ACK)
    user.put("jobs", b"a")
    user.core.nodes.supported = Upgraded()
    user.cluster.seen.clear()
    return user


def unanswered(user, **more):
    user.lose_response = lambda *_: True
    receiver = user.get("jobs", **more)
    user.lose_response = lambda *_: False
    assert user.cluster.counts("jobs") == (0, 0, 1, 0) and not receiver.completed
    return receiver


@pytest.mark.parametrize("timeout", [None, 0, 1])
def test_a_get_is_one_request_and_an_empty_queue_gets_none(user, timeout):
    assert bodies(user.get("jobs", timeout=timeout)) == [b"a"]
    assert user.cluster.seen == [Take]
    assert user.get("jobs", timeout=0).result is EMPTY
    assert user.cluster.seen.count(Take) == 1


@pytest.mark.parametrize("timeout", [0, 0.2])
def test_a_miss_ends_as_any_other_wait(user, timeout):
    user.cluster.lease_to_another("jobs")
    for _ in range(2):
        receiver = user.get("jobs", timeout=timeout)
        user.pass_time(timeout + 0.1)
        assert receiver.result is EMPTY
    assert user.cluster.seen.count(Take) == 1


def test_a_cancelled_get_returns_its_message_before_the_queue_counts_as_empty(user):
    user.cancel(unanswered(user))
    receiver = user.get("jobs", timeout=0)
    user.pass_time(3)
    assert bodies(receiver) == [b"a"] and receiver.result[0].delivery.deliveries == 1


def test_closing_returns_the_message(user):
    unanswered(user)
    user.close()
    user.pass_time(1.9)
    assert user.core.closed and user.cluster.deliveries("jobs") == [0]


@pytest.mark.parametrize("response", [Taken(1), Failure(Code.STALE_REQUEST)])
def test_leases_that_the_response_does_not_name_are_released(user, response):
    user.cancel(unanswered(user))
    user.cluster.response = response
    user.pass_time(3)
    assert user.cluster.deliveries("jobs") == [0]
    assert len(list(user.queues._streams)) == 1


def test_a_response_that_may_be_older_than_its_lease_is_not_used(user):
    receiver = unanswered(user)
    (taken,) = user.cluster.table("jobs").queues["jobs"].store.leased.values()
    user.now += 31
    user.pass_time(3)
    assert receiver.result[0].delivery.token > taken.token


def test_a_message_that_is_passed_on_late_has_a_new_lease(user):
    receiver = unanswered(user, confirms=True)
    (taken,) = user.cluster.table("jobs").queues["jobs"].store.leased.values()
    user.now += 4
    user.pass_time(3)
    delivery = receiver.result[0].delivery
    assert delivery.token > taken.token and delivery.deliveries == 1


def test_a_lease_that_is_passed_on_is_not_extended(user):
    """That could cut short the extension that its worker requests."""
    receiver = unanswered(user, confirms=True)
    (one,) = user.cluster.table("jobs").queues["jobs"].store.leased.values()
    delivery = Delivery(one.id, one.token, 1, b"a", (), 0, 26_000_000, True)
    user.cluster.response = Taken(1, (delivery,))
    user.pass_time(2)
    assert bodies(receiver) == [b"a"] and set(user.cluster.seen) == {Take}


@pytest.mark.parametrize("timeout", [None, 0])
def test_a_message_whose_body_went_to_disk_meanwhile_keeps_its_place(user, timeout):
    user.put("jobs", b"b")
    user.cluster.response = Taken(1)
    receiver = user.get("jobs", timeout=timeout)
    user.pass_time(0.5)
    assert bodies(receiver) == [b"a"] and receiver.result[0].delivery.deliveries == 1
