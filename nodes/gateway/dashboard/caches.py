"""Lists caches, and shows who holds a key. Watching a key changes no line's state."""

from __future__ import annotations

import asyncio
from functools import partial
from itertools import zip_longest
from typing import Literal

import msgspec

from ....clients.cache.requests import partitions
from ....clients.cache.settings import CacheInfo
from ....clients.cache.stats import query_nodes
from ....clients.core.core import Call
from ....clients.errors import CoterieError, expect
from ....protocols.mesi.messages import (
    READS_MAX,
    CacheList,
    CacheUsage,
    GetTtl,
    Inspect,
    Inspected,
    ListCaches,
    Ttl,
)
from ....protocols.users.rules import CACHE, Rights
from ..cluster import Cluster
from ..routes.queries import Named, view
from .listing import Listing, Pages, Shared, select
from .locks import LocalReplica
from .previews import PREVIEW_BYTES, preview

TTL_WAIT_S = 1.0
"""A key's holders must show even while its store is down."""


class CacheListing(Listing):
    sort: Literal["name", "keys", "memory_bytes", "evictions"] = "name"
    name: str = ""


class KeyQuery(Named):
    key: str
    value: bool = False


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


class ValuePreview(msgspec.Struct):
    """The start of a value. `text` is base64 if it is `binary`."""

    text: str
    binary: bool
    size: int
    truncated: bool


class LineStates(msgspec.Struct):
    """`writing`: a write waits for holders to drop their copies.

    `exists` is None if it is unknown, as while a write-back cache owns the key. `ttl` is in
    seconds, and None for a key that does not expire. `incomplete` names the members that did not
    report their state.
    """

    home: str
    writing: bool
    holders: list[LineHolder]
    exists: bool | None = None
    ttl: float | None = None
    value: ValuePreview | None = None
    incomplete: list[str] = []


async def read_caches(cluster: Cluster) -> tuple[dict[str, CacheInfo], int]:
    caches: dict[str, CacheInfo] = {}
    driver, pages = cluster.driver, Pages()

    async def read_partition(group: int) -> None:
        after = ""
        while True:
            call = Call("mesi", ListCaches(after, READS_MAX), group=group)
            found = expect(await pages.read(partial(driver.request, call, True)), CacheList).caches
            for usage in found:
                caches[usage.cache] = _add(caches.get(usage.cache), usage)
            if len(found) < READS_MAX:
                return
            after = found[-1].cache

    groups = await partitions(driver)
    await asyncio.gather(*map(read_partition, groups))
    return caches, len(caches) * len(groups)


def _add(total: CacheInfo | None, part: CacheUsage) -> CacheInfo:
    sums = [getattr(part, field) + getattr(total, field, 0) for field in CacheInfo._fields[3:]]
    return CacheInfo(part.cache, part.durable, part.max_bytes or None, *sums)


class CacheViews:
    def __init__(
        self, cluster: Cluster, caches: Shared[dict[str, CacheInfo]], replica: LocalReplica
    ) -> None:
        self._cluster = cluster
        self._caches = caches
        self._replica = replica

    @view("GET /api/caches")
    async def page(self, query: CacheListing, rights: Rights) -> CachePage:
        """Search, sort and page caches. With `name`, only the cache that has exactly this name."""
        caches = await self._caches.get()
        value = None if query.sort == "name" else lambda name: getattr(caches[name], query.sort)
        names = list(caches.keys() & {query.name} if query.name else caches)
        page, total = await select(names, value, query, rights, CACHE)
        return CachePage([CacheRow(*caches[name]) for name in page], total)

    @view("GET /api/cache/line")
    async def line(self, query: KeyQuery, rights: Rights) -> LineStates:
        """A key's existence and TTL, and its MESI state at each holder. `value` also reads it."""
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
        silent = [name for name in self._replica.members if name not in nodes]
        line = LineStates(home.node, home.writing, holders, incomplete=silent)
        # Reading an owned line would take it from its owner.
        if query.key and "M" not in home.states and (stored := await self._read_ttl(query)):
            line.exists = stored.version != 0
            line.ttl = stored.ttl_us / 1e6 if line.exists and stored.ttl_us >= 0 else None
        if query.value:
            value = await self._cluster.cache(query.name).get(query.key)
            if value is not None:
                size = len(value)
                line.value = ValuePreview(*preview(value), size, truncated=size > PREVIEW_BYTES)
        return line

    async def _read_ttl(self, query: KeyQuery) -> Ttl | None:
        call = Call("mesi", GetTtl(query.name, query.key), key=f"{query.name}/{query.key}")
        try:
            request = self._cluster.driver.request(call, True)
            return expect(await asyncio.wait_for(request, TTL_WAIT_S), Ttl)
        except (CoterieError, TimeoutError):
            return None
