"""Puts, leases and statistics while a replica has measured that it is short of memory."""

import random

import pytest

from coterie.clients.queues.diagnosis import diagnose
from coterie.nodes.admin.diagnosis.limits import held_back_queues
from coterie.nodes.admin.report import decode
from coterie.nodes.engine.memory_gate import memory_failures
from coterie.protocols.errors import Code
from coterie.protocols.limits.admission import TALLY_S
from coterie.protocols.plugin import Failure, Request, Shortage
from coterie.protocols.queue import holdings, rations
from coterie.protocols.queue.delivery.dispatcher import RECHECK_S
from coterie.protocols.queue.messages import (
    ACK,
    BEGIN,
    NACK,
    REJECTED,
    RELEASE,
    ROOM,
    CancelMessages,
    Declaration,
    Declare,
    DeclareSettings,
    DeleteSchedule,
    GetStats,
    Offered,
    Purge,
    Put,
    PutSchedule,
    QueueSettings,
    RescheduleMessages,
    Retry,
    Row,
    ScheduleRow,
    Settle,
    Settlement,
    Take,
    WatchCondition,
    WatchQueues,
)
from coterie.protocols.queue.plugin import EXPIRIES_MAX
from coterie.protocols.queue.state.passed_delays import POSTPONED_US
from coterie.protocols.queue.state.records import QUEUE_BYTES, STEP

from support.backlog_leader import KIB, MEMORY, Leader
from support.queue_leader import come, put, update_credit
from support.queue_partition import SECOND

FEW_QUEUES, RATION = 8, 10
ALLOWANCE = FEW_QUEUES * QUEUE_BYTES


def short(allowance=ALLOWANCE, **fields):
    return Shortage("node2", "memory", 4 * allowance, allowance, **fields)


SHORT, EXHAUSTED = short(), short(is_exhausted=True)
LATER = {"delay_us": 900 * SECOND}
KEY = (b"k" * 16, 1)


class Node(Leader):
    def __init__(self, memory_bytes=4096 * KIB):
        super().__init__(memory_bytes=memory_bytes)
        self.shortage = None
        self.port.memory_shortage = lambda group: self.shortage

    def admits(self, operation, key=None):
        """Whether the engine and the plugin would propose it."""
        request = Request("queue", 99, 0, 1, 0, 0, [1], [operation])
        request.keys = key and {1: key}
        refused = [
            *memory_failures(request, self.plugin, self.group.replica, self.shortage).values()
        ]
        if not refused and isinstance(operation, Put | PutSchedule | Retry):
            refused = list(filter(None, [self.plugin._validate(request, operation)]))
            self.plugin._unreserve(self.plugin._puts)
        assert all(failure.code is Code.FULL for failure in refused)
        return not refused

    def has_room(self, name, total):
        return self.request(WatchCondition(name, ROOM, 1, total))[0].met

    def leases(self, name="q"):
        return list(self.table.queues[name].store.leased.values())

    def ask(self, name="q", count=100):
        """Give a new consumer credit for a moment, and return the number of new leases."""
        before, consumer = len(self.leases(name)), self.sequence
        come(self, consumer, queue=name, credit=count, waiting=count)
        self.finish_reads()
        come(self, consumer, queue=name, credit=0, waiting=0)
        return len(self.leases(name)) - before

    def settle(self, verb, name="q", count=None, **fields):
        rows = [Settlement(one.id, one.token, verb, **fields) for one in self.leases(name)]
        self.request(Settle(name, tuple(rows[:count])))
        self.rest()

    def stats(self):
        return self.request(GetStats("q", exact=True))[0].queues[0]


@pytest.fixture
def env(monkeypatch):
    monkeypatch.setattr(rations, "RATION_MAX", RATION)
    return Node()


# Puts and new queues


@pytest.mark.parametrize(
    "declare",
    [
        lambda name: Declare(name, QueueSettings()),
        lambda name: DeclareSettings(name, Declaration()),
    ],
)
def test_an_exhausted_node_lets_a_worker_declare_only_a_queue_that_exists(env, declare):
    env.shortage = EXHAUSTED
    assert env.admits(declare("q"))
    assert not env.admits(declare("new"))
    assert not env.admits(put(b"x"))
    assert env.admits(put(b"x", name="new")), "its client must learn that the queue is missing"


def test_a_put_to_a_queue_that_its_prefix_may_not_create_is_not_told_to_wait(env):
    env.declare(*[f"shop.{number}" for number in range(FEW_QUEUES)])
    env.shortage = SHORT
    env.plugin.quotas.disk.limit = KIB
    assert env.put(bytes(KIB), name="shop.new").code is Code.NO_QUEUE
    assert env.put(bytes(KIB), name="mail").code is Code.FULL


def test_a_put_is_delayed_with_the_declaration_of_its_queue(env):
    """Otherwise its client would give up, and report that there is no such queue."""
    shortage = short(is_exhausted=True, has_lasted=False)
    env.shortage = shortage
    operations = [Declare("new", QueueSettings()), put(b"x", name="new")]
    request = Request("queue", 99, 0, 1, 0, 0, [1, 2], operations)
    refused = memory_failures(request, env.plugin, env.group.replica, shortage)
    assert [failure.code for failure in refused.values()] == [Code.BUSY, Code.BUSY]


def test_the_repeat_of_a_keyed_put_passes_in_flight_and_afterwards(env):
    env.port.request([put(b"x")], first=900, keys={900: KEY})
    env.shortage = EXHAUSTED
    assert env.admits(put(b"x"), KEY)
    env.rest()
    assert env.admits(put(b"x"), KEY)
    assert not env.admits(put(b"x"), (b"o" * 16, 1))


def test_the_repeat_of_a_put_gets_its_result(env):
    env.port.request([put(b"x")], first=900)
    env.rest()
    first = env.port.responded()
    env.shortage = EXHAUSTED
    env.port.request([put(b"x")], first=900)
    env.rest()
    assert env.port.responded() == first and env.table.queues["q"].store.count == 1


def test_empty_queues_count_only_when_another_is_created(env):
    for number in range(10 * FEW_QUEUES):
        env.declare(f"tenant.{number}")
    env.shortage = SHORT
    assert env.admits(put(b"x" * 30_000, name="tenant.1", ttl_us=SECOND))
    assert env.admits(schedule(queue="tenant.2"))
    assert not env.admits(Declare("tenant.new", QueueSettings()))
    assert env.admits(Declare("mail.new", QueueSettings()))


def fill(env, name):
    """Put messages in long groups, which weigh more than their estimate."""
    for number in range(1_000):
        group = random.Random(number).randbytes(127).hex()
        if isinstance(env.put(*[b"x"] * 4, name=name, group=group, **LATER), Failure):
            return number
    raise AssertionError("the queue does not become full")


@pytest.mark.parametrize("pause_s", [0, TALLY_S])
def test_the_small_queues_of_a_prefix_share_a_third_of_the_reserve(env, pause_s):
    env.declare(*[f"shop.{number}" for number in range(8)])
    env.shortage = shortage = short(8 * KIB)
    for number in range(8):
        fill(env, f"shop.{number}")
        env.wait(pause_s)
    held = sum(queue.store.usage.fixed for queue in env.table.queues.values())
    assert shortage.allowance < held < shortage.reserve // 2
    assert env.put(b"x", **LATER).ids


def test_a_large_queue_does_not_stop_the_others_of_its_prefix(env):
    env.declare("shop.reports", "shop.mail")
    env.put(*[b"x"] * 200, name="shop.reports", **LATER)
    env.shortage = short(2 * KIB)
    assert not env.admits(put(b"x", name="shop.reports"))
    assert env.admits(put(b"x", name="shop.mail", **LATER))


def test_a_busy_queue_that_stays_short_stays_small(env):
    env.shortage = short(2 * KIB)
    for _ in range(50):
        assert env.put(b"x", ttl_us=900 * SECOND).ids
        env.ask()
        env.settle(ACK)


def test_a_plain_backlog_counts_only_with_its_index(env):
    env.shortage = short(16 * KIB)
    while not isinstance(refusal := env.put(*[b"x" * 100] * 100), Failure):
        env.wait(TALLY_S)
    store = env.table.queues["q"].store
    assert refusal.code is Code.FULL and "short of memory" in refusal.text
    assert store.bytes > 5 * 16 * KIB and store.usage.fixed < 18 * KIB


def test_a_refusal_names_the_queue_that_has_filled_the_memory():
    env = Node(memory_bytes=0)
    env.put(*[b"x"] * 300, **LATER)
    env.shortage = short(KIB)
    assert "holds" not in env.put(b"x").text, "other data has filled it"
    env.allowances.unused.set_limit(4 * KIB)
    assert "queue 'q' holds" in env.put(b"x").text


@pytest.mark.parametrize(
    ("shortage", "options", "total"),
    [(SHORT, LATER, 1), (short(100), LATER, 1), (EXHAUSTED, LATER, 1), (EXHAUSTED, {}, 1)],
)
def test_a_waiting_producer_hears_of_room_only_if_its_put_would_pass(env, shortage, options, total):
    env.shortage = shortage
    passes = env.admits(put(b"x" * total, **options))
    assert env.has_room("q", total) == passes
    assert env.stats().full == ("" if passes else "memory")
    env.wait(0.5)
    assert not env.notifications()
    env.shortage = None
    assert env.has_room("q", total)


# Leases


@pytest.mark.parametrize("options", [{}, {"ttl_us": 900 * SECOND}])
def test_a_queue_with_many_leases_goes_on_with_each_ack(env, options):
    env.put(*[b"x"] * 50, **options)
    env.shortage = SHORT
    assert [env.ask(), env.ask()] == [RATION, 0]
    assert (env.stats().held, env.stats().withheld) == (40, 40)
    env.settle(ACK, count=3)
    assert env.stats().held == 0
    assert env.ask() == 3


@pytest.mark.parametrize(
    ("limit", "free", "leases"),
    [(4 * KIB, 1, 50), (4 * KIB, -1, RATION), (4096 * KIB, -4096 * KIB, 50)],
    ids=["short", "large queue", "small queue"],
)
def test_the_operators_limit_holds_back_only_large_queues_once_it_is_exceeded(
    env, limit, free, leases
):
    env.put(*[b"x"] * 50, ttl_us=900 * SECOND)
    env.hear(MEMORY, limit, free=free)
    assert env.ask() == leases


def test_leases_in_flight_count(env):
    env.put(*[b"x"] * 50)
    env.stats()  # A read makes the new leader ready.
    env.shortage = SHORT
    for consumer in (1, 2, 3):
        env.send(update_credit(consumer, credit=8, waiting=8))
        env.turn(commit=False)
    env.rest()
    assert len(env.leases()) == RATION


def test_a_take_cannot_evade_the_ration(env):
    env.put(b"a", b"b")
    env.stats()
    assert env.request(Take("q", 1, 1))[0].count == 1
    env.shortage = SHORT
    assert env.request(Take("q", 2, 1))[0].count == 0


@pytest.mark.slow
@pytest.mark.parametrize(("queues", "each"), [(5, 2), (2 * RATION, 1)])
def test_the_queues_of_an_exhausted_node_share_one_ration(env, queues, each):
    names = list(env.table.queues)
    names += [f"tenant.{number}" for number in range(queues - len(names))]
    for name in names:
        env.declare(name)
        env.put(*[b"x"] * 5, name=name)
    env.shortage = EXHAUSTED
    assert [env.ask(name) for name in names] == [each] * queues
    while env.leases():
        env.settle(ACK)
        env.ask()
    assert env.stats().acked == 5


def test_dead_letters_hold_a_backlog_back_on_an_exhausted_node(env):
    env.put(*[b"x"] * 201)
    env.ask(count=200)
    env.settle(REJECTED)
    env.shortage = short(KIB, is_exhausted=True)
    assert env.ask() == 0
    assert "queue purge --dead" in diagnose(env.stats()).next_step
    env.request(Purge("q", dead=True))
    assert env.ask() == 1


@pytest.mark.parametrize("verb", [RELEASE, NACK])
@pytest.mark.parametrize("has_begun", [False, True])
def test_whatever_comes_back_from_a_lease_counts_towards_the_ration(env, verb, has_begun):
    env.put(*[b"x"] * 50)
    env.shortage = SHORT
    assert env.ask() == RATION
    if has_begun:
        env.send(Settle("q", tuple(Settlement(one.id, one.token, BEGIN) for one in env.leases())))
        env.turn()
        env.wait(0.2)
        env.port.responses.clear()
        assert all(one.begun for one in env.leases())
    env.settle(verb, argument_us=60 * SECOND)
    assert (env.ask(), env.stats().withheld) == (0, 40)
    assert "are due" in diagnose(env.stats()).next_step
    env.table.check()
    env.wait(61)
    assert env.ask() == RATION
    env.settle(ACK)
    assert env.ask() == RATION


def test_messages_that_were_put_with_a_delay_hold_no_others_back(env):
    env.put(*[b"x"] * 50, delay_us=60 * SECOND)
    env.put(*[b"x"] * 50)
    env.shortage = SHORT
    assert env.ask() == RATION


@pytest.fixture
def failing(env):
    """Holds back 40 messages, because too many others wait for a retry."""
    env.put(*[b"x"] * 50)
    env.shortage = SHORT
    env.ask()
    env.settle(NACK, argument_us=60 * SECOND)
    env.notifications()
    env.port.responses.clear()
    return env


def test_held_back_messages_are_reported_with_a_step_that_works(failing):
    assert failing.ask() == 0
    stats = failing.stats()
    assert (stats.ready, stats.held, stats.withheld) == (40, 40, 40)
    found = diagnose(stats)
    assert found.state == "held back" and "group" not in found.sentence
    assert "until the retries are due" in found.next_step
    (reason,) = held_back_queues({"node1": decode({"queue": failing.plugin.status()})})
    assert "hold back 40 ready messages; queue 'q'" in reason.message
    failing.wait(61)
    assert failing.ask() == RATION
    failing.settle(ACK)
    assert failing.stats().held == 0
    assert not held_back_queues({"node1": decode({"queue": failing.plugin.status()})})


def test_a_watcher_gets_an_offer_once_the_shortage_has_ended(failing):
    assert failing.request(WatchQueues(1, (("q", 0),)))[0].rows == ()
    failing.wait(RECHECK_S)
    assert not failing.notifications()
    failing.shortage = None
    failing.wait(RECHECK_S)
    assert [type(one) for _, one in failing.notifications()] == [Offered]
    assert not failing.plugin._dispatchers[1].held_back


# Keys, changes and schedules


def schedule(name="nightly", body=b"", queue="q", **row):
    return PutSchedule(queue, ScheduleRow(name, Row(body, **row), every_us=900 * SECOND))


def test_an_exhausted_node_allows_the_changes_that_need_no_memory(env):
    (delayed,) = env.put(b"x", **LATER).ids
    (plain,) = env.put(b"x").ids
    env.request(schedule(body=b"body"))
    env.shortage = EXHAUSTED
    assert env.admits(CancelMessages("q", (delayed, plain), "key"))
    assert env.admits(RescheduleMessages("q", (delayed, plain + 1), "key", SECOND))
    assert not env.admits(RescheduleMessages("q", (plain,), delay_us=SECOND))
    assert env.admits(schedule(body=b"same")) and env.admits(DeleteSchedule("q", "nightly"))
    assert not env.admits(schedule(body=b"longer"))
    assert not env.admits(schedule(headers=(("a", "b"),)))
    assert not env.admits(schedule("other"))


def test_schedules_obey_the_operators_limit():
    env = Node(memory_bytes=64 * KIB)
    results = [env.request(schedule(str(number), bytes(4_000)))[0] for number in range(20)]
    assert MEMORY in results[-1].text and 48 * KIB < env.used(MEMORY) <= 56 * KIB
    assert not isinstance(env.request(schedule("0", bytes(4_000)))[0], Failure)
    assert not isinstance(env.request(schedule(queue="short"))[0], Failure)


def test_many_dedup_ids_make_a_queue_large(env, monkeypatch):
    monkeypatch.setattr(holdings, "UNCOUNTED_DEDUP_BYTES", 4 * KIB)
    env.shortage = short(2 * KIB)
    for number in range(100):
        if isinstance(env.put(b"x", dedup_id=str(number)), Failure):
            break
        env.ask()
        env.settle(ACK)
    assert 4 * KIB < env.table.queues["q"].dedup.bytes <= 6 * KIB


def test_a_refused_delayed_put_does_not_keep_plain_ones_waiting(env):
    env.shortage = short(2 * KIB)
    assert not env.admits(put(*[b"x"] * 10, **LATER))
    assert env.admits(put(b"x"))
    assert env.request(WatchCondition("q", ROOM, 10, 10))[0].met


def test_only_a_small_queue_may_split_its_backlog_on_a_short_node(env):
    ids = env.put(*[b"x" * 100] * 400).ids
    env.wait(10)
    assert env.table.queues["q"].store.usage.sealed
    env.shortage = SHORT
    split = next(n for n in range(1, 400, 2) if not cancels(env, ids[n]))
    assert split > 1 and env.table.queues["q"].store.usage.fixed < ALLOWANCE + KIB
    assert not env.admits(RescheduleMessages("q", (ids[split],), delay_us=SECOND))
    assert not env.admits(schedule()) and env.admits(schedule(queue="short"))
    assert not env.admits(Put("q", (Row(b"x"),), key="key"))


@pytest.mark.slow
def test_a_short_node_still_cancels_by_key(env):
    for number in range(400):
        env.request(Put("q", (Row(b"x" * 100),), key=str(number)))
    env.wait(10)
    env.shortage = SHORT
    for number in range(1, 400, 2):
        assert env.request(CancelMessages("q", key=str(number)))[0].count == 1


def cancels(env, message):
    operation = CancelMessages("q", (message,))
    return env.admits(operation) and env.request(operation)[0].count


def test_delays_end_only_as_fast_as_a_short_node_leases(env):
    count = 3 * EXPIRIES_MAX
    env.put(*[b"x"] * count, delay_us=SECOND)
    env.put(b"x", name="short", delay_us=SECOND)
    env.shortage, store = SHORT, env.table.queues["q"].store
    env.wait(2)  # It also comes to rest.
    assert RATION <= store.ready <= EXPIRIES_MAX and env.table.queues["short"].store.ready
    assert env.ask() == RATION
    env.settle(ACK)
    env.shortage = None
    env.wait(2 * POSTPONED_US / SECOND)
    assert store.ready == count - RATION


def test_a_short_node_ends_the_delay_that_holds_up_a_group(env):
    env.put(b"first", group="g", delay_us=SECOND)
    env.put(*[b"x"] * RATION, group="g")
    env.shortage = SHORT
    env.wait(2)
    assert env.ask() == 1


@pytest.mark.slow
@pytest.mark.parametrize("noisy_delays", [0, 2 * STEP])
def test_a_short_node_ends_a_quiet_groups_delay_behind_a_noisy_backlog(env, noisy_delays):
    env.put(*[b"x"] * 2 * RATION, group="noisy")
    for _ in range(noisy_delays // STEP):
        env.put(*[b"x"] * STEP, group="noisy", delay_us=SECOND)
    first, second = env.put(b"a", b"b", group="quiet", delay_us=2 * SECOND).ids
    env.shortage, store = SHORT, env.table.queues["q"].store
    env.wait(3)
    for _ in range(6):
        env.wait(2 * POSTPONED_US / SECOND)
    assert first in store.waiting and second in store.delayed
    assert store.ready == 2 * RATION + 1


def test_many_quiet_groups_come_due_only_as_fast_as_a_short_node_leases(env):
    env.put(*[b"x"] * RATION, group="noisy")
    for number in range(3 * RATION):
        env.put(b"x", group=str(number), delay_us=SECOND)
    env.shortage = SHORT
    env.wait(2)
    env.wait(1)
    assert env.table.queues["q"].store.available == RATION


def test_a_retry_needs_room_only_to_add_more_than_a_nack(env, monkeypatch):
    env.request(Declare("q", QueueSettings()), put(bytes(100)))
    env.ask()
    (held,) = env.leases()
    monkeypatch.setattr(env.plugin.quotas, "refusal", lambda *_: Failure(Code.FULL))
    retries = [Retry("q", held.id, held.token, Row(bytes(size))) for size in (600, 601)]
    assert list(map(env.admits, retries)) == [True, False]
