"""Semaphores and elections, read from this node's replica of group 0. Lock rules cover them."""

from __future__ import annotations

from itertools import islice
from typing import Literal

import msgspec

from ....protocols.coordination.store import ELECTION, SEMAPHORE, Key
from ....protocols.coordination.table import CoordinationTable
from ....protocols.users.rules import LOCK, Rights
from ..routes.queries import view
from .listing import Listing, select
from .locks import CLAIMS_LISTED, LocalReplica
from .previews import preview

VALUE_BYTES = 200


class PrimitiveListing(Listing):
    sort: Literal["name", "waiters"] = "name"


class SemaphoreRow(msgspec.Struct):
    """`holder_count` counts sessions. `holders` and `waiters` name the first few clients."""

    name: str
    held: int
    free: int
    holder_count: int
    waiter_count: int
    holders: list[str]
    waiters: list[str]


class ElectionRow(msgspec.Struct):
    """`value` is the first 200 bytes of the leader's value, in base64 if `binary`."""

    name: str
    leader: str | None
    token: int
    value: str
    binary: bool
    waiter_count: int
    waiters: list[str]


class PrimitivePage(msgspec.Struct):
    total: int
    current: bool
    refresh: float


class SemaphorePage(PrimitivePage):
    """`current` is false while this node knows no leader. Poll at most every `refresh` seconds."""

    items: list[SemaphoreRow]


class ElectionPage(PrimitivePage):
    """`current` is false while this node knows no leader. Poll at most every `refresh` seconds."""

    items: list[ElectionRow]


class CoordinationViews:
    def __init__(self, replica: LocalReplica) -> None:
        self._replica = replica

    @view("GET /api/semaphores")
    async def semaphores(self, query: PrimitiveListing, rights: Rights) -> SemaphorePage:
        """Search, sort and page the semaphores in use."""
        names, total = await self._select(SEMAPHORE, query, rights)
        return SemaphorePage(total, *self._freshness(), [self._semaphore(name) for name in names])

    @view("GET /api/elections")
    async def elections(self, query: PrimitiveListing, rights: Rights) -> ElectionPage:
        """Search, sort and page the elections that have a candidate."""
        names, total = await self._select(ELECTION, query, rights)
        return ElectionPage(total, *self._freshness(), [self._election(name) for name in names])

    @property
    def _table(self) -> CoordinationTable:
        table = self._replica.machine("coordination")
        assert isinstance(table, CoordinationTable)
        return table

    async def _select(
        self, kind: int, query: PrimitiveListing, rights: Rights
    ) -> tuple[list[str], int]:
        store = self._table.store
        names = [name for its_kind, name in store.primitives if its_kind == kind]
        waiters = None if query.sort == "name" else lambda name: store.waiting((kind, name))
        return await select(names, waiters, query, rights, LOCK)

    def _freshness(self) -> tuple[bool, float]:
        return self._replica.freshness(len(self._table.store.primitives))

    def _semaphore(self, name: str) -> SemaphoreRow:
        key, state = (SEMAPHORE, name), self._table.semaphores.state(name)
        sessions = self._table.store.held.get(key, {})
        holders = [self._client(session) for session in islice(sessions, CLAIMS_LISTED)]
        return SemaphoreRow(
            name, state.held, state.free, len(sessions), state.waiting, holders, self._waiters(key)
        )

    def _election(self, name: str) -> ElectionRow:
        state = self._table.election_state(name)
        leader = self._client(state.session) if state.token else None
        value, binary = preview(state.value, VALUE_BYTES)
        waiters = self._waiters((ELECTION, name))
        return ElectionRow(name, leader, state.token, value, binary, state.waiting, waiters)

    def _waiters(self, key: Key) -> list[str]:
        waits = self._table.store.queues.get(key, {}).values()
        return [self._client(wait.session) for wait in islice(waits, CLAIMS_LISTED)]

    def _client(self, session: int) -> str:
        return self._replica.sessions.name_of(session) or f"session {session}"
