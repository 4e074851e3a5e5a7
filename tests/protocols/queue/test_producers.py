"""Producers that wait for room are served in order, and each is called only when its put fits."""

import pytest

from coterie.protocols.errors import Code
from coterie.protocols.plugin import Failure
from coterie.protocols.queue.bounds import HOUR_US
from coterie.protocols.queue.delivery import producers
from coterie.protocols.queue.messages import (
    BLOCK,
    DROP_OLDEST,
    ROOM,
    CancelMessages,
    ConditionMet,
    Configure,
    Declare,
    DeleteQueue,
    Put,
    QueueSettings,
    RescheduleMessages,
    Row,
    Stored,
    WatchCondition,
)

from support.control_group import code
from support.queue_leader import Harness, put

ANN, BOB, CAT, NEWCOMER = 21, 22, 23, 99
LENGTH = 4


class FullQueue(Harness):
    """It starts with `LENGTH` messages of `each` bytes."""

    def __init__(self, each=1, **limits):
        super().__init__()
        self.request(Declare("q", QueueSettings(on_full=BLOCK, **limits)))
        self.ids = list(self.request(put(*[b"x" * each] * LENGTH))[0].ids)

    def watch(self, client, **fields):
        (status,) = self.request(WatchCondition("q", ROOM, **fields), client=client)
        self.rest()
        return status

    def line_up(self, *clients):
        assert not any(self.watch(client).met for client in clients)

    def free(self, count=1):
        self.request(CancelMessages("q", tuple(self.ids.pop() for _ in range(count))))
        self.rest()

    def called(self):
        return [client for client, one in self.notifications() if type(one) is ConditionMet]

    def stores(self, client, *bodies, atomic=False, **row):
        """The number of messages that a put stores."""
        rows = tuple(Row(body, **row) for body in bodies or [b"x"])
        (result,) = self.request(Put("q", rows, atomic), client=client)
        self.rest()
        if type(result) is Stored:
            self.ids += result.ids
            return len(result.ids)
        assert code(result) is Code.FULL
        return 0

    def turn(self, *, commit=True):
        super().turn(commit=commit)
        self.plugin.check()

    def advance(self, seconds):
        self.pass_time(seconds)
        self.rest()


@pytest.fixture
def env():
    return FullQueue(max_length=LENGTH)


def test_each_free_place_calls_the_next_producer(env):
    env.line_up(CAT, ANN, BOB)
    env.line_up(BOB, ANN, CAT)  # A renewal keeps its place.
    for client in (CAT, ANN, BOB):
        env.free()
        assert env.called() == [client]
        assert env.watch(client).met
        assert env.stores(client) == 1
    assert env.called() == []
    assert not env.plugin._dispatchers[1].producers.lines


def test_a_poll_or_put_out_of_turn_gets_nothing(env):
    env.line_up(ANN, BOB)
    env.free()
    assert not env.watch(BOB).met
    assert (env.stores(BOB), env.stores(NEWCOMER), env.stores(ANN)) == (0, 0, 1)


def test_a_newcomer_gets_only_what_is_not_promised(env):
    env.line_up(ANN)
    env.free(3)
    assert env.stores(NEWCOMER, b"a", b"b", b"c", atomic=True) == 0
    assert env.stores(NEWCOMER, b"a", b"b", b"c") == 2
    assert env.stores(ANN) == 1


def test_a_batch_in_turn_leaves_room_for_the_others_that_are_called(env):
    env.line_up(ANN, BOB, CAT)
    env.free(2)
    assert (env.stores(ANN, b"a", b"b"), env.stores(BOB)) == (1, 1)


def test_the_room_of_a_put_in_flight_is_not_promised_again(env):
    env.line_up(ANN, BOB, CAT)
    env.free(2)
    assert env.called() == [ANN, BOB]
    for client in (ANN, BOB):
        env.send(put(b"x"), client=client)
        env.turn(commit=False)
    env.rest()
    assert [len(result.ids) for _, (result,) in env.port.responses] == [1, 1]
    assert env.called() == []


def test_a_failed_proposal_passes_its_room_on(env):
    env.line_up(ANN, BOB)
    env.free()
    env.send(put(b"x"), client=ANN)
    env.port.fail(Failure(Code.BUSY, "later"))
    env.rest()
    assert env.called() == [ANN, BOB]


def test_small_puts_do_not_starve_a_large_one():
    env = FullQueue(each=100, max_bytes=LENGTH * 100)
    assert not env.watch(ANN, bytes=300).met
    assert not env.watch(BOB, bytes=100).met
    for _ in range(2):
        env.free()
        assert (env.called(), env.stores(NEWCOMER), env.stores(BOB)) == ([], 0, 0)
    env.free()
    assert env.called() == [ANN]
    assert env.stores(ANN, b"x" * 300) == 1


def test_a_lone_producer_does_not_wait_for_itself(env):
    assert not env.watch(ANN, size=3).met
    env.free()
    assert (env.stores(NEWCOMER), env.stores(ANN)) == (0, 1)


def test_a_put_that_needs_no_room_need_not_wait(env):
    env.free(2)
    assert env.stores(NEWCOMER, dedup_id="once") == 1
    keyed = Put("q", (Row(b"x"),), atomic=True, key="k", replaces=True)
    env.request(keyed)
    env.line_up(ANN)
    assert env.stores(NEWCOMER, dedup_id="once") == 1
    assert type(env.request(keyed)[0]) is Stored


def test_called_producers_share_the_spare_room(env):
    env.line_up(ANN, BOB)
    env.free(LENGTH)
    assert [env.watch(client).spare for client in (ANN, BOB)] == [1, 1]


def test_no_room_is_spare_while_another_waits(env):
    env.line_up(ANN)
    env.watch(BOB, size=3)
    env.free(3)
    status = env.watch(ANN)
    assert (status.met, status.spare) == (True, 0)


@pytest.mark.parametrize("how", ["leaves", "dies", "pauses"])
def test_a_turn_passes_on(env, how):
    env.line_up(ANN, BOB)
    env.free()
    assert env.called() == [ANN]
    if how == "leaves":
        env.watch(ANN, size=0)
    elif how == "dies":
        env.port.disconnected.add(ANN)
        env.advance(0.3)
    else:
        env.advance(0.6)
        env.line_up(BOB)
        env.advance(0.6)
    assert env.called() == [BOB]


def test_a_dead_producer_is_not_called(env):
    env.line_up(ANN, BOB)
    env.port.disconnected.add(ANN)
    env.free()
    assert env.called() == [BOB]


def test_a_turn_outlasts_a_slow_upload(env):
    env.free()
    assert env.watch(ANN, bytes=2 * producers.UPLOAD_BYTES_PER_S).met
    env.advance(2.5)
    assert (env.stores(NEWCOMER), env.stores(ANN)) == (0, 1)


def test_tickets_keep_the_order_under_a_new_leader(env):
    tickets = {client: env.watch(client).ticket for client in (BOB, ANN)}
    env.elect()
    env.advance(0.5)
    env.line_up(CAT)
    for client in (ANN, BOB):
        env.watch(client, ticket=tickets[client])
    env.free(3)
    assert env.called() == [BOB, ANN, CAT]


def test_a_called_producer_whose_room_is_gone_stays_first(env):
    env.line_up(ANN, BOB)
    env.free()
    env.request(Configure("q", QueueSettings(max_length=LENGTH - 1, on_full=BLOCK)))
    assert env.called() == [ANN]
    env.line_up(ANN)
    env.free()
    assert env.called() == [ANN]


def test_another_policy_ignores_the_line(env):
    env.watch(ANN, size=LENGTH)
    env.free()
    env.request(Configure("q", QueueSettings(max_length=LENGTH, on_full=DROP_OLDEST)))
    assert env.stores(NEWCOMER) == 1
    assert env.table.queues["q"].dropped == 0


def test_deleting_the_queue_wakes_all(env):
    env.line_up(ANN, BOB)
    env.request(DeleteQueue("q"))
    env.rest()
    assert env.called() == [ANN, BOB]


def test_a_put_that_the_nodes_cannot_hold_stops_nobody(env):
    env.plugin.quotas.disk.limit = 1 << 30
    env.watch(ANN, bytes=1 << 40)
    env.line_up(BOB)
    env.free(2)
    assert env.called() == [BOB]
    assert env.stores(NEWCOMER) == 1


@pytest.mark.parametrize("limit", [{"max_length": LENGTH}, {"max_bytes": LENGTH}], ids=str)
@pytest.mark.parametrize("group", ["", "g"])
def test_a_put_that_waits_for_a_delay_stops_nobody(limit, group):
    env = FullQueue(**limit)
    env.free(LENGTH)
    env.stores(NEWCOMER, group=group, delay_us=0 if group else HOUR_US)
    if group:
        env.request(RescheduleMessages("q", group=group, delay_us=HOUR_US))
        env.stores(NEWCOMER, group=group)
    assert not env.watch(ANN, size=LENGTH, bytes=LENGTH).met
    assert env.stores(NEWCOMER) == 1
    env.free()
    assert env.watch(BOB).met
    assert env.stores(BOB) == 1
    env.free(len(env.ids))
    assert env.called() == [ANN]


@pytest.mark.parametrize("setting", ["max_length", "max_bytes"])
def test_a_put_above_a_lowered_limit_stops_nobody(setting):
    env = FullQueue(**{setting: LENGTH})
    env.free(LENGTH - 1)
    assert not env.watch(ANN, size=LENGTH, bytes=LENGTH).met
    env.line_up(BOB)
    env.request(Configure("q", QueueSettings(on_full=BLOCK, **{setting: LENGTH - 1})))
    env.rest()
    assert env.called() == [BOB]
    assert env.stores(NEWCOMER) == 1


def test_a_large_put_keeps_its_place_while_the_room_is_only_promised(env):
    env.line_up(ANN)
    env.watch(BOB, size=LENGTH)
    env.line_up(CAT)
    env.free(LENGTH)
    assert env.called() == [ANN]
    env.line_up(CAT)


def test_a_poll_on_full_nodes_does_not_visit_the_other_waits(env, monkeypatch):
    env.free()
    checks = []
    monkeypatch.setattr(
        env.plugin.quotas, "limit_reached", lambda *args: checks.append(args) or "x"
    )
    clients = range(100, 150)
    env.line_up(*clients)
    assert len(checks) <= 2 * len(clients)


def test_the_waits_are_bounded(env, monkeypatch):
    monkeypatch.setattr(producers, "WAITS_MAX", 2)
    env.line_up(ANN, BOB, CAT)
    env.free(3)
    assert env.called() == [ANN, BOB]
    assert env.watch(CAT).met
