"""Packed records take little memory, and change no outcome."""

import gc
import random
import tracemalloc

import pytest

from coterie.protocols.queue.backlog import spilling
from coterie.protocols.queue.messages import REJECTED, Peek, Purge, Put, Row, Settlement
from coterie.protocols.queue.plugin import EXPIRIES_MAX
from coterie.protocols.queue.state import peeking
from coterie.protocols.queue.state.packed import pages, pairs
from coterie.protocols.versions import CLUSTER_VERSION

from support.backlog_leader import Leader
from support.queue_history import History
from support.queue_partition import SECOND, Partition

pytestmark = pytest.mark.slow

DAY = 86_400 * SECOND


@pytest.mark.parametrize(
    ("seed", "version", "digest"),
    [
        (0, 6, "6abb3ce020d7"),
        (1, 6, "fbd013ff6cc3"),
        (3, 5, "a335a5ac3382"),
        (4, 4, "22a4cf43d749"),
    ],
)
def test_results_and_snapshots_are_those_of_the_last_release(seed, version, digest):
    """The digests come from the same histories on cee929fc, which packs nothing."""
    assert History(seed, version).run(400) == digest


@pytest.mark.parametrize("seed", range(3))
def test_a_replica_that_never_packs_agrees(seed, monkeypatch):
    monkeypatch.setattr(pairs, "CHUNK", 4)
    history, digests = History(seed, CLUSTER_VERSION), []
    for _ in range(8):
        partition = history.partition
        snapshot, expected = partition.table.snapshot(), list(partition.table.snapshot())
        digests.append(history.run(25))
        assert list(snapshot) == expected
        history.partition.table.free_all()
        history.partition.table.check()
    assert history.partition.table.shared.packed
    monkeypatch.setattr(pages.PagedMap, "_pack_recent", lambda _: None)
    history = History(seed, CLUSTER_VERSION)
    assert [history.run(25) for _ in digests] == digests


KINDS = {
    "delayed": (75, lambda n, source: {"delay_us": source.randrange(30 * DAY)}),
    "due": (90, lambda n, source: {"delay_us": source.randrange(30 * DAY)}),
    "ttl": (90, lambda n, source: {"ttl_us": source.randrange(30 * DAY)}),
    "dead": (100, lambda n, source: {}),
    "one group": (120, lambda n, source: {"group": "all"}),
    "groups of ten": (170, lambda n, source: {"group": f"customer-{n % 300}"}),
    "own groups": (170, lambda n, source: {"group": f"{source.getrandbits(128):x}"}),
}
"""The most bytes that a message may take, and its options."""


@pytest.mark.parametrize("kind", KINDS)
def test_a_waiting_message_is_cheap_and_charged_what_it_takes(kind):
    (bytes_max, options), count = KINDS[kind], 3_000
    source, partition = random.Random(1), Partition()
    partition.moment.number, partition.moment.time_us = 10**8, 365 * DAY
    partition.declare()
    tracemalloc.start()
    try:
        for first in range(0, count, 100):
            rows = (Row(b"x" * 100, **options(first + n, source)) for n in range(100))
            partition.apply(Put("q", tuple(rows)))
            if kind == "dead":
                partition.settle_all([rejection(one) for one in partition.lease(100)])
            if first % 300 == 200:
                partition.apply(partition.sealing())
        partition.pass_time(31 * 86_400 if kind == "due" else 0)
        partition.disk.clear()
        pages._unpack.cache_clear()
        gc.collect()
        used = tracemalloc.get_traced_memory()[0]
    finally:
        tracemalloc.stop()
    charged = partition.table.shared.memory
    assert partition.queue().store.count == count
    assert charged <= bytes_max * count
    assert 0.7 * charged < used < 1.3 * charged + 30_000
    assert partition.twin().table.shared.memory < 1.2 * charged
    partition.apply(Purge("q", dead=kind == "dead"))
    partition.table.free_all()
    assert partition.table.shared.memory == partition.table.shared.packed == 0


def rejection(record):
    return Settlement(record.id, record.token, REJECTED, 0, f"bad order: {record.id % 99_991}")


def test_bodies_make_room_for_packed_records():
    env = Leader()
    shared = env.table.shared
    env.put(*[b"x"] * 10, delay_us=DAY)
    assert shared.resident
    env.put(*[b"x"] * 200, delay_us=DAY)
    env.put(*[b"x"] * 10, delay_us=DAY)
    assert not shared.resident


def test_a_flood_of_due_messages_holds_up_no_other_queue():
    partition = Partition()
    for name in ("q", "delay", "ttl"):
        partition.declare(name)
    flood = partition.put(*[b""] * 500, delay_us=SECOND).ids
    partition.put(b"", name="delay", delay_us=2 * SECOND)
    partition.put(b"", name="ttl", ttl_us=2 * SECOND)
    partition.apply(partition.sealing())
    partition.pass_time(3, expire=False)
    rows = partition.table.passed(partition.moment.time_us, 10)
    assert {name for name, _, _ in rows} == {"q", "delay", "ttl"}
    assert tuple(message for name, message, _ in rows if name == "q") == flood[:8]


@pytest.mark.parametrize("live", [{}, {"ttl_us": DAY}, {"group": "g", "priority": -1}])
def test_a_peek_passes_over_expired_messages_without_unpacking_them(monkeypatch, live):
    monkeypatch.setattr(peeking, "PEEK_SCAN_MAX", 10)
    monkeypatch.setattr(pairs, "CHUNK", 16)
    partition = Partition()
    partition.declare()
    expected = partition.put(b"first", ttl_us=SECOND + 1).ids
    partition.put(*[b""] * 500, ttl_us=SECOND)
    expected += partition.put(b"last", **live).ids
    partition.apply(partition.sealing())
    partition.pass_time(1, expire=False)
    pages._unpack.cache_clear()
    assert tuple(row.id for row in partition.peek(Peek("q", 5)).messages) == expected
    assert pages._unpack.cache_info().misses <= 2


@pytest.mark.parametrize(
    ("version", "flood", "removed"), [(7, 3_000, 180), (7, 999, 999), (6, 3_000, 3_000)]
)
def test_the_leases_of_many_workers_do_not_each_work_through_a_mass_expiry(version, flood, removed):
    partition = Partition()
    partition.moment.cluster_version = version
    partition.declare()
    partition.put(*[b""] * flood, ttl_us=SECOND)
    partition.put(b"live")
    partition.pass_time(2, expire=False)
    got = [body for client in range(20) for body in partition.bodies(1, client=client)]
    assert partition.queue().expired == removed
    partition.pass_time(0)
    assert got + partition.bodies() == [b"live"]


def test_partitions_share_the_expiries_of_a_turn():
    env, proposed = Leader(), []
    env.put(*[b""] * 300, delay_us=SECOND)
    for group in (2, 3, 4):  # The port gives each the same table.
        env.plugin.on_leader(group, "node1", 7)
    env.port.propose = lambda group, command, token: proposed.extend(command.operations)
    env.pass_time(2)
    env.plugin.on_deadline()
    assert [len(expire.rows) for expire in proposed] == [EXPIRIES_MAX // 4] * 4


@pytest.mark.parametrize(("count", "left"), [(30, 20), (100, 0)])
def test_a_seal_takes_few_records_unless_it_is_behind(monkeypatch, count, left):
    monkeypatch.setattr(spilling, "RECORDS_MAX", 10)
    env = Leader()
    env.put(*[b""] * count, delay_us=DAY)
    assert len(env.table.queues["q"].store.usage.unsealed) == left


def test_the_soonest_messages_are_listed_in_order_across_pages():
    source, partition, expected = random.Random(1), Partition(), []
    partition.declare()
    for number in range(200):
        delay_us = source.randint(1, 20) * SECOND
        expected.append((delay_us, *partition.put(b"x", delay_us=delay_us).ids))
        if number == 150:
            partition.apply(partition.sealing())
    listed, after = [], 0
    while after or not listed:
        page = partition.peek(Peek("q", 7, delayed=after, soonest=True))
        listed += [row.id for row in page.messages]
        after = page.next_delayed
    assert listed == [message for _, message in sorted(expected)]


def test_a_file_knows_the_queues_of_its_rows():
    partition = Partition()
    for name, count in (("a", 300), ("empty", 0), ("b", 10)):
        partition.declare(name)
        partition.put(*[b"x"] * count, name=name, ttl_us=DAY)
    partition.apply(partition.sealing())
    partition.settle("ack", partition.lease(name="b")[0], "b")
    for replica in (partition, partition.twin()):
        (use,) = replica.table.shared.files.uses.values()
        assert use.count_by_queue([0]) == {"a": 256}
        assert use.count_by_queue([1]) == {"a": 44, "b": 9}
