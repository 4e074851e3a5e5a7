"""The /transaction routes.

A transaction holds its locks until it or its session ends. A deadlock victim loses all its locks at
once, and its requests get 409 with the cycle until it is ended.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated

import msgspec

from .cluster import Cluster
from .errors import HttpError
from .idempotency import IdempotencyCache
from .locks import operation_number
from .openapi import json_body, parameter, responses
from .routing import Request, Response, Route
from .sessions import TTL_S, SessionRoutes, Ttl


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

    def routes(self) -> Sequence[Route]:
        number = parameter("id", "the transaction id", type="integer", minimum=1)
        session = parameter("session", "the owning session's id", place="query", required=True)
        abort = parameter("abort", "true: end it without reporting a deadlock", place="query",
                          enum=["true", "false"])  # fmt: skip
        return [
            Route("POST", "/transaction", self.begin, {
                "summary": "Begin a transaction; acquire its locks with POST /lock/{name}",
                **json_body(TransactionBody),
                **responses({200: TransactionBegun}, 400, 404, 408, 413, 415, 417),
            }),
            Route("DELETE", "/transaction/{id}", self.end, {
                "summary": "End a transaction; 409 with the cycle if it was a deadlock victim",
                "parameters": [number, session, abort],
                **responses({200: TransactionEnded}, 400, 404, 409),
            }),
        ]  # fmt: skip

    async def begin(self, request: Request) -> Response:
        request.parameters()
        body = request.json(TransactionBody)
        return await self._idempotency.once_shielded(
            request, "begin", lambda: self._begin(request, body)
        )

    async def _begin(self, request: Request, body: TransactionBody) -> Response:
        private, session = False, body.session
        if session is None:
            session, private = self._sessions.new_id(request)
            await self._sessions.open_for(session, body.ttl, "", private=private)
        principal = self._sessions.principal(session)
        try:
            number = await self._cluster.begin(principal)
        except BaseException:
            if private:
                self._cluster.forget_session(principal)
            raise

        def confirm(written: bool) -> None:
            if not written and private:
                self._cluster.forget_session(principal)
            elif not written:
                self._cluster.forget_transaction(principal, number)

        begun = TransactionBegun(number, session)
        if request.idempotency_key():
            return Response(begun)  # keep it: a retry may still fetch this response
        return Response(begun, confirm=confirm)

    async def end(self, request: Request) -> Response:
        given = request.parameters("session", "abort")
        number = operation_number(request.target.rest or "", "transaction")
        if "session" not in given:
            text = "session is required: DELETE /transaction/ID?session=…"
            raise HttpError(400, "BadRequest", text)
        if given.get("abort", "false") not in ("true", "false"):
            raise HttpError(400, "BadRequest", "abort must be true or false")
        principal = self._sessions.principal(given["session"])
        if given.get("abort") == "true":
            await self._cluster.abort(principal, number)
        else:
            await self._cluster.commit(principal, number)
        return Response(TransactionEnded())
