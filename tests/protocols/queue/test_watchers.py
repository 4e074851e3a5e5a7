"""Watches and reserved credit at the leader."""

import pytest

from coterie.protocols.errors import Code
from coterie.protocols.plugin import Shortage
from coterie.protocols.queue.delivery import watchers
from coterie.protocols.queue.messages import (
    NACK,
    Configure,
    ConsumerCredit,
    Declare,
    DeleteQueue,
    GetActivity,
    GetStats,
    Offer,
    Offered,
    Purge,
    QueueSettings,
    Settle,
    Settlement,
    UpdateCredit,
    WatchQueues,
)

from support.queue_leader import Harness, come, put

QUEUES = (("q", 2), ("r", 1))


@pytest.fixture
def env():
    env = Harness()
    env.group.replica.moment.cluster_version = 7
    env.request(Declare("q", QueueSettings()), Declare("r", QueueSettings()))
    come(env, credit=0)
    return env


def poll(env, queues=None, client=7, **more):
    return env.request(WatchQueues(1, queues, **more), client=client)[0].rows


def after(env, *operations):
    env.request(*operations)
    env.turn()
    return [notification for _, notification in env.notifications()]


def test_a_watcher_hears_only_of_better_offers(env):
    assert poll(env, QUEUES) == ()
    assert after(env, put(b"")) == [Offered(1, Offer("q", 0, 1))]
    assert after(env, put(b"")) == []
    assert after(env, put(b"", name="r")) == [Offered(1, Offer("r", 0, 1))]
    assert after(env, put(b"", priority=1)) == [Offered(1, Offer("q", 1, 1, more=True))]
    assert poll(env) == (Offer("q", 1, 1, more=True), Offer("r", 0, 1))


@pytest.mark.parametrize("change", [Purge("q"), DeleteQueue("q"), Configure("q", paused=True)])
def test_what_cannot_be_leased_is_not_offered(env, change):
    after(env, put(b""))
    assert poll(env, QUEUES) == (Offer("q", 0, 1),)
    after(env, change)
    assert poll(env) == ()
    assert after(env, Declare("q", QueueSettings()), Configure("q", paused=False), put(b""))


def test_watchers_get_different_queues_and_a_stalled_one_hides_no_other(env):
    for client in (7, 8):
        poll(env, (("q", 0), ("r", 0)), client=client)
    after(env, put(b""), put(b"", name="r"))
    (first,), (second,) = poll(env), poll(env, client=8)
    assert {first.queue, second.queue} == {"q", "r"} and first.more and poll(env) == (first,)
    (dispatcher,) = env.plugin._dispatchers.values()
    dispatcher.sender.stalled[first.queue] = 1
    assert len(poll(env)) == 2


def test_an_overtaken_list_of_queues_is_ignored(env):
    env.sequence += 1
    poll(env, QUEUES)
    env.sequence -= 2
    assert poll(env, ()) == ()


def test_a_watch_ends_with_its_rule(env):
    poll(env, QUEUES)
    env.plugin.access_policy.on_revoked(lambda client, mode, name: name != "r")
    assert after(env, put(b"", name="r")) == [] and poll(env) is None


def test_watches_are_bounded_and_checked(env, monkeypatch):
    monkeypatch.setattr(watchers, "WATCHED_MAX", 3)
    assert poll(env, QUEUES) == poll(env, QUEUES) == ()
    assert env.request(WatchQueues(2, QUEUES))[0].code is Code.FULL
    assert "name" in env.request(WatchQueues(2, (("", 0),)))[0].text


def test_watches_stop_growing_on_a_node_without_memory(env, monkeypatch):
    monkeypatch.setattr(watchers, "WATCHED_MAX", watchers.EXHAUSTED_DIVISOR)
    assert poll(env, QUEUES) == ()
    exhausted = Shortage("node1", "memory", reserve=0, allowance=0, is_exhausted=True)
    env.port.memory_shortage = lambda group: exhausted
    assert poll(env, QUEUES) == ()
    assert env.request(WatchQueues(2, QUEUES))[0].code is Code.FULL


def test_watchers_count_as_workers(env):
    poll(env, QUEUES), poll(env, QUEUES, client=8, busy=True)
    for _ in range(2):
        (activity,) = env.request(GetActivity("q"))
        assert (activity.stats.consumers, activity.stats.idle, len(activity.workers)) == (2, 1, 2)
        come(env)


@pytest.mark.parametrize("max_deliveries", [1, 2])
def test_reserved_credit_counts_only_a_delivery_that_can_be_spared(env, max_deliveries):
    env.request(Configure("q", QueueSettings(max_deliveries=max_deliveries)))
    env.request(UpdateCredit((ConsumerCredit("q", 1, 0, 2, 2, begun=False, reserved=True),)))
    (first,) = after(env, put(b""))[0].deliveries
    assert env.kinds() == ["Put", "Lease"] and first.begun == (max_deliveries == 2)
    assert not env.request(GetStats("q"))[0].queues[0].outcomes_unknown
    (second,) = after(env, Settle("q", (Settlement(first.id, first.token, NACK),)))[0].deliveries
    assert not second.begun
