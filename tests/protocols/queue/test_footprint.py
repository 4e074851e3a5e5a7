"""What a small queue takes of a node's memory, as Python measures it."""

import gc
import tracemalloc

import msgspec
import pytest

from coterie.protocols.plugin import FOREVER
from coterie.protocols.queue.delivery.timers import Timers
from coterie.protocols.queue.messages import (
    ACK,
    NACK,
    REJECTED,
    Declaration,
    DeclareSettings,
    Purge,
    Row,
    ScheduleRow,
    Settle,
    Settlement,
    SomeSettings,
)
from coterie.protocols.queue.state.groups import Groups
from coterie.protocols.queue.state.names import _PACKING, Names
from coterie.protocols.queue.state.packed.pages import PagedMap
from coterie.protocols.queue.state.records import QUEUE_BYTES, Record
from coterie.protocols.queue.state.schedules import Schedules
from coterie.protocols.queue.state.store import UNUSED
from coterie.protocols.queue.state.table import QueueTable
from coterie.protocols.queue.state.usage import Totals, Usage
from coterie.protocols.queue.trimming import IDLE_S

from support.control_group import restore
from support.queue_leader import Harness, put, update_credit
from support.queue_partition import SECOND

BODY = b"x" * 100
DECLARATION = Declaration(SomeSettings(max_deliveries=5), SomeSettings(visibility_us=10 * SECOND))


class Tenants(Harness):
    """Does the same to each of many queues, and keeps no history."""

    def __init__(self, count, monkeypatch):
        super().__init__()
        monkeypatch.setattr(QueueTable, "check", lambda _: None)  # It visits every queue.
        self.count = count

    def each(self, operation, client=7):
        """`operation` makes one from a queue's name."""
        self.send(*[operation(f"tenant.{number}") for number in range(self.count)], client=client)
        self.turn()
        self.rest()

    def rest(self):
        """Purges and recalls take up to a few turns for each queue."""
        for _ in range(3 * self.count):
            self.turn()
            if not self.port.proposals and (self.plugin.deadline() or FOREVER) > self.port.clock:
                break
        super().rest()

    def declare(self):
        self.each(lambda name: DeclareSettings(name, DECLARATION))

    def consume(self, verb, client=7, **settlement):
        def settle(name):
            leases = self.table.queues[name].store.leased.values()
            rows = [Settlement(one.id, one.token, verb, **settlement) for one in leases]
            return Settle(name, tuple(rows))

        self.each(lambda name: update_credit(queue=name, credit=9, waiting=9), client)
        self.each(lambda name: update_credit(queue=name, credit=0, waiting=0), client)
        self.each(settle, client)

    def idle(self, seconds=IDLE_S):
        for wait_s in (seconds, IDLE_S, IDLE_S, IDLE_S):
            self.pass_time(wait_s)
            self.turn()
            self.rest()

    def bytes_per_queue(self):
        """Leaves out the log, and the responses that a replica keeps for a while."""
        for history in (self.group.log, self.port.responses, self.port.notified):
            history.clear()
        gc.collect()
        return tracemalloc.get_traced_memory()[0] / self.count


@pytest.fixture
def traced():
    tracemalloc.start()
    yield
    tracemalloc.stop()


@pytest.mark.slow
def test_a_queue_with_one_message_is_small_on_its_leader(monkeypatch, traced):
    env = Tenants(2_000, monkeypatch)
    env.declare()
    env.each(lambda name: put(BODY, name=name))
    assert [queue.store.ready for queue in env.table.queues.values()] == [1] * env.count
    assert env.bytes_per_queue() < QUEUE_BYTES <= 4096


@pytest.mark.slow
def test_a_restored_queue_with_one_message_is_small(monkeypatch, request):
    env, restored = Tenants(2_000, monkeypatch), QueueTable()
    env.declare()
    env.each(lambda name: put(BODY, name=name))
    chunks = list(env.table.snapshot())
    request.getfixturevalue("traced")
    restore(restored, chunks)
    assert env.bytes_per_queue() < QUEUE_BYTES <= 4096
    assert list(restored.snapshot()) == chunks


@pytest.mark.slow
def test_a_queue_that_has_used_every_container_is_small_again(monkeypatch, traced):
    env = Tenants(500, monkeypatch)
    env.declare()
    for options in ({}, {"group": "g"}, {"ttl_us": 900 * SECOND}, {"dedup_id": "once"}):
        env.each(lambda name, options=options: put(BODY, name=name, **options))
    env.consume(NACK, argument_us=SECOND, reason="OSError: down")
    env.idle()
    env.consume(REJECTED, client=8, reason="why " * 100)
    env.each(lambda name: Purge(name, dead=True))
    env.each(lambda name: put(BODY, BODY, name=name))
    env.consume(ACK, client=9)
    env.idle(seconds=700)  # until the dedup ids have expired
    assert [queue.acked for queue in env.table.queues.values()] == [2] * env.count
    assert not env.table.shared.bytes
    assert env.bytes_per_queue() < QUEUE_BYTES <= 4096


def test_only_an_idle_queue_is_trimmed_and_then_costs_no_turn(monkeypatch):
    env = Tenants(1, monkeypatch)
    env.declare()
    store, containers = env.table.queues["tenant.0"].store, []
    for _ in range(8):
        env.each(lambda name: put(BODY, name=name, group="g"))
        env.consume(ACK)
        env.pass_time(IDLE_S / 2)
        env.rest()
        containers.append(store.waiting)
    assert all(one is containers[0] for one in containers)
    env.idle()
    assert store.waiting is UNUSED.records is not containers[0]
    assert env.plugin.deadline() is None


def groups_of(members):
    def build(usage, count):
        groups = Groups(usage)
        for number in range(count):
            record = Record((1 << 40) + number, Row(b"", group=f"tenant/{number // members}"), 0)
            group = groups.join(record, is_delayed=False)
            group.turn, group.offered, group.ready_bytes = record.id + 1, record.id, 1_000
        return groups

    return build


def keys_in_pages_of(entries):
    def build(usage, count):
        keys = Names(usage)
        keys.keys = PagedMap(_PACKING._replace(page_entries=entries), usage)
        for number in range(count):
            keys.add_key((1 << 40) + (number << 14), f"order/{number}")
        return keys

    return build


def schedules_on_a_leader(usage, count):
    schedules, timers, now_us = Schedules(usage), Timers(), 1 << 50
    for number in range(count):
        row = Row(BODY, headers=(("task", "report"),))
        sent = ScheduleRow(f"tenant/{number}", row, "30 2 * * *", "Europe/Berlin", 0, now_us)
        schedule = msgspec.msgpack.decode(msgspec.msgpack.encode(sent), type=ScheduleRow)
        schedules.declare(
            msgspec.structs.replace(schedule, last_id=now_us), now_us // 10**6, now_us + number
        )
        for retry_us in range(2):  # A timer's earlier time may stay in the heap.
            timers.set(("q", schedule.name), now_us + number - retry_us)
    return schedules, timers


@pytest.mark.parametrize(
    "build",
    [
        groups_of(1),
        groups_of(500),
        keys_in_pages_of(64),
        keys_in_pages_of(9_999),
        schedules_on_a_leader,
    ],
    ids=["groups", "members", "packed keys", "keys", "schedules"],
)
def test_the_accounts_cover_groups_keys_and_schedules(build, traced):
    usage, before = Usage(Totals()), tracemalloc.get_traced_memory()[0]
    built = build(usage, 1_500)
    measured = tracemalloc.get_traced_memory()[0] - before
    assert built and 0.95 * measured <= usage.fixed <= 1.5 * measured
