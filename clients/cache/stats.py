"""What a cache tells of itself: its keys, how its cachers do, and where a line is held.

The law: it only looks. A node that is silent is left out, and nobody waits for it for long.
"""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

from ...protocols.mesi import messages as mesi
from ...protocols.plugin import Query
from ..core.reads import ReadRequest
from ..errors import CoterieError

if TYPE_CHECKING:
    from .requests import Asking


async def ask_nodes(cache: Asking, query: Query) -> list[Any]:
    """What each node answers that does."""
    await cache.groups()  # by then the nodes are known
    core = cache._driver.core
    assert core is not None
    calls = [ReadRequest(operation=query, node=node) for node in core.nodes.distinct()]
    return [r for r in await cache.ask_all(calls) if not isinstance(r, CoterieError)]


async def cluster_stats(cache: Asking) -> dict[str, Any]:
    """See `AsyncCache.stats`."""
    sizes = await cache.ask_everywhere(mesi.Size(cache.name))
    told = await ask_nodes(cache, mesi.Report())
    nodes = {one.node: json.loads(one.status) for one in told if isinstance(one, mesi.Reported)}
    cacher = cache._driver.caches().cacher
    near = cacher.status() if cacher is not None else None
    return {
        "keys": sum(sized.count for sized in sizes),
        "bytes": sum(sized.bytes for sized in sizes),
        "near": None if near is None else {**near, "hit_rate": hit_rate(near)},
        "nodes": dict(sorted(nodes.items())),
    }


def hit_rate(status: dict[str, Any]) -> float:
    """The part of reads that a cacher answered by a line it had; 0 of none."""
    hits, misses = status["hits"], sum(status["misses"].values())
    return round(hits / (hits + misses), 4) if hits + misses else 0.0


async def line_states(cache: Asking, key: str) -> tuple[dict[str, str], dict[str, Any]]:
    """The MESI letter of a line at each node, by name; and what its home knows: its node, term,
    version, the cachers that hold it, and whether it is being written."""
    states: dict[str, str] = {}
    home: dict[str, Any] = {}
    for told in await ask_nodes(cache, mesi.Inspect(cache.name, key)):
        if isinstance(told, mesi.Inspected):
            states[told.node] = told.state
            if told.term > home.get("term", 0):
                home = {
                    "node": told.node,
                    "term": told.term,
                    "holders": list(told.holders),
                    "writing": told.writing,
                }
    return dict(sorted(states.items())), home
