"""The command `cache` as a shell runs it, against real nodes."""

from __future__ import annotations

import asyncio

import pytest

import coterie as package
from coterie.clients.cache.requests import request_all
from coterie.clients.core.cache.reads import ReadRequest
from coterie.protocols.mesi.messages import Read, ReadMany

from support.processes import until

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("through_node_cache", [False, True])
def test_reads_with_a_value_are_counted(cluster, client, name, through_node_cache):
    cache = client.cache(name)
    cache.set("present", b"")

    def counts():
        nodes = until(lambda: len(nodes := cache.stats()["nodes"]) == 3 and nodes, "all respond")
        cachers = [node["cacher"] for node in nodes.values()]
        reads = sum(one["hits"] + sum(one["misses"].values()) for one in cachers)
        return reads, sum(one["reads_with_value"] for one in cachers)

    async def read_through_node_cache():
        async with package.AsyncClient(cluster.endpoints) as reader:
            await reader.cache(name).size()  # finds the nodes
            for read in (
                Read(name, "present"),
                Read(name, "no"),
                ReadMany(name, ("present", "no")),
            ):
                await request_all(reader._driver, [ReadRequest(operation=read)])

    reads_before, with_value_before = counts()
    for _ in range(3):
        if through_node_cache:
            asyncio.run(read_through_node_cache())
        else:
            assert (cache.get("present"), cache.get("no")) == (b"", None)
            assert cache.get_many(["present", "no"]) == {"present": b""}
    reads, with_value = counts()
    assert (reads - reads_before, with_value - with_value_before) == (12, 6)
