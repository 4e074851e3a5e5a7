"""How a leader serves a queue that has a `max_rate`."""

import pytest

from coterie.protocols.queue.messages import (
    ConfigureSettings,
    Declare,
    Offered,
    QueueSettings,
    SomeSettings,
    WatchQueues,
)

from support.queue_leader import Harness, come, put

INTERVAL_S = 0.205
"""Of five messages a second, with `pace.SLACK_US`."""


@pytest.fixture
def env():
    env = Harness()
    env.request(Declare("q", QueueSettings()))
    env.request(ConfigureSettings("q", SomeSettings(max_rate="5/s")))
    env.request(put(b"1", b"2", b"3", b"4"))
    return env


def received_after(env, seconds):
    env.turn()
    env.pass_time(seconds)
    env.rest()
    return [body for _, _, bodies in env.notified() for body in bodies]


def test_a_timer_serves_a_waiting_consumer_when_the_rate_allows(env):
    come(env, credit=4, waiting=4)
    assert received_after(env, 0) == [b"1"]
    entries = len(env.group.log)
    assert received_after(env, 0.15) == [] and len(env.group.log) == entries
    assert received_after(env, INTERVAL_S - 0.15) == [b"2"]
    assert received_after(env, INTERVAL_S) == [b"3"]


def test_a_rate_allows_no_prefetch(env):
    come(env, credit=4, waiting=1, begun=False)
    assert received_after(env, 0) == [b"1"]
    assert received_after(env, INTERVAL_S) == []


def test_a_delivery_says_that_there_is_no_prefetch(env):
    come(env)
    env.rest()
    assert [one.no_prefetch for _, one in env.notifications()] == [True]


def test_a_new_leader_keeps_the_pace(env):
    come(env, client=8)
    env.notified()
    env.elect()
    come(env)
    assert received_after(env, 0.15) == []
    assert received_after(env, INTERVAL_S - 0.15) == [b"2"]


def test_a_watcher_gets_an_offer_when_the_rate_allows(env):
    come(env)
    (offers,) = env.request(WatchQueues(1, (("q", 0),)), client=8)
    env.rest()
    assert not offers.rows and Offered not in [type(one) for _, one in env.notifications()]
    env.pass_time(INTERVAL_S)
    env.rest()
    assert [(client, type(one)) for client, one in env.notifications()] == [(8, Offered)]


def test_removing_the_rate_serves_the_waiting_consumer_at_once(env):
    come(env, credit=4, waiting=4)
    env.request(ConfigureSettings("q", SomeSettings(max_rate="")))
    assert received_after(env, 0) == [b"1", b"2", b"3", b"4"]
