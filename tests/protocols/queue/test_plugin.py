"""What the queue plugin refuses, hands out and proposes, with the real table behind it."""

from __future__ import annotations

import pytest

from coterie.protocols.errors import NOT_REMEMBERED, Code
from coterie.protocols.plugin import CONTROL, Failure, Message
from coterie.protocols.queue import lingering, plugin
from coterie.protocols.queue.delivery import consumers, dispatcher, starts
from coterie.protocols.queue.messages import (
    ACK,
    ATTENDED,
    BEGIN,
    DONE,
    DRAINED,
    EXTEND,
    NACK,
    ROOM,
    UNATTENDED,
    ConditionMet,
    ConditionStatus,
    Configure,
    ConsumerCredit,
    CreditUpdated,
    Declare,
    Declared,
    DeleteQueue,
    Delivery,
    Expire,
    GetStats,
    Lease,
    MessagesReady,
    ParkConsumers,
    Peek,
    Peeked,
    Purge,
    Put,
    QueueSettings,
    Recall,
    Redrive,
    Row,
    Settle,
    Settled,
    Settlement,
    Started,
    UpdateCredit,
    WatchCondition,
)
from coterie.protocols.queue.state import queue as queue_module

from support.control_group import code
from support.queue_leader import Harness, come, put, update_credit

SECOND = 1_000_000


@pytest.fixture
def env() -> Harness:
    env = Harness()
    assert env.request(Declare("q", QueueSettings())) == [Declared(QueueSettings(), created=True)]
    env.rest()
    return env


# What is refused


@pytest.mark.parametrize(
    ("operation", "expected"),
    [
        (put(b"x", name="."), Code.BAD_NAME),
        (Declare("a\nb", QueueSettings()), Code.BAD_NAME),
        (DeleteQueue(""), Code.BAD_NAME),
        (Put("q", ()), Code.MALFORMED),
        (Put("q", (Row(b""),) * 10_001), Code.MALFORMED),
        (put(b"x" * (1 << 20) + b"x"), Code.TOO_LARGE),
        (put(b"x", priority=128), Code.MALFORMED),
        (put(b"x", delay_us=-1), Code.MALFORMED),
        (put(b"x", ttl_us=1 << 60), Code.MALFORMED),
        (put(b"x", group="g" * 256), Code.TOO_LARGE),
        (put(b"x", dedup_id="g" * 256), Code.TOO_LARGE),
        (put(b"x", headers=(("a", "b"),) * 65), Code.TOO_LARGE),
        (put(b"x", headers=(("a", "b" * 20_000),)), Code.TOO_LARGE),
        (Declare("q", QueueSettings(visibility_us=0)), Code.MALFORMED),
        (Declare("q", QueueSettings(max_deliveries=0)), Code.MALFORMED),
        (Configure("q", QueueSettings(max_length=-1)), Code.MALFORMED),
        (Declare("q", QueueSettings(on_full=3)), Code.MALFORMED),
        (Declare("q", QueueSettings(dedup_us=-1)), Code.MALFORMED),
        (Settle("q", ()), Code.MALFORMED),
        (Settle("q", (Settlement(1, 1, ACK),) * 1_001), Code.MALFORMED),
        (Settle("q", (Settlement(1, 1, 6),)), Code.MALFORMED),
        (Settle("q", (Settlement(1, 1, -1),)), Code.MALFORMED),
        (Settle("q", (Settlement(1, 1, EXTEND),)), Code.MALFORMED),
        (Settle("q", (Settlement(1, 1, NACK, -1),)), Code.MALFORMED),
        (Redrive("q", (1,) * 1_001), Code.MALFORMED),
        (Purge(".."), Code.BAD_NAME),
    ],
)
def test_invalid_operations_are_refused_without_an_entry(
    env: Harness, operation: Message, expected: Code
) -> None:
    before = len(env.group.log)
    assert code(env.request(operation)[0]) is expected
    assert len(env.group.log) == before, "it costs no entry"


@pytest.mark.parametrize(
    ("query", "expected"),
    [
        (Peek(".", 1), Code.BAD_NAME),
        (Peek("q", -1), Code.MALFORMED),
        (WatchCondition("q", 3), Code.MALFORMED),
        (WatchCondition("q", ROOM, -1), Code.MALFORMED),
        (GetStats("x" * 256), Code.BAD_NAME),
        (update_credit(-1), Code.MALFORMED),
        (update_credit(credit=-1), Code.MALFORMED),
        (UpdateCredit((ConsumerCredit("q", 1, 0, 1, 1, True),) * 1_001), Code.MALFORMED),
    ],
)
def test_invalid_queries_are_refused(env: Harness, query: Message, expected: Code) -> None:
    assert code(env.request(query)[0]) is expected
    assert code(env.request(query)[0]) is expected, "also when all is settled"


def test_an_invalid_operation_does_not_fail_its_batch(env: Harness) -> None:
    stored, refused, settled = env.request(
        put(b"a"), Put("q", ()), Settle("q", (Settlement(1, 1, 0),))
    )
    assert len(stored.ids) == 1 and code(refused) is Code.MALFORMED
    assert isinstance(settled, Settled)


def test_small_questions_with_large_responses_are_served_in_parts(env: Harness) -> None:
    """A node would have to hold the answers to a whole frame at once."""
    env.request(put(b"x" * (1 << 20)))
    env.rest()
    responses = env.request(*[Peek("q")] * 9)
    assert [type(response) for response in responses] == [Peeked] * 4 + [Failure] * 5
    assert {code(response) for response in responses[4:]} == {Code.BUSY}


def test_queues_do_not_live_in_the_control_group(env: Harness) -> None:
    env.port.request([put(b"a")], group=CONTROL)
    assert code(env.port.responded()[0]) is Code.MALFORMED


def test_a_follower_returns_not_leader(env: Harness) -> None:
    env.plugin.on_leader(1, "node2", 8)
    env.send(update_credit())
    assert len(env.port.reads) == 1, "raft refuses the read"
    env.port.confirm_reads()
    assert code(env.port.responded()[0]) is Code.NOT_LEADER


# Handing out


def test_a_retried_put_is_stored_once(env: Harness) -> None:
    response = env.request(put(b"a"))
    env.sequence -= 1
    assert env.request(put(b"a")) == response
    assert env.table.queues["q"].store.ready == 1


def test_only_confirmed_puts_are_stored() -> None:
    env = Harness(memory_bytes=10_000)
    env.request(Declare("q", QueueSettings()))
    results = [env.request(put(bytes(1_000)))[0] for _ in range(20)]
    confirmed = [result for result in results if not isinstance(result, Failure)]
    assert 0 < len(confirmed) < len(results)
    assert env.table.queues["q"].store.ready == len(confirmed)


def test_a_put_and_its_lease_share_an_entry(env: Harness) -> None:
    come(env)
    assert len(env.request(put(b"a"))[0].ids) == 1
    assert env.kinds() == ["Put", "Lease"]
    assert env.notified() == [(7, 1, [b"a"])]


def test_a_message_that_was_there_is_leased_when_somebody_comes(env: Harness) -> None:
    env.request(put(b"a", b"b"))
    come(env, credit=5)
    assert env.notified() == [(7, 1, [b"a", b"b"])]
    (held, _) = env.table.queues["q"].store.leased.values()
    assert (held.client, held.consumer, held.begun, held.deliveries) == (7, 1, True, 1)


def test_nothing_is_reported_before_it_is_applied(env: Harness) -> None:
    come(env)
    env.send(put(b"a"))
    env.turn(commit=False)
    assert env.notified() == [] and not env.port.responses
    env.port.commit()
    assert env.notified() == [(7, 1, [b"a"])]


def test_nobody_is_given_more_than_its_credit(env: Harness) -> None:
    env.request(put(*[b"%d" % n for n in range(10)]))
    come(env, credit=3)
    assert env.notified() == [(7, 1, [b"0", b"1", b"2"])]
    env.pass_time(0.3)
    assert come(env, credit=3) > 0
    assert env.notified() == [], "it has not said that it has them"
    tokens = sorted(held.token for held in env.table.queues["q"].store.leased.values())
    come(env, credit=3, known=tokens[1])
    assert env.notified() == [(7, 1, [b"3", b"4"])]


def test_leases_in_flight_count_against_credit(env: Harness) -> None:
    env.request(put(b"a", b"b", b"c"))
    env.send(update_credit(credit=2, waiting=2))
    env.turn()
    env.send(update_credit(credit=2, waiting=2))
    env.turn(commit=False)
    env.send(update_credit(credit=2, waiting=2))
    env.turn(commit=False)
    env.port.commit()
    env.rest()
    assert env.notified() == [(7, 1, [b"a", b"b"])]


def test_waiting_receivers_come_before_prefetch(env: Harness) -> None:
    come(env, 1, credit=10, waiting=0, begun=False)
    come(env, 2, client=8, credit=1, waiting=1)
    env.request(put(b"a"))
    assert env.notified() == [(8, 2, [b"a"])]
    env.request(put(b"b"))
    assert env.notified() == [(7, 1, [b"b"])]


def test_consumers_are_served_in_round_robin_order(env: Harness) -> None:
    for consumer in (1, 2, 3):
        come(env, consumer, credit=10, waiting=10)
    served = []
    for _ in range(6):
        env.request(put(b"x"))
        served += [consumer for _, consumer, _ in env.notified()]
    assert served == [1, 2, 3, 1, 2, 3]
    env.request(put(*[b"x"] * 7))
    assert sorted(len(bodies) for _, _, bodies in env.notified()) == [2, 2, 3]


def test_all_leases_of_a_turn_are_one_command(env: Harness) -> None:
    env.request(Declare("p", QueueSettings()))
    for consumer in (1, 2):
        come(env, consumer)
    come(env, 3, queue="p")
    env.send(put(b"a", b"b"))
    env.send(put(b"c", name="p"))
    env.turn(commit=False)
    puts, leases = env.port.proposals[:-1], env.port.proposals[-1]
    assert len(puts) == 2 and all(type(one) is Lease for one in leases[0].operations)
    assert [one.count for one in leases[0].operations] == [1, 1, 1]


def test_a_refused_put_leaves_no_promise_behind(env: Harness) -> None:
    come(env, credit=2, waiting=2)
    env.request(put(b"late", delay_us=SECOND))
    env.rest()
    assert env.notified() == []
    env.request(put(b"a", b"b"))
    assert env.notified() == [(7, 1, [b"a", b"b"])]


def test_leases_that_came_to_nothing_are_proposed_again(env: Harness) -> None:
    env.request(put(b"a"))
    env.send(update_credit())
    env.turn()  # the read of the first Attend in a term
    env.turn(commit=False)
    env.port.fail(Failure(Code.BUSY))
    env.turn()
    assert env.notified() == [], "not at once: the log is full"
    env.port.responses.clear()
    assert env.request(update_credit()) == [CreditUpdated((0,), promised=(1,), exhausted=())]
    env.pass_time(0.11)
    env.rest()
    assert env.notified() == [(7, 1, [b"a"])]


@pytest.mark.parametrize("waiting", [0, 1])
def test_a_proposed_lease_is_promised_to_a_waiting_receiver(env, waiting) -> None:
    assert come(env, waiting=waiting, begun=False) == 0
    env.send(put(b"a"))
    env.turn(commit=False)
    env.send(update_credit(waiting=waiting, begun=False))
    (updated,) = env.port.responded()
    assert (updated.last_sent, updated.promised) == ((0,), (1,) if waiting else ())


def test_so_is_one_that_waits_for_the_read_of_another_consumer(env: Harness) -> None:
    come(env, credit=0)
    env.plugin._dispatchers[1].sender.stalled["q"] = 1
    assert env.request(update_credit()) == [CreditUpdated((0,), (), exhausted=(1,))], (
        "there is no message"
    )
    env.request(put(b"a"))
    assert env.request(update_credit()) == [CreditUpdated((0,), promised=(1,), exhausted=())]


def test_a_silent_consumer_is_given_nothing(env: Harness) -> None:
    come(env)
    env.pass_time(1.1)
    env.request(put(b"a"))
    env.rest()
    assert env.notified() == []
    come(env)
    assert env.notified() == [(7, 1, [b"a"])]


@pytest.mark.parametrize("kind", [UpdateCredit, ParkConsumers])
def test_a_closed_connection_ends_its_consumers_credit(env: Harness, kind) -> None:
    for client in (8, 9):
        env.request(kind(update_credit().rows), client=client)
    env.port.disconnected.add(8)
    env.request(put(b"a"))
    env.rest()
    assert [client for client, _ in env.notifications()] == [9]


def test_a_delivery_to_a_waiting_receiver_counts_only_with_its_start(env: Harness) -> None:
    come(env, begun=False)
    env.request(put(b"a"))
    (record,) = env.table.queues["q"].store.leased.values()
    assert (record.begun, record.deliveries) == (False, 0)


def test_a_consumer_without_credit_is_recalled_once_it_falls_silent(env: Harness) -> None:
    """A full prefetch buffer leaves no credit."""
    env.request(put(b"a"))
    come(env, waiting=0, begun=False)
    for _ in range(3):
        come(env, credit=0, waiting=0, begun=False)
        wait(env, 2.9)
        assert env.table.queues["q"].store.leased
    wait(env, 0.2)
    assert not env.table.queues["q"].store.leased


def test_a_queue_is_exhausted_only_if_it_has_nothing_to_lease(env, monkeypatch) -> None:
    def exhausted() -> tuple[int, ...]:
        env.send(update_credit())
        return env.port.responded()[0].exhausted

    come(env, credit=0)
    env.request(put(b"a"))
    assert exhausted() == ()
    monkeypatch.setattr("coterie.protocols.queue.state.queue.LEASED_MAX", 0)
    assert exhausted() == (1,)


def test_zero_credit_stops_deliveries(env: Harness) -> None:
    come(env, credit=5)
    come(env, credit=0)
    env.request(put(b"a"))
    env.rest()
    assert env.notified() == []


@pytest.mark.parametrize("last_credit", [0, 1], ids=["closed", "expired"])
def test_overtaken_credit_does_not_register_a_departed_consumer(env: Harness, last_credit) -> None:
    delayed = env.sequence = env.sequence + 1
    come(env, credit=last_credit)
    env.pass_time(1.1)
    env.rest()
    env.port.request([update_credit(1)], client=7, first=delayed)
    env.turn()
    assert env.port.responded() == [CreditUpdated((0,), (), exhausted=(1,))]
    env.request(put(b"a"))
    env.rest()
    assert env.notified() == []
    come(env)
    assert env.notified() == [(7, 1, [b"a"])]


def test_overtaken_credit_does_not_register_a_consumer_that_left_an_earlier_leader(
    env: Harness,
) -> None:
    delayed = env.sequence = env.sequence + 1
    env.port.request([update_credit(2, credit=0)], client=7, first=delayed + 1)
    env.port.request([update_credit(1)], client=7, first=delayed)
    env.send(put(b"a"))
    env.rest()
    assert env.notified() == []
    env.send(update_credit(1))
    env.rest()
    assert env.notified() == [(7, 1, [b"a"])]


def test_overtaken_zero_credit_does_not_unregister_a_consumer(env: Harness) -> None:
    delayed = env.sequence = env.sequence + 1
    come(env)
    env.port.request([update_credit(1, credit=0)], client=7, first=delayed)
    env.turn()
    assert env.port.responded() == [CreditUpdated((0,), (), exhausted=(1,))]
    env.request(put(b"a"))
    env.rest()
    assert env.notified() == [(7, 1, [b"a"])]


def test_the_remembered_sequence_numbers_are_bounded(monkeypatch) -> None:
    monkeypatch.setattr(consumers, "SEQUENCES_MAX", 2)
    registry = consumers.ConsumerRegistry(lambda client: True)
    for number in (1, 2, 1, 3):
        assert registry.note_sequence(("q", 7, number), 5)
    assert not registry.note_sequence(("q", 7, 1), 4)
    assert registry.note_sequence(("q", 7, 2), 4)


def test_an_unknown_queue_is_reported_by_minus_one(env: Harness) -> None:
    assert come(env, queue="nowhere") == -1
    come(env)
    env.request(DeleteQueue("q"))
    assert come(env) == -1


def test_while_paused_nobody_is_served(env: Harness) -> None:
    come(env)
    env.request(Configure("q", paused=True))
    env.request(put(b"a"))
    env.rest()
    assert env.notified() == []
    env.request(Configure("q", paused=False))
    env.rest()
    assert env.notified() == [(7, 1, [b"a"])]


def test_consumers_are_bounded(env: Harness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(consumers, "CONSUMERS_MAX", 2)
    come(env, 1)
    come(env, 2)
    assert code(env.request(update_credit(3))[0]) is Code.BUSY


def test_large_deliveries_are_sent_in_consecutive_frames(
    env: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dispatcher, "STEP", 2)
    env.request(put(*[b"%d" % n for n in range(5)]))
    come(env, credit=5, waiting=0)
    notifications = [notification for _, notification in env.notifications()]
    assert [len(notification.deliveries) for notification in notifications] == [2, 2, 1]
    last = 0
    for notification in notifications:
        assert notification.after == last
        last = notification.deliveries[-1].token


def test_dispatch_per_turn_is_bounded(env: Harness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dispatcher, "DISPATCH_MAX", 3)
    env.request(put(*[b"x"] * 10))
    come(env, 1, credit=10, waiting=10)
    assert [len(bodies) for _, _, bodies in env.notified()] == [3, 3, 3, 1]


def test_no_more_is_proposed_than_may_be_leased(
    env: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(queue_module, "LEASED_MAX", 3)
    env.request(put(*[b"%d" % number for number in range(5)]))
    come(env, credit=4, waiting=4)  # and the leader comes to rest
    ((_, _, reported),) = env.notified()
    assert reported == [b"0", b"1", b"2"]
    first = next(iter(env.table.queues["q"].store.leased.values()))
    env.request(Settle("q", (Settlement(first.id, first.token, ACK),)))
    env.rest()
    assert [bodies for _, _, bodies in env.notified()] == [[b"3"]]


# What was lost


def test_a_lost_notification_is_resent(env: Harness) -> None:
    env.request(put(b"a", b"b", b"c"))
    come(env, credit=2)
    (first,) = env.notifications()
    known = first[1].deliveries[0].token
    reported = come(env, credit=1, known=known)
    assert reported == first[1].deliveries[-1].token, "the consumer sees that it lacks one"
    env.notifications()
    come(env, credit=1, known=known, resend=True)
    (resend,) = env.notifications()
    assert resend[1].after == known
    assert [d.body for d in resend[1].deliveries] == [b"b"]


def test_a_consumer_that_was_silent_gets_no_copy_until_it_asks(env: Harness) -> None:
    env.request(put(b"a", b"b"))
    come(env, credit=1)
    [(_, in_the_link)] = env.notifications()
    wait(env, 1.5)
    assert come(env, credit=1) == in_the_link.deliveries[0].token
    assert env.notified() == []
    come(env, credit=1, resend=True)
    assert env.notified() == [(7, 1, [b"a"])]


def test_a_departing_consumer_learns_of_lost_deliveries(env: Harness) -> None:
    env.request(put(b"a"))
    come(env)
    (lost,) = env.notifications()
    token = lost[1].deliveries[0].token
    for _ in range(2):  # also when it is here no more
        assert come(env, credit=0) == token
    assert env.notified() == []
    come(env, credit=0, resend=True)
    assert env.notified() == [(7, 1, [b"a"])]


def test_a_new_leader_resends_existing_leases(env: Harness) -> None:
    env.request(put(b"a", b"b"))
    come(env, credit=2)
    tokens = [d.token for d in env.notifications()[0][1].deliveries]
    env.elect()
    assert come(env, credit=1, known=tokens[0]) == tokens[1]
    assert env.notified() == [(7, 1, [b"b"])]


def test_a_new_leader_serves_consumers_after_a_confirmed_read(env: Harness) -> None:
    """Before that, leases of its predecessor may be in its log and not applied."""
    env.elect()
    env.send(update_credit())
    assert env.port.reads and not env.port.responses
    env.turn()
    assert env.port.responded()
    env.send(update_credit())
    assert env.port.responded() and not env.port.reads, "from then on at once"


def test_the_time_left_is_reported(env: Harness) -> None:
    env.request(put(b"a", headers=(("h", "v"),), wall_us=123))
    come(env)
    env.pass_time(5)
    come(env, resend=True)
    (_, notification) = env.notifications()[-1]
    (held,) = env.table.queues["q"].store.leased.values()
    assert notification.deliveries == (
        Delivery(held.id, held.token, 1, b"a", (("h", "v"),), 123, 25 * SECOND, True),
    )


def test_an_ack_shares_its_entry_with_the_next_lease_of_its_group(env: Harness) -> None:
    env.request(put(b"a", b"b", group="g"))
    come(env, credit=3, waiting=3)
    assert env.notified() == [(7, 1, [b"a"])]
    for kinds, bodies in ((["Settle", "Lease"], [[b"b"]]), (["Settle"], [])):
        (held,) = env.table.queues["q"].store.leased.values()
        env.request(Settle("q", (Settlement(held.id, held.token + 1, ACK),)))
        assert env.kinds() == ["Settle"], "a stale ack frees nothing"
        env.request(Settle("q", (Settlement(held.id, held.token, ACK),)))
        assert env.kinds() == kinds
        assert [found for _, _, found in env.notified()] == bodies


# Waits


def test_a_wait_for_room_is_notified(env: Harness) -> None:
    env.request(Declare("p", QueueSettings(max_length=2)))
    env.request(put(b"a", b"b", name="p"))
    come(env, queue="p")
    (_, notification) = env.notifications()[0]
    assert env.request(WatchCondition("p", ROOM))[0].met
    assert not env.request(WatchCondition("p", ROOM, 2))[0].met
    come(env, queue="p", credit=2, known=notification.deliveries[0].token)
    assert (7, ConditionMet("p", ROOM)) in env.notifications()
    env.request(put(b"c", name="p"))
    env.rest()
    assert ConditionMet("p", ROOM) not in [
        notification for _, notification in env.notifications()
    ], "once"


def test_a_wait_for_drain_is_notified(env: Harness) -> None:
    env.request(put(b"a"))
    come(env)
    assert env.request(WatchCondition("q", DRAINED)) == [ConditionStatus(False)]
    (held,) = env.table.queues["q"].store.leased.values()
    env.request(Settle("q", (Settlement(held.id, held.token, ACK),)))
    env.rest()
    assert (7, ConditionMet("q", DRAINED)) in env.notifications()
    assert env.request(WatchCondition("q", DRAINED)) == [ConditionStatus(True)]


def test_a_wait_is_forgotten_after_a_second(env: Harness) -> None:
    env.request(put(b"a"))
    env.request(WatchCondition("q", DRAINED))
    env.pass_time(1.1)
    env.turn()
    env.request(Purge("q"))
    env.rest()
    assert env.notifications() == []


# Deadlines


def test_the_leader_proposes_what_has_passed(env: Harness) -> None:
    env.request(put(b"a"))
    come(env)
    env.notified()
    deadline = env.plugin.deadline()
    env.pass_time(29.9)
    env.rest()
    assert "Expire" not in env.kinds()
    deadline = env.plugin.deadline()
    assert deadline is not None and 0 < deadline - env.port.clock <= 0.2
    env.pass_time(0.2)
    env.turn()
    assert env.kinds() == ["Expire"]
    come(env)
    assert env.notified() == [(7, 1, [b"a"])]


def test_expiries_are_proposed_one_batch_at_a_time(
    env: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(plugin, "EXPIRIES_MAX", 2)
    env.request(put(*[b"x"] * 3, ttl_us=SECOND))
    env.pass_time(2)
    env.turn(commit=False)
    env.turn(commit=False)
    ((command, _),) = env.port.proposals
    assert [len(one.rows) for one in command.operations if isinstance(one, Expire)] == [2]
    env.port.fail(Failure(Code.BUSY))
    env.turn(commit=False)
    assert not env.port.proposals, "not at once again"
    env.pass_time(0.2)
    env.rest()
    assert env.table.queues["q"].expired == 3


def test_a_follower_proposes_nothing(env: Harness) -> None:
    env.request(put(b"x", ttl_us=SECOND))
    env.plugin.on_leader(1, "node2", 8)
    env.port.leading = False
    env.pass_time(2)
    assert env.plugin.deadline() is None
    env.plugin.on_deadline()
    assert not env.port.proposals


def test_messages_prefetched_by_a_silent_consumer_are_recalled(env: Harness) -> None:
    env.request(put(b"a", b"b", b"c"))
    come(env, 1, credit=2, waiting=0, begun=False)
    come(env, 2, credit=1)
    env.notified()
    env.pass_time(1.1)
    come(env, 2, credit=1)
    env.pass_time(2.1)
    env.rest()
    assert env.kinds() == ["Recall"]
    come(env, 3, credit=3)
    assert env.notified() == [(7, 3, [b"a", b"b"])]
    assert env.table.queues["q"].store.waiting == {}


def test_a_refused_recall_is_repeated(env: Harness) -> None:
    env.request(put(b"begun", b"prefetched"))
    come(env, 1, credit=2, waiting=1, begun=False)
    first = next(iter(env.table.queues["q"].store.leased.values()))
    env.request(Settle("q", (Settlement(first.id, first.token, BEGIN, ATTENDED),)))
    wait(env, 1.1)
    env.pass_time(2.1)
    env.turn(commit=False)
    assert env.port.proposals
    env.port.fail(Failure(Code.BUSY, "busy"))
    wait(env, 0.2)
    assert [one.row.body for one in env.table.queues["q"].store.leased.values()] == [b"begun"]
    entries = len(env.group.log)
    wait(env, 0.2)
    assert len(env.group.log) == entries


def test_a_consumer_that_returns_in_time_keeps_what_it_fetched(env: Harness) -> None:
    env.request(put(b"a"))
    come(env, 1, waiting=0, begun=False)
    env.pass_time(1.1)
    env.turn()
    env.pass_time(1.0)
    come(env, 1, waiting=0, begun=False)
    env.pass_time(0.9)
    come(env, 1, waiting=0, begun=False)
    env.pass_time(0.9)
    env.rest()
    assert len(env.table.queues["q"].store.leased) == 1


def test_a_new_leader_recalls_from_absent_consumers(env: Harness) -> None:
    env.request(put(b"a", b"b"))
    come(env, 1, waiting=0, begun=False)
    come(env, 2, waiting=0, begun=False)
    env.elect()
    known = max(held.token for held in env.table.queues["q"].store.leased.values())
    for _ in range(6):
        env.pass_time(0.7)
        come(env, 2, waiting=0, begun=False, known=known, credit=1)
    assert env.kinds(-2) == ["Recall"]
    assert [held.consumer for held in env.table.queues["q"].store.leased.values()] == [2, 2]


# Memory


def test_a_node_takes_only_so_much(env: Harness) -> None:
    env = Harness(memory_bytes=3_600)
    env.request(Declare("q", QueueSettings()))
    assert len(env.request(put(*[b"x" * 100] * 4))[0].ids) == 4
    env.send(put(*[b"x" * 100] * 3))
    env.send(put(*[b"x" * 100] * 3))
    env.turn()
    (_, (second,)), (_, (first,)) = env.port.responses
    env.port.responses = []
    assert len(first.ids) == 3
    assert code(second) is Code.FULL, "what is proposed counts"
    assert second.detail == (NOT_REMEMBERED,), "a copy of it may have been put"
    assert env.request(WatchCondition("q", ROOM))[0].met
    assert len(env.request(put(b"x"))[0].ids) == 1


def test_room_in_memory_ends_a_wait_for_room() -> None:
    env = Harness(memory_bytes=1_800)
    env.request(Declare("q", QueueSettings()))
    env.request(Declare("p", QueueSettings()))
    env.request(put(*[b"x" * 100] * 3))
    assert code(env.request(put(b"x" * 200, name="p"))[0]) is Code.FULL
    assert env.request(WatchCondition("p", ROOM))[0].met
    assert not env.request(WatchCondition("p", ROOM, bytes=200))[0].met
    env.request(Purge("q"))
    env.rest()
    assert (7, ConditionMet("p", ROOM)) in env.notifications()


def test_a_follower_does_not_check_memory() -> None:
    env = Harness(memory_bytes=1)
    env.plugin.on_leader(1, "node2", 8)
    env.send(put(b"x"))
    assert len(env.port.proposals) == 1, "raft refuses it"
    env.port.fail(Failure(Code.NOT_LEADER))
    assert code(env.port.responded()[0]) is Code.NOT_LEADER
    assert env.plugin.status()["memory_bytes"] == 0


def test_purged_memory_is_given_back_over_turns(env: Harness) -> None:
    for _ in range(4):
        env.request(put(*[b"x"] * 1_000))
    before = env.plugin.status()["memory_bytes"]
    env.request(Purge("q"))
    env.turn()
    assert 0 < env.plugin.status()["memory_bytes"] < before
    assert env.plugin.deadline() == env.port.clock
    env.rest()
    assert env.plugin.status()["memory_bytes"] == 0


# Looking


def test_get_stats_counts_consumers_and_knows_the_time(env: Harness) -> None:
    env.request(put(b"a"))
    come(env, 1, credit=1)
    come(env, 2, client=8)
    env.request(put(b"b", delay_us=SECOND), put(b"c"))
    env.rest()
    env.request(put(b"d"))
    env.pass_time(3)
    come(env, 1, known=1 << 60, credit=0)
    ((response),) = env.request(GetStats("q", exact=True))
    (row,) = response.queues
    assert (row.queue, row.ready, row.leased, row.consumers) == ("q", 2, 2, 2)
    assert row.oldest_us == 3 * SECOND


def test_status_reports_queue_counts_and_memory(env: Harness) -> None:
    env.request(put(b"a", b"b"))
    come(env)
    status = env.plugin.status()
    assert (status["ready"], status["leased"], status["consumers"]) == (1, 1, 1)
    assert status["queues"]["q"]["put"] == 2
    assert 0 < status["memory_bytes"] < status["memory_bytes_max"]


def test_a_begin_shares_an_entry_with_the_ack_that_follows(env: Harness) -> None:
    env.request(put(b"a"))
    come(env, 1, waiting=0, begun=False)
    (held,) = env.table.queues["q"].store.leased.values()
    for verb in (BEGIN, ACK):
        env.send(Settle("q", (Settlement(held.id, held.token, verb),)))
        env.turn()
    assert env.kinds() == ["Settle", "Settle"]
    assert [list(results) for _, results in env.port.responses] == [[Settled((DONE,))]] * 2


def prefetch_two(env: Harness) -> list[Started]:
    env.request(put(b"a", b"b"))
    come(env, 1, credit=2, waiting=0, begun=False)
    leased = env.table.queues["q"].store.leased
    return [Started("q", held.id, held.token) for held in leased.values()]


def wait(env: Harness, seconds: float) -> None:
    env.pass_time(seconds)
    env.rest()


def test_a_recall_takes_only_the_messages_that_have_not_started(env: Harness) -> None:
    running, other = prefetch_two(env)
    env.send(running)
    assert env.port.responses == []
    wait(env, starts.BEGIN_AFTER_S)
    store = env.table.queues["q"].store
    assert store.leased[running.id].deliveries == 1
    for _ in range(5):
        wait(env, 1.0)
    assert list(store.leased) == [running.id]
    assert store.waiting[other.id].deliveries == 0


def test_a_start_is_not_logged_if_the_workers_own_report_follows(env: Harness) -> None:
    running, _ = prefetch_two(env)
    env.send(running)
    env.request(Settle("q", (Settlement(running.id, running.token, ACK),)))
    entries = len(env.group.log)
    wait(env, starts.BEGIN_AFTER_S)
    assert len(env.group.log) == entries
    assert env.plugin.deadline() > env.port.clock + starts.BEGIN_AFTER_S


def test_an_expiry_does_not_overtake_a_start(env: Harness) -> None:
    env.request(Configure("q", QueueSettings(visibility_us=20_000)))
    running, other = prefetch_two(env)
    env.request(update_credit(1, credit=0, waiting=0))
    env.send(running)
    wait(env, 0.04)
    store = env.table.queues["q"].store
    assert store.leased[running.id].deliveries == 1
    assert other.id in store.waiting


def test_a_start_counts_only_from_the_holder_and_in_a_frame_of_starts(env: Harness) -> None:
    running, other = prefetch_two(env)
    env.send(running, client=8)
    env.send(Started("q", running.id, other.token))
    env.send(Started("none", running.id, running.token))
    assert code(env.request(running, Peek("q"))[0]) == Code.MALFORMED
    wait(env, starts.BEGIN_AFTER_S)
    assert env.table.queues["q"].delivered == 0
    env.send(running, other)
    wait(env, starts.BEGIN_AFTER_S)
    assert env.table.queues["q"].delivered == 2


def send_acks(env: Harness, argument: int) -> None:
    for held in list(env.table.queues["q"].store.leased.values()):
        env.send(Settle("q", (Settlement(held.id, held.token, ACK, argument),)))
        env.turn()


def test_unattended_acks_share_an_entry_after_a_short_wait(env: Harness) -> None:
    env.request(put(b"a", b"b", b"c"))
    come(env, credit=3)
    send_acks(env, UNATTENDED)
    assert env.table.queues["q"].acked == 0
    env.pass_time(lingering.LINGER_S)
    env.turn()
    assert env.table.queues["q"].acked == 3


def test_few_unattended_acks_wait_together(env: Harness) -> None:
    count = lingering.LINGERING_ROWS
    env.request(put(*[b"a"] * count))
    come(env, credit=count)
    send_acks(env, UNATTENDED)
    assert env.table.queues["q"].acked == count


@pytest.mark.parametrize(("argument", "group"), [(0, ""), (UNATTENDED, "g")])
def test_an_ack_that_a_caller_or_a_group_needs_does_not_wait(
    env: Harness, argument: int, group: str
) -> None:
    env.request(Put("q", (Row(b"a", group=group),)))
    come(env, 1)
    send_acks(env, argument)
    assert env.table.queues["q"].acked == 1


def test_a_delivery_that_empties_the_queue_needs_no_further_turn(env: Harness) -> None:
    come(env, credit=5)
    env.request(put(b"a"))
    assert env.notified() == [(7, 1, [b"a"])]
    assert env.plugin.deadline() > env.port.clock


def test_a_recall_spares_a_message_that_was_begun_meanwhile(env: Harness) -> None:
    env.request(put(b"a"))
    come(env, 1, waiting=0, begun=False)
    (held,) = env.table.queues["q"].store.leased.values()
    env.send(Settle("q", (Settlement(held.id, held.token, BEGIN),)))
    env.pass_time(lingering.LINGER_S)
    env.turn()
    assert env.port.responded() == [Settled((DONE,))]
    result = env.table.apply(env.group.replica.moment, Recall("q", 7, 1, held.token))
    assert result.count == 0  # type: ignore[attr-defined]


def credit_update(credit: int) -> UpdateCredit:
    return UpdateCredit((ConsumerCredit("q", 1, 0, credit, 0, False),))


def test_a_delivery_says_what_is_left_of_its_ttl(env: Harness) -> None:
    env.request(Put("q", (Row(b"a", ttl_us=5 * SECOND), Row(b"b"))))
    env.pass_time(2.0)
    env.request(credit_update(2))
    env.rest()
    left = [
        one.ttl_us for _, notification in env.notifications() for one in notification.deliveries
    ]
    assert left == [3 * SECOND, None]


def test_a_departing_consumer_is_not_caught_up_while_its_lease_is_proposed(env: Harness) -> None:
    """If it left now, a lease committed after an outage would have no holder."""
    env.request(credit_update(1))
    env.send(Put("q", (Row(b"a"),)))
    env.turn(commit=False)
    for _ in range(2):
        env.send(credit_update(0))
        assert env.port.responded() == [CreditUpdated((1,), (), ())]
    env.rest()
    env.port.responded()
    (record,) = env.table.queues["q"].store.leased.values()
    env.request(Settle("q", (Settlement(record.id, record.token, ACK),)))
    assert env.request(credit_update(0)) == [CreditUpdated((0,), (), ())]


def test_an_overtaken_request_neither_parks_nor_wakes_a_consumer(env: Harness) -> None:
    park = ParkConsumers(update_credit().rows)
    for first, operation in ((20, park), (10, update_credit())):
        env.port.request([operation], first=first)
        env.turn()
    env.send(put(b"a"))
    env.rest()
    assert env.notifications() == [(7, MessagesReady("q", 1))]
    for first, operation in ((40, update_credit(credit=2, waiting=2)), (30, park)):
        env.port.request([operation], first=first)
    env.send(put(b"b"))
    env.rest()
    assert [body for _, _, bodies in env.notified() for body in bodies] == [b"a", b"b"]


def test_an_overtaken_request_does_not_restore_used_credit(env: Harness) -> None:
    env.port.request([update_credit()], first=20)
    env.send(put(b"a", b"b"))
    env.rest()
    ((_, delivered),) = env.notifications()
    (delivery,) = delivered.deliveries
    env.send(Settle("q", (Settlement(delivery.id, delivery.token, ACK),)))
    env.rest()
    env.port.request([update_credit(resend=True)], first=10)
    env.rest()
    assert not env.notified()
