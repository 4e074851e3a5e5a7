"""Replays the response when a request is repeated with the same Idempotency-Key.

The cache is local to this node.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Awaitable, Callable
from functools import partial

from ...clients.runtime.clock import now
from . import paths
from .routing import Request, Response

CACHE_MAX, CACHE_BYTES = 1_000, 16 * 1024 * 1024
CACHE_S = 60.0
"""Bounds on the number, size and age of cached responses."""


class CachedResponse:
    """A cached response, with how often it was sent and whether any caller received it."""

    def __init__(self, response: Response) -> None:
        self.at = now()
        self.content = response.content
        self.size = _size(response.content)
        self.confirm = response.confirm
        self.sent = self.failed = 0
        self.written = False


class IdempotencyCache:
    """The cached responses of one resource."""

    def __init__(self) -> None:
        self._cache: dict[bytes, CachedResponse] = {}
        self._cache_bytes = 0
        self._running: dict[bytes, asyncio.Task[Response]] = {}

    async def once_shielded(
        self, request: Request, operation: str, handler: Callable[[], Awaitable[Response]]
    ) -> Response:
        """Like `once`, for operations that cannot be undone. With a key, the operation continues if
        its caller disconnects, and concurrent repeats share its response."""
        key = request.idempotency_key()
        if not key:
            return await handler()
        digest = fingerprint(request, operation, key)
        task = self._running.get(digest)
        if task is None:
            task = asyncio.ensure_future(self.once(request, operation, handler))
            self._running[digest] = task
            task.add_done_callback(partial(self._ended, digest))
        return await asyncio.shield(task)

    def _ended(self, digest: bytes, task: asyncio.Future[Response]) -> None:
        del self._running[digest]
        if not task.cancelled():
            task.exception()  # mark it as retrieved, in case the caller has left

    async def once(
        self, request: Request, operation: str, handler: Callable[[], Awaitable[Response]]
    ) -> Response:
        """Run the handler, or replay its earlier response to the same key."""
        key = request.idempotency_key()
        if not key:
            return await handler()
        digest = fingerprint(request, operation, key)
        found = self._lookup(digest)
        if found is None:
            response = await handler()
            found = self._lookup(digest)
            # With two concurrent receives, an empty result must not replace the other one.
            if found is None or getattr(response.content, "messages", True):
                found = CachedResponse(response)
                self._store(digest, found)
        return self._replay(digest, found)

    def _lookup(self, digest: bytes) -> CachedResponse | None:
        found = self._cache.get(digest)
        return found if found is not None and now() - found.at < CACHE_S else None

    def _replay(self, digest: bytes, cached: CachedResponse) -> Response:
        """Build the response for one more caller. It is undone only if no caller receives it."""
        cached.sent += 1

        def confirm(written: bool) -> None:
            cached.failed += not written
            if cached.written:
                return
            cached.written = written
            if cached.confirm is not None and (written or cached.failed == cached.sent):
                cached.confirm(written)
                if not written and self._cache.get(digest) is cached:
                    self._forget(digest)

        return Response(cached.content, confirm=confirm)

    def _store(self, digest: bytes, cached: CachedResponse) -> None:
        self._forget(digest)
        self._cache[digest] = cached
        self._cache_bytes += cached.size
        while len(self._cache) > CACHE_MAX or self._cache_bytes > CACHE_BYTES:
            self._forget(next(iter(self._cache)))

    def _forget(self, digest: bytes) -> None:
        found = self._cache.pop(digest, None)
        if found is not None:
            self._cache_bytes -= found.size


def fingerprint(request: Request, operation: str, key: str) -> bytes:
    """Hash the path, operation, key and body. A different body makes a different request."""
    path = paths.decode(request.target.rest or "")
    known_by = f"{path}\n{operation}\n{key}\n".encode("utf-8", "surrogateescape")
    return hashlib.blake2b(known_by + request.body, digest_size=16).digest()


def _size(content: object) -> int:
    """Estimate a response's size. Only received messages are large."""
    messages = getattr(content, "messages", ())
    return 256 + sum(256 + len(m.body or m.body_base64 or "") for m in messages)
