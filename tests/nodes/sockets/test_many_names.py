"""Monitoring is complete when a node has too many names to visit in one turn."""

import asyncio
import json
import urllib.request

import pytest

from coterie.nodes.admin.status import collect

from support.clusters import new_cluster

NAMES = 1_100


async def create(cluster):
    async with cluster.async_client() as client:
        for first in range(0, NAMES, 100):
            names = [f"tenant-{n}" for n in range(first, first + 100)]
            await asyncio.gather(*(client.queue(name).put(b"job") for name in names))
            await asyncio.gather(*(client.cache(name).set("k", b"v") for name in names))


@pytest.mark.slow
def test_status_metrics_and_the_dashboard_count_every_name():
    def get(path):
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with opener.open(cluster.http[0] + path) as response:
            return json.load(response)

    with new_cluster(1, partitions=1) as cluster, cluster.client() as client:
        asyncio.run(create(cluster))
        assert get("/health")["status"] == "healthy"
        client.queue("tenant-0").put(b"job")  # Figures from /health would lack it.
        ((_, _, report),) = collect(cluster.endpoints).nodes
        assert report.queue.ready == NAMES + 1
        client.queue("tenant-0").put(b"job")
        assert get("/metrics")["protocols"]["queue"]["ready"] == NAMES + 2
        assert get("/api/queues")["total"] == get("/api/caches")["total"] == NAMES
