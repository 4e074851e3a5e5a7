"""Lists caches, and shows who holds a key. Neither reads a value, so no line changes state."""

from __future__ import annotations

from itertools import zip_longest
from typing import Literal

import msgspec

from ....clients.cache.requests import partitions
from ....clients.cache.settings import CacheInfo, list_caches
from ....clients.cache.stats import query_nodes
from ....clients.core.core import Call
from ....clients.errors import expect
from ....protocols.mesi.messages import READS_MAX, Inspect, Inspected
from ....protocols.users.rules import CACHE, Rights
from ..cluster import Cluster
from .listing import Listing, Shared, select
from .locks import LocalReplica
from .queries import Named, view


class CacheListing(Listing):
    sort: Literal["name", "keys", "memory_bytes", "evictions"] = "name"


class KeyQuery(Named):
    key: str


class CacheRow(msgspec.Struct):
    """Sizes are those of one copy."""

    name: str
    durable: bool
    max_bytes: int | None
    keys: int
    bytes: int
    memory_bytes: int
    evictions: int


class CachePage(msgspec.Struct):
    items: list[CacheRow]
    total: int


class LineHolder(msgspec.Struct):
    """A node reports its own `state`. A client's is the one that the home granted it."""

    name: str
    kind: Literal["node", "client"]
    state: str
    version: int | None = None


class LineStates(msgspec.Struct):
    """`writing`: a write waits for holders to drop their copies."""

    home: str
    writing: bool
    holders: list[LineHolder]


async def read_caches(cluster: Cluster) -> tuple[dict[str, CacheInfo], int]:
    caches: dict[str, CacheInfo] = {}
    while True:
        found = await list_caches(cluster.driver, next(reversed(caches), ""), READS_MAX)
        caches |= {cache.name: cache for cache in found}
        if len(found) < READS_MAX:
            return caches, len(caches) * len(await partitions(cluster.driver))


class CacheViews:
    def __init__(
        self, cluster: Cluster, caches: Shared[dict[str, CacheInfo]], replica: LocalReplica
    ) -> None:
        self._cluster = cluster
        self._caches = caches
        self._replica = replica

    @view("GET /api/caches")
    async def page(self, query: CacheListing, rights: Rights) -> CachePage:
        """Search, sort and page caches."""
        caches = await self._caches.get()
        value = None if query.sort == "name" else lambda name: getattr(caches[name], query.sort)
        page, total = await select(list(caches), value, query, rights, CACHE)
        return CachePage([CacheRow(*caches[name]) for name in page], total)

    @view("GET /api/cache/line")
    async def line(self, query: KeyQuery, rights: Rights) -> LineStates:
        """A key's MESI state at each holder."""
        driver, inspect = self._cluster.driver, Inspect(query.name, query.key)
        call = Call("mesi", inspect, key=f"{query.name}/{query.key}")
        home = expect(await driver.request(call), Inspected)
        nodes = {n.node: n for n in await query_nodes(driver, inspect) if isinstance(n, Inspected)}
        holders = [
            LineHolder(name, "node", node.state, node.version or None)
            for name, node in sorted(nodes.items())
        ]
        sessions = self._replica.sessions
        for holder, state in zip_longest(home.holders, home.states, fillvalue="?"):
            if holder.isdigit():  # a client id
                name = sessions.name_of(sessions.by_client.get(int(holder), 0))
                holders.append(LineHolder(name or f"client {int(holder):x}", "client", state))
        return LineStates(home.node, home.writing, holders)
