"""Purging dead letters, and their retention."""

from __future__ import annotations

import pytest

from coterie.protocols.errors import Code
from coterie.protocols.queue.messages import (
    REJECTED,
    Configure,
    Declare,
    DeleteQueue,
    Expire,
    Purge,
    QueueSettings,
    Redrive,
    Settlement,
)
from coterie.protocols.queue.state.records import STEP

from support.queue_leader import Harness
from support.queue_partition import SECOND, Partition


@pytest.fixture
def partition() -> Partition:
    partition = Partition()
    partition.apply(Declare("q", QueueSettings(), dead_retention_us=10 * SECOND))
    return partition


def reject(partition: Partition, *bodies: bytes) -> None:
    partition.put(*bodies)
    while leased := partition.lease(STEP):
        partition.settle_all([Settlement(one.id, one.token, REJECTED) for one in leased])


def dead(partition: Partition) -> list[bytes]:
    partition.table.check()
    return [record.row.body for record in partition.queue().store.dead.values()]


def test_a_dead_purge_frees_only_the_dead_letters(partition: Partition) -> None:
    reject(partition, b"a", b"b")
    partition.apply(partition.sealing())
    partition.put(b"leased", b"ready")
    partition.put(b"delayed", delay_us=SECOND)
    partition.lease()
    assert partition.apply(Purge("q", dead=True)).count == 2
    while partition.table.has_garbage:
        partition.table.free()
    stats = partition.queue().stats(0)
    assert (stats.ready, stats.delayed, stats.leased, dead(partition)) == (1, 1, 1, [])
    assert not partition.table.shared.files.uses


def test_the_retention_counts_from_each_death_also_after_a_snapshot(partition: Partition) -> None:
    partition.put(b"old", b"new")
    old, new = partition.lease(2)
    partition.settle("reject", new)
    partition.pass_time(5)
    partition.settle("reject", old)
    for replica in (partition.twin(), partition):
        replica.pass_time(4.9)
        assert dead(replica) == [b"new", b"old"]
        replica.pass_time(0.2)
        assert dead(replica) == [b"old"]
        replica.pass_time(5)
        assert (dead(replica), replica.queue().expired) == ([], 2)
        assert not replica.table.deadlines_pending()


def test_the_retention_counts_outages_and_expires_in_steps(partition: Partition) -> None:
    reject(partition, *[b"x"] * (STEP + 1))
    moment = partition.moment
    moment.outage_us = 11 * SECOND
    assert partition.table.next_deadline_us(moment.outage_us) < moment.time_us
    partition.apply(Expire(partition.table.passed(moment.time_us, 256, moment.outage_us)))
    assert dead(partition) == [b"x"]


@pytest.mark.parametrize("version", [3, 4])
def test_dead_letters_stay_until_a_retention_is_set(version: int) -> None:
    partition = Partition()
    partition.moment.cluster_version = version
    partition.declare()
    reject(partition, b"a")
    partition.moment.cluster_version = 4
    partition.pass_time(1_000)
    partition.apply(Configure("q", dead_retention_us=1_010 * SECOND))
    partition.pass_time(9)
    assert dead(partition) == [b"a"]
    partition.pass_time(2)
    assert dead(partition) == []


@pytest.mark.parametrize("change", [Configure("q", dead_retention_us=0), Redrive("q")])
def test_an_overtaken_expiry_deletes_nothing(
    partition: Partition, change: Configure | Redrive
) -> None:
    reject(partition, b"a")
    partition.pass_time(11, expire=False)
    (row,) = partition.table.passed(partition.moment.time_us, 256)
    partition.apply(change)
    partition.apply(Expire((row,)))
    assert partition.queue().store.count == 1


def test_a_deleted_queue_leaves_no_timer(partition: Partition) -> None:
    reject(partition, b"a")
    partition.apply(DeleteQueue("q"))
    assert not partition.table.deadlines_pending()


def test_an_old_client_configures_without_erasing_the_retention(partition: Partition) -> None:
    before = partition.declare().settings
    wanted = QueueSettings(max_length=5)
    assert partition.apply(Configure("q", wanted, before=before)).settings == wanted
    assert partition.queue().stats(0).dead_retention_us == 10 * SECOND


@pytest.mark.parametrize("retention_us", [-1, 1 << 62])
def test_a_retention_out_of_range_is_refused(retention_us: int) -> None:
    declare = Declare("q", QueueSettings(), retention_us)
    results = Harness().request(declare, Configure("q", dead_retention_us=retention_us))
    assert [result.code for result in results] == [Code.MALFORMED] * 2
