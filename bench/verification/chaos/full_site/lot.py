"""A lot: some items of one kind, which one client adds and later frees together."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from typing import Any, NamedTuple, TypeVar

import aiohttp

from .....clients.aio import AsyncClient
from .....clients.errors import Busy, SessionExpired, Unavailable
from .....nodes.admin.administration import Administration
from ..observed import WAIT_S
from ..stepwise.cluster import SiteCluster
from ..testbed import Broken

T = TypeVar("T")

PROGRAM = "hoard/"
"""All names have this prefix, so that the nodes count them as one user."""

SESSION_TTL_S = 120
"""No fault lasts this long, so the end of a session is a loss."""

ADMINISTRATION_S = 3.0
"""It repeats a refused request for this long."""

HTTP_ERRORS = {404: SessionExpired, 429: Busy, 503: Unavailable}


class Lot:
    """`items` has each acknowledged name, with what adding it has returned.

    `http` may be shared. Names are `padding` characters longer than they need to be.
    """

    def __init__(
        self, cluster: SiteCluster, http: aiohttp.ClientSession, number: int, padding: int
    ) -> None:
        self.name = f"{PROGRAM}{number}"
        self.client = AsyncClient(
            cluster.endpoints, name=self.name, session_ttl=SESSION_TTL_S, timeout=WAIT_S
        )
        self.items: dict[str, Any] = {}
        self.batches = 0
        self._cluster = cluster
        self._http = http
        self._padding = "x" * padding
        self._waits: list[asyncio.Task[object]] = []

    def next_batch(self, size: int) -> list[str]:
        self.batches += 1
        return [f"{self.name}/{self.batches}/{number}{self._padding}" for number in range(size)]

    def leave_waiting(self, call: Coroutine[Any, Any, object]) -> None:
        """Start a call that waits until the lot is closed."""
        self._waits.append(asyncio.create_task(call))

    async def request(self, method: str, path: str, body: object = None) -> Any:
        """Send an HTTP request to a node that is up. Raises what the client would."""
        cluster = self._cluster
        url = next(url for index, url in enumerate(cluster.http) if index != cluster.down)
        try:
            async with self._http.request(method, url + path, json=body) as response:
                content = await response.json()
        except aiohttp.ClientError as error:
            raise Unavailable(repr(error)) from None
        if response.status >= 300:
            raise HTTP_ERRORS.get(response.status, Broken)(f"{response.status}: {content}")
        return content

    async def administer(self, action: Callable[[Administration], T]) -> T:
        def run() -> T:
            with Administration(self._cluster.endpoints, ADMINISTRATION_S) as cluster:
                return action(cluster)

        return await asyncio.to_thread(run)

    async def close(self) -> None:
        """End the client's session, which frees what it holds."""
        await self.client.close()
        await asyncio.gather(*self._waits, return_exceptions=True)


class Kind(NamedTuple):
    """A way to fill the nodes.

    - `operations`: the types that `add` sends, and that add state.
    - `add`: adds the item with this name.
    - `has`: whether an acknowledged item is still there. None if a fault may lose it.
    - `free`: removes one item. None if that happens with the lot.
    - `free_lot`: removes all items. None if the end of the client's session does so.
    - `batch`: so many items are added at once. They take about half a MiB.
    - `batches_per_lot`: keeps a lot within the limits of one session.
    - `batches_max`: the limit of a kind whose table evicts, and so never refuses.
    """

    operations: Sequence[type]
    add: Callable[[Lot, str], Awaitable[object]]
    has: Callable[[Lot, str], Awaitable[bool]] | None
    free: Callable[[Lot, str], Awaitable[object]] | None = None
    free_lot: Callable[[Lot], Awaitable[object]] | None = None
    batch: int = 400
    batches_per_lot: int = 20
    batches_max: float = float("inf")
