"""Cache statistics and line states. Nodes that do not respond promptly are left out."""

from __future__ import annotations

import asyncio
import json
from typing import Any

from ...protocols.mesi import messages as mesi
from ...protocols.mesi.cacher import Cacher
from ...protocols.plugin import Query
from ..core.cache.plugin import CacheClientPlugin
from ..core.cache.reads import ReadRequest
from ..errors import Busy, CoterieError, expect
from ..runtime.driver import Driver
from .requests import broadcast, partitions, request_all


async def query_nodes(driver: Driver, query: Query) -> list[Any]:
    """Query every node and return the responses that arrive."""
    await partitions(driver)  # also discovers the nodes
    core = driver.core
    assert core is not None
    calls = [ReadRequest(operation=query, node=node) for node in core.nodes.distinct()]
    results = await request_all(driver, calls)
    for call in calls:
        if isinstance(call.result, Busy):  # The client has refused it, and not the node.
            raise call.result
    return [result for result in results if not isinstance(result, CoterieError)]


async def cluster_stats(driver: Driver, cache: str) -> dict[str, Any]:
    """See `AsyncCache.stats`."""
    sizes = [expect(size, mesi.Sized) for size in await broadcast(driver, mesi.Size(cache))]
    response = await query_nodes(driver, mesi.GetCacheStats())
    nodes = {
        one.node: json.loads(one.status) for one in response if isinstance(one, mesi.CacheStats)
    }
    cacher = driver.plugin(CacheClientPlugin).cacher
    near = await _near_status(cacher) if cacher is not None else None
    return {
        "keys": sum(sized.count for sized in sizes),
        "bytes": sum(sized.bytes for sized in sizes),
        "near": None if near is None else {**near, "hit_rate": hit_rate(near)},
        "nodes": dict(sorted(nodes.items())),
    }


async def _near_status(cacher: Cacher) -> dict[str, Any]:
    states = []
    for counts in cacher.lines.by_state():
        states.append(counts)
        await asyncio.sleep(0)  # Keepalives and write-backs run on this loop.
    return cacher.status(states)


def hit_rate(status: dict[str, Any]) -> float:
    hits, misses = status["hits"], sum(status["misses"].values())
    return round(hits / (hits + misses), 4) if hits + misses else 0.0


async def line_states(
    driver: Driver, cache: str, key: str
) -> tuple[dict[str, str], dict[str, Any]]:
    """Return a line's MESI state by node, and its home's directory entry."""
    states: dict[str, str] = {}
    home: dict[str, Any] = {}
    for response in await query_nodes(driver, mesi.Inspect(cache, key)):
        if isinstance(response, mesi.Inspected):
            states[response.node] = response.state
            if response.term > home.get("term", 0):
                home = {
                    "node": response.node,
                    "term": response.term,
                    "holders": dict(zip(response.holders, response.states, strict=True)),
                    "writing": response.writing,
                }
    return dict(sorted(states.items())), home
