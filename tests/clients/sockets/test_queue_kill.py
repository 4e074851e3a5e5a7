"""A queue's primary killed, stopped and moved, under producers and consumers."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

import coterie
from coterie.clients.core.queues.prefetch import PREFETCH_MAX
from coterie.nodes.admin.administration import Administration

from support.clusters import new_cluster
from support.processes import until
from support.queue_traffic import CONSUMERS, HANDS, Traffic, under_traffic

pytestmark = pytest.mark.slow

IN_LEASE = CONSUMERS * (HANDS + PREFETCH_MAX)


@pytest.fixture
def own() -> Iterator[coterie.LocalCluster]:
    """A cluster of the test's own: a node is added to it."""
    with new_cluster(3) as cluster:
        yield cluster


def primary(cluster: coterie.LocalCluster, name: str) -> int:
    """The index of the node that leads a queue's partition."""
    with cluster.client() as client:
        partition = client.queue(name).stats()["partition"]
    return cluster.leader(partition)


def check_traffic(traffic: Traffic) -> None:
    assert traffic.lost == set()
    assert traffic.invented == set()
    assert traffic.after_ack == []
    assert traffic.redelivered <= IN_LEASE
    assert len(traffic.confirmed) > 500


def test_nothing_is_lost_when_the_primary_is_killed(whole: coterie.LocalCluster) -> None:
    async def trouble(traffic: Traffic) -> None:
        for _ in range(3):
            index = await asyncio.to_thread(primary, whole, "orders")
            await asyncio.to_thread(whole.kill, index)
            await traffic.make_progress()
            await asyncio.to_thread(whole.restart, index)

    check_traffic(asyncio.run(under_traffic(whole, "orders", trouble)))


def test_a_paused_primary_acks_nothing_when_it_wakes(whole: coterie.LocalCluster) -> None:
    """It is deposed meanwhile: neither a put nor an ack comes through at it (T4)."""

    async def trouble(traffic: Traffic) -> None:
        for _ in range(2):
            index = await asyncio.to_thread(primary, whole, "paused")
            await asyncio.to_thread(whole.pause, index)
            await traffic.make_progress()
            await asyncio.to_thread(whole.resume, index)
            await traffic.make_progress()

    check_traffic(asyncio.run(under_traffic(whole, "paused", trouble)))


def test_queue_and_content_outlive_the_death_of_all_nodes(whole: coterie.LocalCluster) -> None:
    with whole.client(timeout=30.0) as client:
        queue = client.queue("outlives", visibility=600.0)
        queue.put_many([b"%d" % number for number in range(100)])
        held = queue.get()
        queue.get().ack()
        for _ in range(2):
            with ThreadPoolExecutor(3) as pool:
                list(pool.map(whole.kill, range(3)))
                list(pool.map(whole.restart, range(3)))
            until(lambda: queue.qsize() == 98, "all is still there")
        held.ack()
        assert queue.stats()["acked"] == 2
        assert [message.body for message in queue.get_many(3)] == [b"2", b"3", b"4"]


def test_a_fourth_node_comes_under_load(own: coterie.LocalCluster) -> None:
    async def trouble(traffic: Traffic) -> None:
        await asyncio.to_thread(own.add_node)

        def moved() -> bool:
            with Administration(own.endpoints) as administration:
                return administration.ring().remaining == 0

        await asyncio.to_thread(until, moved, "all partitions are in their places", 90.0)

    check_traffic(asyncio.run(under_traffic(own, "orders", trouble)))
