"""Identifies a request with an Idempotency-Key, and replays its response.

A repeat has the same user, key, method, path, query, conditions and body. For a lock, only the
session, the lock and the key count.

Every route checks the permission first, then the record, and only then its limits.

The cluster's records (`protocols/replica/idempotency.py`) make a request take effect once. The
cache here is local to the node. It has what no record keeps, such as the bodies of settled
messages. It never forgets a response early.
"""

from __future__ import annotations

import asyncio
import hashlib
import json
import sys
from collections import OrderedDict
from collections.abc import Awaitable, Callable
from functools import partial

from ....clients.runtime.clock import now
from ....protocols.allowances import Allowance
from ....protocols.replica.idempotency import DIGEST_BYTES
from ....protocols.users.rules import NODE, Rights
from ...access.control import OUT_OF_DATE
from . import paths
from .errors import HttpError
from .routing import Request, Response

CACHE_S = 60.0

OVERHEAD_BYTES = 400
"""Memory of a cached response, message or header, apart from its text."""


class CachedResponse:
    """A cached response, with how often it was sent and whether any caller received it."""

    __slots__ = ("confirm", "content", "expires_at", "failed", "rights", "sent", "size")

    def __init__(self, response: Response, rights: Rights) -> None:
        self.rights = rights
        """Those that permitted the request."""
        self.expires_at = now() + CACHE_S
        self.content = response.content
        self.size = _size(response.content)
        self.confirm = response.confirm
        """None once a caller has received the response."""
        self.sent = self.failed = 0


class IdempotencyCache:
    """The cached responses of one node.

    `knows_users` tells whether the node's rules are current.
    """

    def __init__(
        self,
        allowance: Allowance,
        knows_users: Callable[[], bool] = lambda: True,
    ) -> None:
        self._allowance = allowance
        self._knows_users = knows_users
        self._cache: OrderedDict[bytes, CachedResponse] = OrderedDict()
        self._cache_bytes = 0
        self._running: dict[bytes, asyncio.Task[Response]] = {}
        self._timer: asyncio.TimerHandle | None = None
        allowance.count(lambda: self._cache_bytes)

    async def once_shielded(
        self, request: Request, handler: Callable[[], Awaitable[Response]]
    ) -> Response:
        """Like `once`, for operations that cannot be undone. With a key, the operation continues if
        its caller disconnects, and concurrent repeats share its response."""
        if not request.idempotency_key():
            return await handler()
        digest = digest_of(request)
        task = self._running.get(digest)
        if task is None:
            task = asyncio.ensure_future(self._once(digest, request.rights, handler))
            self._running[digest] = task
            task.add_done_callback(partial(self._ended, digest))
        return await asyncio.shield(task)

    def _ended(self, digest: bytes, task: asyncio.Future[Response]) -> None:
        del self._running[digest]
        if not task.cancelled():
            task.exception()  # mark it as retrieved, in case the caller has left

    async def once(self, request: Request, handler: Callable[[], Awaitable[Response]]) -> Response:
        """Run the handler, or replay its earlier response to the same request."""
        if not request.idempotency_key():
            return await handler()
        return await self._once(digest_of(request), request.rights, handler)

    async def _once(
        self, digest: bytes, rights: Rights, handler: Callable[[], Awaitable[Response]]
    ) -> Response:
        self._expire()
        found = self._cache.get(digest)
        if found is not None and _include(rights, found.rights):
            if rights is not NODE and not self._knows_users():
                raise HttpError(503, "Unavailable", OUT_OF_DATE.text)
            return self._replay(digest, found)
        # If the user has lost any rule, the cluster decides whether this request needed it.
        response = await handler()
        if not self._allowance.fits(1) and digest not in self._cache:
            return response
        return self._replay(digest, self._keep(digest, response, rights))

    def _keep(self, digest: bytes, response: Response, rights: Rights) -> CachedResponse:
        """Store a response. Of two concurrent receives, the first with messages counts."""
        first = self._cache.get(digest)
        if first is not None and getattr(first.content, "messages", True):
            if response.confirm is not None:
                response.confirm(False)
            return first
        self._forget(digest)
        cached = self._cache[digest] = CachedResponse(response, rights)
        self._cache_bytes += cached.size
        if self._timer is None:
            self._on_timer()
        return cached

    def _replay(self, digest: bytes, cached: CachedResponse) -> Response:
        """Build the response for one more caller. It is undone only if no caller receives it."""
        cached.sent += 1

        def confirm(written: bool) -> None:
            cached.failed += not written
            if cached.confirm is not None and (written or cached.failed == cached.sent):
                cached.confirm(written)
                cached.confirm = None  # it may refer to the messages
                if not written and self._cache.get(digest) is cached:
                    self._forget(digest)

        return Response(cached.content, confirm=confirm)

    def _on_timer(self) -> None:
        """Free the memory even if no more requests come."""
        self._expire()
        loop = asyncio.get_running_loop()
        self._timer = loop.call_later(CACHE_S / 10, self._on_timer) if self._cache else None

    def _expire(self) -> None:
        moment = now()
        while self._cache:
            digest = next(iter(self._cache))
            if self._cache[digest].expires_at > moment:
                return
            self._forget(digest)

    def _forget(self, digest: bytes) -> None:
        found = self._cache.pop(digest, None)
        if found is not None:
            self._cache_bytes -= found.size


def digest_of(request: Request) -> bytes:
    """Identify a request at every node: by its user, key, target, query, conditions and body."""
    headers = [request.headers.get(n) for n in ("Idempotency-Key", "If-Match", "If-None-Match")]
    target = [request.method, request.template, paths.decode(request.message)]
    known_by = json.dumps([request.rights.user.id, target, sorted(request.query.items()), headers])
    return _hash(request, known_by, "")


def digest_of_put(request: Request) -> bytes:
    """Identify a put. Records store this digest, so its form must not change.

    The partition adds the rest of the query, which it finds in the rows (`Put.variant`).
    """
    operation = "put whole" if request.query.get("batch") == "false" else "put"
    return _hash(request, operation, request.idempotency_key())


def _hash(request: Request, operation: str, key: str) -> bytes:
    path = paths.decode(request.target.rest)
    known_by = f"{path}\n{operation}\n{key}\n".encode("utf-8", "surrogateescape")
    return hashlib.blake2b(known_by + request.body, digest_size=DIGEST_BYTES).digest()


def _include(rights: Rights, earlier: Rights) -> bool:
    """Whether a user may still do all that it could."""
    if rights is earlier or rights.user.admin:
        return True
    return not earlier.user.admin and set(earlier.user.rules) <= set(rights.user.rules)


def _size(content: object) -> int:
    """Estimate a response's memory. Only received messages and plugins' results are large."""
    size = OVERHEAD_BYTES + (len(content) if isinstance(content, bytes) else 0)
    for message in getattr(content, "messages", ()):
        size += OVERHEAD_BYTES + sys.getsizeof(message.body or message.body_base64)
        size += sum(OVERHEAD_BYTES + len(k) + len(v) for k, v in message.headers.items())
    return size
