"""How a leader serves a queue that has a `group_rate`, and what it says of its groups."""

import pytest

from coterie.protocols.queue.messages import (
    ConfigureSettings,
    Declare,
    GetStats,
    ListGroups,
    QueueSettings,
    SomeSettings,
)

from support.queue_leader import Harness, come, put

INTERVAL_S = 0.25
"""Somewhat more than that of five messages a second."""


@pytest.fixture
def env():
    env = Harness()
    env.request(Declare("q", QueueSettings()))
    env.request(ConfigureSettings("q", SomeSettings(group_rate="5/s", group_concurrency=9)))
    env.request(put(b"a1", b"a2", b"a3", group="a"))
    return env


def received_after(env, seconds):
    env.turn()
    env.pass_time(seconds)
    env.rest()
    return [body for _, _, bodies in env.notified() for body in bodies]


def groups(env, count=9, group=""):
    [listed] = env.request(ListGroups("q", count, group))
    return [(one.name, one.waiting, one.running, one.limit) for one in listed.groups]


def test_a_throttled_group_holds_up_nobody_and_adds_no_entries(env):
    come(env, credit=9, waiting=9)
    assert received_after(env, 0) == [b"a1"]
    env.request(put(b"b1", group="b"), put(b"1", b"2"))
    assert sorted(received_after(env, 0)) == [b"1", b"2", b"b1"]
    entries = len(env.group.log)
    assert received_after(env, 0.1) == [] and len(env.group.log) == entries
    assert received_after(env, INTERVAL_S - 0.1) == [b"a2"]


def test_a_group_that_was_empty_in_between_keeps_its_pace(env):
    env.request(put(b"b1", group="b"))
    come(env, credit=9, waiting=9)
    assert received_after(env, 0) == [b"a1", b"b1"]
    env.request(put(b"b2", group="b"))
    assert received_after(env, 0.1) == []


def test_a_new_leader_keeps_the_pace(env):
    come(env, client=8)
    env.notified()
    env.elect()
    come(env)
    assert received_after(env, 0.1) == []
    assert received_after(env, INTERVAL_S - 0.1) == [b"a2"]


def test_removing_the_rate_serves_the_waiting_consumer(env):
    come(env, credit=9, waiting=9)
    env.request(ConfigureSettings("q", SomeSettings(group_rate="")))
    assert received_after(env, 0.05) == [b"a1", b"a2", b"a3"]


def test_the_largest_groups_come_first(env):
    env.request(put(b"b1", group="b"), put(*[b"c"] * 5, group="c"))
    assert groups(env, 2) == [("c", 5, 0, ""), ("a", 3, 0, "")]
    come(env, credit=9, waiting=9)
    received_after(env, 0)
    assert groups(env) == [("c", 4, 1, "group_rate"), ("a", 2, 1, "group_rate"), ("b", 0, 1, "")]
    assert groups(env, group="a") == [("a", 2, 1, "group_rate")]
    assert groups(env, group="nobody") == []


def test_a_rate_that_is_not_reached_is_not_blamed(env):
    env.request(ConfigureSettings("q", SomeSettings(group_concurrency=1, max_rate="20/s")))
    come(env, credit=9, waiting=9)
    assert received_after(env, 0) == [b"a1"]
    received_after(env, 1)
    [stats] = env.request(GetStats("q", exact=True))[0].queues
    assert (stats.group_limit, stats.max_rate_binds) == ("group_concurrency", False)
