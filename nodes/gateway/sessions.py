"""The /session routes.

A session that is not renewed expires and releases its locks. Its id is a secret: anyone who knows
it can act as the session, at any node.
"""

from __future__ import annotations

import secrets
from collections.abc import Sequence
from typing import Annotated

import msgspec

from . import paths, principals
from .cluster import Cluster
from .errors import HttpError
from .openapi import json_body, parameter, responses
from .routing import Request, Response, Route

TTL_S = 30.0
Ttl = Annotated[float, msgspec.Meta(ge=1, le=3600)]
Name = Annotated[str, msgspec.Meta(max_length=64, pattern=r"^[ -~]*$(?!\n)")]


class SessionBody(msgspec.Struct, forbid_unknown_fields=True):
    """The session expires after `ttl` seconds without a keepalive. `name` identifies it in lock
    listings."""

    ttl: Ttl = TTL_S
    name: Name = ""


class SessionOpened(msgspec.Struct):
    """`session` is the secret id. `ttl` is in seconds."""

    session: str
    ttl: float


class SessionRoutes:
    """Also opens sessions for the lock and transaction routes."""

    def __init__(self, cluster: Cluster, node: str, secret: str) -> None:
        self._cluster = cluster
        self._node = node
        self._secret = secret

    def routes(self) -> Sequence[Route]:
        identity = parameter("id", "the secret id of the session")
        return [
            Route("POST", "/session", self.open, {
                "summary": "Open a session",
                **json_body(SessionBody),
                **responses({200: SessionOpened}, 400, 408, 413, 415, 417),
            }),
            Route("PUT", "/session/{id}", self.keep_alive, {
                "summary": "Keep a session alive",
                "parameters": [identity],
                **responses({200: SessionOpened}, 400, 404),
            }),
            Route("DELETE", "/session/{id}", self.end, {
                "summary": "End a session and release its locks",
                "parameters": [identity],
                **responses({200: SessionEnded}, 400),
            }),
        ]  # fmt: skip

    async def open(self, request: Request) -> Response:
        request.parameters()
        body = request.json(SessionBody)
        session, private = self.new_id(request)
        ttl_s = await self.open_for(session, body.ttl, body.name, private=private)
        return Response(SessionOpened(session, ttl_s))

    async def keep_alive(self, request: Request) -> Response:
        request.parameters()
        session = request.target.rest or ""
        ttl_s = await self._cluster.keep_alive(self.principal(session))
        return Response(SessionOpened(session, ttl_s))

    async def end(self, request: Request) -> Response:
        request.parameters()
        if principal := principals.client_of(request.target.rest or ""):
            await self._cluster.end_session(principal)
        return Response(SessionEnded())

    def new_id(self, request: Request) -> tuple[str, bool]:
        """Return a session id and whether it is private to this request. An id derived from an
        Idempotency-Key is not, because a retry may be using it."""
        key = request.idempotency_key()
        if key:
            path = f"{request.target.resource}/{paths.decode(request.target.rest or '')}"
            return principals.from_key(key, path, self._secret), False
        return secrets.token_hex(principals.ID_BYTES), True

    async def open_for(self, session: str, ttl_s: float, name: str, *, private: bool) -> float:
        """Open the session with this id and return its ttl. On failure, end it if `private`."""
        principal = principals.client_of(session)
        try:
            ttl_s = await self._cluster.open_session(principal, ttl_s, name or f"http@{self._node}")
            if not private:  # it may have been open for a while
                ttl_s = await self._cluster.keep_alive(principal)
            return ttl_s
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


class SessionEnded(msgspec.Struct):
    """The session has ended, or did not exist."""

    ended: bool = True
