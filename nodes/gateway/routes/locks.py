"""The /lock routes.

Requests exclude each other even within one session. Only a request with the same Idempotency-Key is
a repeat, at any node. A caller that disconnects leaves behind neither a wait nor a lock that it did
not receive.
"""

from __future__ import annotations

import hashlib
import itertools
import secrets
from typing import Annotated

import msgspec

from ....protocols.lock.messages import REQUEST_ID_BYTES, LockState
from ..cluster import Cluster
from ..http import paths
from ..http.errors import HttpError
from ..http.openapi import name_parameter, query
from ..http.routing import Request, Response, route
from .sessions import TTL_S, Session, SessionRoutes, Ttl

TIMEOUT_S = 30.0
TIMEOUT_MAX_S = 3600.0
ONCE_S = 3600.0
TOKEN_MAX = 2**63 - 1

_REQUEST_NUMBERS = itertools.count(secrets.randbits(8 * REQUEST_ID_BYTES - 1))
"""Starts at random, so that no two nodes give the same id. A random id each costs a system call."""

NAME = name_parameter("name", "the name of the lock: the rest of the path, percent-decoded once")
PREFIX = query("prefix", "only names that begin with this")
AFTER = query("after", "only names after this one")
SESSION = query("session", "the holder's session id", required=True)
TOKEN = query("token", "fencing token", required=True, type="integer")


class LockBody(msgspec.Struct, forbid_unknown_fields=True):
    """`timeout` is the seconds to wait; 0 does not wait. Without `session`, a session of `ttl`
    seconds is opened and returned. With `transaction`, which must belong to the session, the lock
    is held until the transaction ends."""

    session: str | None = None
    shared: bool = False
    timeout: Annotated[float, msgspec.Meta(ge=0, le=TIMEOUT_MAX_S)] = TIMEOUT_S
    ttl: Ttl = TTL_S
    transaction: Annotated[int, msgspec.Meta(ge=1, le=TOKEN_MAX)] | None = None


class LockTaken(msgspec.Struct):
    """`token` is the fencing token. It increases with each exclusive holder."""

    token: int
    session: str


class Claim(msgspec.Struct):
    """A holder or waiter. `session` and `number` are the cluster's internal ids."""

    client: str
    session: int
    number: int
    mode: str


class Lock(msgspec.Struct):
    """A lock's state. While it is free, `token` is 0 and `mode` is null."""

    name: str
    mode: str | None
    token: int
    holders: list[Claim]
    waiters: list[Claim]


class LockList(msgspec.Struct):
    """If `more` is true, request the next page with `after` set to the last name."""

    locks: list[Lock]
    more: bool


class LockReleased(msgspec.Struct):
    released: bool = True


class LockRoutes:
    def __init__(self, cluster: Cluster, sessions: SessionRoutes) -> None:
        self._cluster = cluster
        self._sessions = sessions

    @route("GET /lock", LockList, PREFIX, AFTER)
    async def list(self, request: Request) -> Response:
        """List up to 1,000 held or awaited locks, ordered by name."""
        given = request.query
        states = await self._cluster.locks(given.get("prefix", ""), given.get("after", ""))
        return Response(LockList([_lock(state) for state in states.locks], states.more))

    @route("GET /lock/{name}", Lock, NAME, errors=[404])
    async def get(self, request: Request) -> Response:
        """Get a lock's holders and waiters."""
        name = _name(request)
        states = await self._cluster.lock(name)
        found = states.locks[0] if states.locks else LockState(name, False, 0, (), ())
        return Response(_lock(found))

    @route("POST /lock/{name}", LockTaken, NAME, body=LockBody, errors=[404, 409])
    async def acquire(self, request: Request) -> Response:
        """Acquire a lock. Only a repeat with the same Idempotency-Key gets the same grant."""
        name, body = _name(request), request.json(LockBody)
        if body.session is None and body.transaction is not None:
            text = '"transaction" requires the "session" that POST /transaction returned'
            raise HttpError(400, "BadRequest", text)
        async with self._sessions.session_for(request, body.session, body.ttl) as session:
            return await self._acquire(name, body, session, _request_id(request))

    async def _acquire(
        self, name: str, body: LockBody, session: Session, request_id: bytes
    ) -> Response:
        begin = self._cluster.acquire if body.timeout else self._cluster.try_acquire
        acquisition = begin(session.principal, name, body.shared, body.transaction or 0, request_id)
        try:
            token = await acquisition.granted(body.timeout or ONCE_S)
        except BaseException:
            acquisition.leave()
            raise

        def confirm(written: bool) -> None:
            if written:
                acquisition.keep()
            acquisition.leave()
            if session.private and not written:
                self._cluster.forget_session(session.principal)

        return Response(LockTaken(token, session.id), confirm=confirm)

    @route("DELETE /lock/{name}", LockReleased, NAME, SESSION, TOKEN, errors=[404, 409])
    async def release(self, request: Request) -> Response:
        """Release a lock. Each request that got a shared lock needs its own release."""
        name, given = request.name, request.query
        if "session" not in given or "token" not in given:
            text = "session and token are required: DELETE /lock/NAME?session=…&token=…"
            raise HttpError(400, "BadRequest", text)
        number = operation_number(given["token"], "token")
        await self._cluster.release(
            self._sessions.principal(given["session"]), name, number, request
        )
        return Response(LockReleased())


def _name(request: Request) -> str:
    """A release does without this check, because it fails for a lock that is not held."""
    return paths.nested_name(request.target.rest, paths.LOCK_VERBS, status=404)


def _request_id(request: Request) -> bytes:
    """The body does not count, because a repeat may have a shorter timeout."""
    if key := request.idempotency_key():
        return hashlib.blake2b(key.encode(), digest_size=REQUEST_ID_BYTES).digest()
    return next(_REQUEST_NUMBERS).to_bytes(REQUEST_ID_BYTES)


def operation_number(text: str, what: str) -> int:
    """Parse a token or id. Raises `HttpError`."""
    if not (text.isascii() and text.isdigit() and len(text) < 20 and 0 < int(text) <= TOKEN_MAX):
        raise HttpError(400, "BadRequest", f"{text[:40]!r} is not a valid {what}")
    return int(text)


def _lock(state: LockState) -> Lock:
    mode = None if not state.holders else "shared" if state.shared else "exclusive"
    return Lock(
        state.name,
        mode,
        state.token,
        [_claim(*holder) for holder in state.holders],
        [_claim(*waiter) for waiter in state.waiters],
    )


def _claim(client: str, session: int, number: int, shared: bool) -> Claim:
    return Claim(client, session, number, "shared" if shared else "exclusive")
