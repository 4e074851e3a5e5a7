"""Serves each HTTP user through a cluster client of its own, which acts as that user.

Users therefore share no sessions, leases or cached responses.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial

import msgspec

from ...bus.zeromq import descriptors
from ...protocols.users.messages import User
from ..access.control import AccessControl
from .cluster import Cluster
from .http.errors import HttpError
from .http.routing import Handler, Request, Response, Route

CLIENTS_MAX = 128
"""Beyond this, the least recently used idle client is closed."""

DESCRIPTORS_PER_CLIENT = 64
"""Lowers that number under a small limit of open files. A client takes up to about half as many."""


@dataclass
class _Client:
    cluster: Cluster
    handlers: dict[tuple[str, str], Handler]
    in_flight: int = 0
    """Requests, and streams that go on after their handler has returned."""

    def on_end(self) -> None:
        self.in_flight -= 1


class UserClients:
    def __init__(
        self, access: AccessControl, connect: Callable[[User], tuple[Cluster, Sequence[Route]]]
    ) -> None:
        self._access = access
        self._connect = connect
        self._clients: dict[int, _Client] = {}
        self._closing: set[asyncio.Task[None]] = set()

    async def handle(self, route: Route, request: Request) -> Response:
        user = request.rights.user
        client = self._clients.pop(user.id, None) or self._open(user)
        self._clients[user.id] = client
        client.in_flight += 1
        try:
            response = await client.handlers[route.method, route.path](request)
            is_barred = partial(self._access.has_new_token, request.rights)
            if response.confirm is not None and is_barred():  # a long poll outlasted its token
                response.confirm(False)
                raise HttpError(403, "PermissionDenied", "this token has been replaced")
            if response.rest is None:
                return response
            client.in_flight += 1
            return msgspec.structs.replace(response, on_end=client.on_end, is_barred=is_barred)
        finally:
            client.on_end()

    def _open(self, user: User) -> _Client:
        most = max(1, min(CLIENTS_MAX, descriptors.limit() // DESCRIPTORS_PER_CLIENT))
        for idle in [number for number, client in self._clients.items() if not client.in_flight]:
            if len(self._clients) >= most or self._access.rights_of(idle) is None:
                self._close(idle)
        if descriptors.lowest_free() >= descriptors.ceiling(descriptors.FOR_HTTP):
            text = "this node has no file descriptors to spare for another user; retry later"
            raise HttpError(429, "Busy", text)
        if len(self._clients) >= most:
            text = f"{most} users have requests in progress at this node; retry later"
            raise HttpError(429, "Busy", text)
        cluster, routes = self._connect(user)
        return _Client(cluster, {(route.method, route.path): route.handler for route in routes})

    def _close(self, user: int) -> None:
        task = asyncio.create_task(self._clients.pop(user).cluster.close())
        self._closing.add(task)
        task.add_done_callback(self._closing.discard)

    async def close(self) -> None:
        for user in list(self._clients):
            self._close(user)
        await asyncio.gather(*self._closing)
