"""The /transaction routes.

A transaction holds its locks until it or its session ends. A deadlock victim loses all its locks at
once, and its requests get 409 with the cycle until it is ended.
"""

from __future__ import annotations

from typing import Annotated

import msgspec

from ..cluster import Cluster
from ..http.errors import HttpError
from ..http.idempotency import IdempotencyCache
from ..http.openapi import parameter, query
from ..http.routing import Request, Response, route
from .locks import operation_number
from .sessions import TTL_S, SessionRoutes, Ttl

ID = parameter("id", "the transaction id", type="integer", minimum=1)
SESSION = query("session", "the owning session's id", required=True)
ABORT = query("abort", "true: end it without reporting a deadlock", enum=["true", "false"])


class TransactionBody(msgspec.Struct, forbid_unknown_fields=True):
    """Without `session`, a session of `ttl` seconds is opened and returned."""

    session: str | None = None
    ttl: Ttl = TTL_S


class TransactionBegun(msgspec.Struct):
    """Transaction ids increase over time. In a deadlock, the highest id is the victim."""

    transaction: Annotated[int, msgspec.Meta(ge=1)]
    session: str


class TransactionEnded(msgspec.Struct):
    """The transaction's locks are released."""

    ended: bool = True


class TransactionRoutes:
    def __init__(
        self, cluster: Cluster, sessions: SessionRoutes, idempotency: IdempotencyCache
    ) -> None:
        self._cluster = cluster
        self._sessions = sessions
        self._idempotency = idempotency

    @route("POST /transaction", TransactionBegun, body=TransactionBody, errors=[404])
    async def begin(self, request: Request) -> Response:
        """Begin a transaction; acquire its locks with POST /lock/{name}."""
        body = request.json(TransactionBody)
        return await self._idempotency.once_shielded(request, lambda: self._begin(request, body))

    async def _begin(self, request: Request, body: TransactionBody) -> Response:
        async with self._sessions.session_for(request, body.session, body.ttl) as session:
            number = await self._cluster.begin(session.principal, request)

        def confirm(written: bool) -> None:
            if not written and session.private:
                self._cluster.forget_session(session.principal)
            elif not written:
                self._cluster.forget_transaction(session.principal, number)

        begun = TransactionBegun(number, session.id)
        if request.idempotency_key():
            return Response(begun)  # keep it: a retry may still fetch this response
        return Response(begun, confirm=confirm)

    @route("DELETE /transaction/{id}", TransactionEnded, ID, SESSION, ABORT, errors=[404, 409])
    async def end(self, request: Request) -> Response:
        """End a transaction; 409 with the cycle if it was a deadlock victim."""
        given = request.query
        number = operation_number(request.target.rest, "transaction")
        if "session" not in given:
            text = "session is required: DELETE /transaction/ID?session=…"
            raise HttpError(400, "BadRequest", text)
        if given.get("abort", "false") not in ("true", "false"):
            raise HttpError(400, "BadRequest", "abort must be true or false")
        principal = self._sessions.principal(given["session"])
        if given.get("abort") == "true":
            await self._cluster.abort(principal, number)
        else:
            await self._cluster.commit(principal, number, request)
        return Response(TransactionEnded())
