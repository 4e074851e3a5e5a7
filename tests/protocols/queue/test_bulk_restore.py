"""A restore in bulk gives the state that one record at a time would, and leaves nothing to do."""

import random

import pytest

from coterie.protocols.queue.messages import REJECTED, Put, Row, Settlement
from coterie.protocols.queue.state import snapshot
from coterie.protocols.queue.state.packed import pages, pairs
from coterie.protocols.queue.state.table import QueueTable
from coterie.protocols.versions import CLUSTER_VERSION

from support.queue_history import History
from support.queue_partition import SECOND, Partition

DAY = 86_400 * SECOND
COUNT = 2_500

OPTIONS = {
    "delayed": lambda n, source: {"delay_us": DAY + n // 100 * 7 % 25 * SECOND},
    "delayed at random": lambda n, source: {"delay_us": source.randrange(1, DAY)},
    "ttl": lambda n, source: {"ttl_us": source.randrange(DAY, 2 * DAY), "priority": n % 3},
    "some groups": lambda n, source: {"ttl_us": DAY, "group": "g" * (n == 1_500)},
    "some delayed groups": lambda n, source: {"delay_us": DAY, "group": "g" * (n == 1_500)},
}
REASONS = {
    "dead": lambda source: f"row {source.randrange(COUNT)} is invalid",
    "dead with notes": lambda source: f"invalid: {source.randbytes(200).hex()}",
}


def filled(kind):
    source, partition = random.Random(1), Partition()
    partition.moment.cluster_version = CLUSTER_VERSION
    partition.declare()
    options = OPTIONS.get(kind, lambda *_: {})
    for first in range(0, COUNT, 100):
        rows = [Row(b"x" * (n % 50), **options(n, source)) for n in range(first, first + 100)]
        partition.apply(Put("q", tuple(rows)))
        if kind in REASONS:
            leased = partition.lease(100)
            reason = REASONS[kind]
            partition.settle_all(
                [Settlement(one.id, one.token, REJECTED, 0, reason(source)) for one in leased]
            )
        partition.apply(partition.sealing())
    return partition


@pytest.mark.slow
@pytest.mark.parametrize("kind", [*OPTIONS, *REASONS])
def test_every_chunk_leaves_a_whole_state(kind, monkeypatch):
    """So no step at the end has to sort, or to hold a second copy."""
    monkeypatch.setattr(pairs, "CHUNK", 16)
    original = filled(kind).table
    chunks = list(original.snapshot())
    assert len(chunks) > 1
    copy = QueueTable()
    for chunk in chunks:
        copy.restore(chunk)
        store = copy.queues["q"].store
        assert store.delays.entries.count == store.delayed.count
        assert store.ttls.entries.count == store.ready_times.count == store.waiting.count
        assert store.dead_order.count == store.dead.count
        assert sum(count for _, count in store.causes.labels) == store.causes.dead.count
    copy.restored()
    copy.check()
    assert list(copy.snapshot()) == chunks
    assert list(store.causes.labels) == list(original.queues["q"].store.causes.labels)
    assert copy.footprint() < 1.05 * original.footprint()


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["delayed", "ttl", "dead", "dead with notes"])
def test_most_records_are_added_as_whole_pages(kind, monkeypatch):
    partition, added = filled(kind), []
    add = pages.PagedMap.add
    monkeypatch.setattr(pages.PagedMap, "add", lambda *entry: added.append(add(*entry)))
    twin = partition.twin()
    store = twin.queue().store
    assert len(added) < (store.count + store.notes.count + store.causes.dead.count) / 2


def test_restored_suspects_stay_apart():
    partition = Partition()
    partition.moment.cluster_version = CLUSTER_VERSION
    partition.declare(max_deliveries=2)
    partition.apply(Put("q", (Row(b"x"),) * 20))
    partition.lease(20)
    partition.pass_time(3_600)
    partition.apply(partition.sealing())
    assert len(partition.twin().queue().store.suspects) == 20


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_a_replica_that_restores_one_by_one_agrees(seed, monkeypatch):
    def digest(bulk_min):
        monkeypatch.setattr(snapshot, "BULK_MIN", bulk_min)
        history = History(seed, CLUSTER_VERSION)
        for _ in range(15):
            history.run(20)
            history.partition = history.partition.twin()
            history.partition.table.check()
        return history.run(20)

    assert digest(bulk_min=1) == digest(bulk_min=1 << 30)
