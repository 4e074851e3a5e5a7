"""Lists the connected clients, merged from the reports of all nodes."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence
from typing import Literal

import msgspec

from ....clients.config.key_files import KeyPath
from ....protocols.session.messages import ClientList, ListClients
from ....protocols.users.rules import Rights
from ...admin.probe import NodeProbe, find_members
from ..routes.queries import view
from .listing import Listing, Shared, select

WAIT_S = 1.0


class ClientListing(Listing):
    sort: Literal["name", "requests_per_s"] = "name"


class ClientRow(msgspec.Struct):
    """`user` is empty without keys. A batch counts as one request per operation in it."""

    id: str
    name: str
    user: str
    requests_per_s: float = 0.0


class ClientPage(msgspec.Struct):
    """`incomplete` names the nodes that reported none or only some of their clients."""

    items: list[ClientRow]
    total: int
    incomplete: list[str]


class ClientViews:
    def __init__(self, endpoints: Sequence[str], keys: KeyPath) -> None:
        self._endpoints, self._keys = endpoints, keys
        self._shared = Shared(self._read)

    @view("GET /api/clients")
    async def page(self, query: ClientListing, rights: Rights) -> ClientPage:
        """Search, sort and page the connected clients. Only an admin sees those of other users."""
        rows, incomplete = await self._shared.get()
        if not rights.user.admin:
            rows = {label: row for label, row in rows.items() if row.user == rights.user.name}
        rate = None if query.sort == "name" else lambda label: rows[label].requests_per_s
        page, total = await select(list(rows), rate, query, rights, kind=None)
        return ClientPage([rows[label] for label in page], total, incomplete)

    async def _read(self) -> tuple[tuple[dict[str, ClientRow], list[str]], int]:
        rows, incomplete = await asyncio.to_thread(self._request)
        return (rows, incomplete), len(rows)

    def _request(self) -> tuple[dict[str, ClientRow], list[str]]:
        with NodeProbe(self._keys or None) as probe:
            nodes = find_members(probe, self._endpoints)
            responses = probe.request(nodes, ListClients(), timeout_s=WAIT_S)
        lists = {e: found for e, found in responses.items() if isinstance(found, ClientList)}
        incomplete = [name for e, name in nodes.items() if e not in lists or lists[e].more]
        if lists:  # An endpoint without a name is then that of a removed or moved node.
            incomplete = [name for name in incomplete if name != "?"]
        return merge(lists.values()), sorted(incomplete)


def merge(lists: Iterable[ClientList]) -> dict[str, ClientRow]:
    """Sum each client's connections. The result's keys are the text to search and sort by."""
    rows: dict[int, ClientRow] = {}
    for listed in lists:
        for one in listed.clients:
            row = rows.setdefault(one.client, ClientRow(f"{one.client:016x}", "", one.user))
            row.name = row.name or one.name
            row.requests_per_s = round(row.requests_per_s + one.per_s, 2)
    return {f"{row.name} {row.user} {row.id}": row for row in rows.values()}
