"""A `Take` at the leader."""

import pytest

from coterie.protocols.errors import Code
from coterie.protocols.plugin import Failure, leader_command
from coterie.protocols.queue.delivery.dispatcher import DISPATCH_MAX
from coterie.protocols.queue.messages import (
    BEGIN,
    NACK,
    Configure,
    Declare,
    ParkConsumers,
    QueueSettings,
    Seal,
    SealPart,
    Settle,
    Settlement,
    Take,
    Taken,
)

from support.queue_leader import Harness, come, put, update_credit

TAKE = Take("q", 9, 1)


@pytest.fixture
def env():
    env = Harness()
    env.group.replica.moment.cluster_version = 6
    env.request(Declare("q", QueueSettings()))
    come(env, credit=0)
    return env


def repeat_last(env):
    env.sequence -= 1
    return env.request(TAKE)


def seal(env, *ids):
    env.port.propose(1, leader_command("queue", [Seal((SealPart("q", ids),), 999, 9999)]), None)
    env.port.commit()


def test_the_response_follows_the_commit_and_has_the_message(env):
    env.request(put(b"a", b"b"))
    env.send(TAKE)
    env.turn(commit=False)
    assert not env.port.responses
    env.port.commit()
    (taken,) = env.port.responded()
    assert [(one.body, one.deliveries, one.begun) for one in taken.deliveries] == [(b"a", 1, True)]
    assert taken.takeable == 1 and not env.notified()
    assert env.group.replica.windows[7].responses[env.sequence] == Taken(1)


def test_a_copy_gets_the_same_message_even_if_it_would_be_declined(env):
    env.request(put(b"a"))
    (first,) = env.request(TAKE)
    come(env, client=8)
    env.sequence -= 1
    assert repeat_last(env)[0].deliveries[0].token == first.deliveries[0].token


def test_a_copy_gets_no_message_whose_lease_has_ended(env):
    env.request(put(b"a"))
    env.request(TAKE)
    env.pass_time(31)
    env.rest()
    assert repeat_last(env) == [Taken(1)]


def test_bodies_on_disk_are_left_to_the_stream(env):
    env.request(put(b"a", b"b"))
    seal(env, env.request(TAKE)[0].deliveries[0].id)
    assert repeat_last(env) == [Taken(1)]
    assert env.request(Take("q", 10, 1)) == [Taken(0)]


@pytest.mark.parametrize("parked", [False, True])
def test_a_waiting_consumer_comes_first(env, parked):
    env.request(ParkConsumers(update_credit().rows) if parked else update_credit(), client=8)
    assert env.request(put(b"a"), TAKE)[1] == Taken(0)


@pytest.mark.parametrize("settings", [{"max_deliveries": 1}, {"visibility_us": 999_999}])
def test_settings_that_make_a_lost_response_costly(env, settings):
    env.request(Configure("q", QueueSettings(**settings)), put(b"a"))
    assert env.request(TAKE) == [Taken(0)]


def test_a_redelivery_is_not_taken(env):
    env.request(put(b"a"))
    (one,) = env.request(TAKE)[0].deliveries
    nack = Settle("q", (Settlement(one.id, one.token, NACK),))
    assert env.request(nack, Take("q", 10, 1))[1] == Taken(0)


def test_a_delivery_says_what_is_left(env):
    env.request(put(b"a", b"b", b"c"))
    come(env)
    assert env.notifications()[0][1].takeable == 2


@pytest.mark.parametrize("take", [Take("q", -1, 1), Take("q", 1, 0), Take("q", 1, 1001)])
def test_a_malformed_take_fails_alone(env, take):
    _, refused, taken = env.request(put(b"a"), take, TAKE)
    assert refused.code is Code.MALFORMED and taken.deliveries[0].body == b"a"


def test_many_starts_still_wait_for_the_next_request(env):
    env.request(put(*[b"a"] * 100))
    come(env, credit=100, begun=False)
    leased = env.table.queues["q"].store.leased.values()
    env.send(Settle("q", tuple(Settlement(one.id, one.token, BEGIN) for one in leased)))
    env.turn()
    env.send(TAKE)
    env.turn()
    assert env.kinds() == ["Settle", "Take"]


def test_one_entry_leases_no_more_to_takes_than_to_streams(env):
    env.request(put(*[b"a"] * 8000))
    for client in range(10, 18):
        env.send(Take("q", 1, 1000), client=client)
    env.turn()
    assert DISPATCH_MAX <= len(env.table.queues["q"].store.leased) < DISPATCH_MAX + 1000
    env.port.responses.clear()
    assert env.request(TAKE)[0].deliveries


def test_takes_that_fail_leave_room_for_others(env, monkeypatch):
    def refuse(group, command, token):
        env.plugin.on_failed(group, token, Failure(Code.BUSY))

    env.request(put(*[b"a"] * 1000))
    with monkeypatch.context() as patch:
        patch.setattr(env.port, "propose", refuse)
        env.request(*[Take("q", number, 1000) for number in range(5)])
    assert env.request(TAKE)[0].deliveries


def test_the_bodies_in_one_response_are_bounded(env):
    for _ in range(6):
        env.request(put(bytes(1 << 20)))
    results = env.request(*[Take("q", number, 1) for number in range(6)])
    assert [(one.count, len(one.deliveries)) for one in results] == [(1, 1)] * 4 + [(1, 0)] * 2
