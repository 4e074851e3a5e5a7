"""What the state machines show between a recorded outage and the entries that expire things."""

import msgspec
import pytest

from coterie.protocols.mesi import messages as mesi
from coterie.protocols.mesi.state.machine import CacheMachine
from coterie.protocols.queue.messages import Expire, Peek
from coterie.protocols.queue.state.records import STEP
from coterie.protocols.records import NOOP, ClockMark, Entry
from coterie.protocols.replica.commands import CommandCodec
from coterie.protocols.replica.replica import Replica
from coterie.protocols.replica.restoring import restore

from support.queue_partition import SECOND, Partition

MARK = ClockMark(60 * SECOND, ((11, 5), (12, -5)))


def empty():
    return Replica(1, {"mesi": CacheMachine()}, CommandCodec({}))


@pytest.fixture
def replica():
    replica = empty()
    replica.moment.number = 1
    replica.machines["mesi"].apply(replica.moment, mesi.Set("c", "k", b"5", SECOND))
    replica.apply(Entry(1, 1, 0, NOOP, msgspec.msgpack.encode(MARK)))
    return replica


@pytest.mark.parametrize(
    "operation",
    [
        mesi.Add("c", "k", b"v"),
        mesi.Cas("c", "k", b"v", 1),
        mesi.Delete("c", "k"),
        mesi.Take("c", "k"),
        mesi.Increment("c", "k", 1),
        mesi.Touch("c", "k", SECOND),
    ],
)
def test_an_overdue_value_is_absent(replica, operation):
    expected = CacheMachine().apply(replica.moment, operation)
    assert replica.machines["mesi"].apply(replica.moment, operation) == expected
    replica.check()


def test_version_1_keeps_a_value_until_an_entry_expires_it(replica):
    replica.moment.cluster_version = 1
    assert replica.machines["mesi"].lookup(("c", "k")).value == b"5"


def test_a_snapshot_keeps_the_mark(replica):
    twin = empty()
    restore(twin, replica.snapshot(1, 0, b""))
    assert (twin.clock_mark, twin.moment.real_time_us) == (MARK, 60 * SECOND)
    assert twin.machines["mesi"].lookup(("c", "k")) is None


def test_overdue_messages_are_skipped_in_bounded_steps():
    partition = Partition()
    partition.declare()
    partition.put(*[b"old"] * (STEP + 1), ttl_us=SECOND)
    partition.put(b"kept")
    partition.moment.outage_us = 60 * SECOND
    assert [seen.body for seen in partition.query(Peek("q", 5)).messages] == [b"kept"]
    assert [partition.bodies(), partition.bodies()] == [[], [b"kept"]]
    assert partition.queue().expired == STEP + 1
    partition.table.check()


def test_leases_and_deduplication_do_not_count_an_outage():
    partition = Partition()
    partition.declare()
    stored = partition.put(b"m", dedup_id="once")
    (held,) = partition.lease()
    moment = partition.moment
    moment.outage_us = 86_400 * SECOND
    assert not partition.table.passed(moment.time_us, 9, moment.outage_us)
    assert not partition.apply(Expire((("q", held.id, held.due_us),))).count
    assert partition.put(b"m", dedup_id="once") == stored
    partition.settle("nack", held, argument_us=SECOND)
    assert not partition.table.passed(moment.time_us, 9, moment.outage_us)
    assert partition.table.passed(moment.time_us + 2 * SECOND, 9, moment.outage_us)
