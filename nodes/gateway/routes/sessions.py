"""The /session routes.

A session that is not renewed expires and releases its locks. Its id is a secret: anyone who knows
it can act as the session, at any node.
"""

from __future__ import annotations

import secrets
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager, nullcontext
from typing import Annotated

import msgspec

from .. import principals
from ..cluster import Cluster
from ..http import paths
from ..http.errors import HttpError
from ..http.openapi import parameter
from ..http.routing import Request, Response, route

TTL_S = 30.0
Ttl = Annotated[float, msgspec.Meta(ge=1, le=3600)]
Name = Annotated[str, msgspec.Meta(max_length=64, pattern=r"^[ -~]*$(?!\n)")]
ID = parameter("id", "the secret id of the session")


class SessionBody(msgspec.Struct, forbid_unknown_fields=True):
    """The session expires after `ttl` seconds without a keepalive. `name` identifies it in lock
    listings."""

    ttl: Ttl = TTL_S
    name: Name = ""


class SessionOpened(msgspec.Struct):
    """`session` is the secret id. `ttl` is in seconds."""

    session: str
    ttl: float


class SessionEnded(msgspec.Struct):
    """The session has ended, or did not exist."""

    ended: bool = True


class Session(msgspec.Struct, frozen=True):
    """`private`: only this request knows the id. An id derived from an Idempotency-Key is not,
    because a retry may be using it."""

    id: str
    principal: int
    private: bool
    ttl_s: float


class SessionRoutes:
    """Also opens sessions for the lock and transaction routes."""

    def __init__(self, cluster: Cluster, node: str, secret: str) -> None:
        self._cluster = cluster
        self._node = node
        self._secret = secret

    @route("POST /session", SessionOpened, body=SessionBody)
    async def open(self, request: Request) -> Response:
        """Open a session."""
        body = request.json(SessionBody)
        async with self.session_for(request, None, body.ttl, body.name) as session:
            return Response(SessionOpened(session.id, session.ttl_s))

    @route("PUT /session/{id}", SessionOpened, ID, errors=[404])
    async def keep_alive(self, request: Request) -> Response:
        """Keep a session alive."""
        session = request.target.rest
        ttl_s = await self._cluster.keep_alive(self.principal(session))
        return Response(SessionOpened(session, ttl_s))

    @route("DELETE /session/{id}", SessionEnded, ID, errors=[404])
    async def end(self, request: Request) -> Response:
        """End a session and release its locks."""
        await self._cluster.end_session(self.principal(request.target.rest))
        return Response(SessionEnded())

    def session_for(
        self, request: Request, given: str | None, ttl_s: float, name: str = ""
    ) -> AbstractAsyncContextManager[Session]:
        """Yield the `given` session, or open one. A failure ends it if it is private."""
        key = request.idempotency_key()
        if given is None:
            return self._new_session(request, key, ttl_s, name)
        if ttl_s != TTL_S:  # Generated clients always send the default.
            text = '"ttl" is for a new session, and cannot change the given "session"; omit one'
            raise HttpError(400, "BadRequest", text)
        return nullcontext(Session(given, self.principal(given), private=False, ttl_s=ttl_s))

    @asynccontextmanager
    async def _new_session(
        self, request: Request, key: str, ttl_s: float, name: str
    ) -> AsyncIterator[Session]:
        session = secrets.token_hex(principals.ID_BYTES)
        if key:
            path = f"{request.target.resource}/{paths.decode(request.target.rest)}"
            session = principals.from_key(key, path, self._secret)
        principal, private = principals.client_of(session), not key
        try:
            ttl_s = await self._cluster.open_session(principal, ttl_s, name or f"http@{self._node}")
            if not private:  # it may have been open for a while
                ttl_s = await self._cluster.keep_alive(principal)
            yield Session(session, principal, private, ttl_s)
        except BaseException:
            if private:
                self._cluster.forget_session(principal)
            raise

    @staticmethod
    def principal(session: str) -> int:
        """Return the principal of a session id. Raises `HttpError`."""
        principal = principals.client_of(session)
        if not principal:
            text = "a session id has 32 hexadecimal digits; open a session: POST /session"
            raise HttpError(404, "SessionExpired", text)
        return principal
