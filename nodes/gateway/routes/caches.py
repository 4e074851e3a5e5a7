"""The /cache routes.

Reads are linearizable: this node's cache serves them and is invalidated before a write returns. The
ETag is the key's version, so If-Match is a compare-and-set.
"""

from __future__ import annotations

import msgspec

from ....clients.cache.cache import AsyncCache
from ....clients.cache.requests import ttl_us
from ....clients.errors import Busy
from ....protocols.mesi.messages import Cas, Set, Written
from ....protocols.plugin import Operation
from ..cluster import Cluster
from ..http import paths
from ..http.errors import HttpError
from ..http.headers import Preconditions, etag
from ..http.openapi import name_parameter, parameter, query
from ..http.routing import Request, Response, route

BINARY = "application/octet-stream"
ATTEMPTS = 16
NO_VERSION = 2**63 - 1

PATH = "/cache/{name}/{key}"
KEY = (
    name_parameter("name", "the name of the cache"),
    name_parameter("key", "the key: the rest of the path, percent-decoded once"),
    parameter("If-Match", "only if the key has one of these ETags (*: any)", place="header"),
    parameter("If-None-Match", "only if it has none of them (*: is absent)", place="header"),
)
TTL = query("ttl", "seconds until the key expires", type="number")


class KeyWritten(msgspec.Struct):
    """The key's new version."""

    version: int


class KeyDeleted(msgspec.Struct):
    """`deleted` is false if the key did not exist."""

    deleted: bool


class CacheRoutes:
    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster

    @route(f"GET {PATH}", {200: BINARY, 304: ""}, *KEY, errors=[404, 412])
    async def get(self, request: Request) -> Response:
        """Read a value. ETag is its version, X-Coterie-State the MESI state of its line at this
        node (I: not cached)."""
        cache, key = self._line(request)
        try:
            entry = await cache.get_with_meta(key)
        except KeyError:
            raise HttpError(404, "NotFound", f"{key!r} is not in this cache") from None
        conditions = Preconditions(request.headers)
        if conditions.if_match(entry.version) and not conditions.if_none_match(entry.version):
            return Response(b"", 304, {"ETag": etag(entry.version), "Content-Type": BINARY})
        conditions.require(entry.version)
        return Response(
            entry.value,
            headers={
                "Content-Type": BINARY,
                "ETag": etag(entry.version),
                "X-Coterie-State": entry.state,
            },
        )

    @route(
        f"PUT {PATH}", {200: KeyWritten, 201: KeyWritten}, *KEY, TTL, body="The value", errors=[412]
    )
    async def put(self, request: Request) -> Response:
        """Store the request body as the key's value, with 201 if that creates the key. Without
        ttl it removes the key's expiry, unless If-Match has an ETag."""
        cache, key = self._line(request)
        life_us = _ttl_us(request)
        conditions = Preconditions(request.headers)
        version = (
            await _version(cache, key) if conditions else int(await cache.get(key) is not None)
        )
        if not conditions.hold(version) and (earlier := await self._earlier_write(request)):
            return _written(earlier, created=conditions.none_match == {"*"})
        names_version = conditions.match not in (None, {"*"})
        keeps_expiry = names_version and not life_us
        for _ in range(ATTEMPTS):
            conditions.require(version)
            # A write that accepts any version cannot lose a race with other writers.
            replace = version > 0 and conditions.outlast(version)
            operation: Operation = Set(cache.name, key, request.body, life_us)
            if conditions or not version:
                operation = Cas(
                    cache.name,
                    key,
                    request.body,
                    version,
                    life_us,
                    any_version=replace,
                    keeps_expiry=keeps_expiry,
                )
            written = await self._attempt(request, operation)
            if written.done:
                return _written(written, created=not version)
            version = written.version
        raise Busy("the key keeps changing and nothing was written; retry")

    @route(f"DELETE {PATH}", KeyDeleted, *KEY, errors=[412])
    async def delete(self, request: Request) -> Response:
        """Remove a key. A condition with an ETag never deletes, because the check and the
        deletion would not be one atomic step. If-Match: * works."""
        cache, key = self._line(request)
        conditions = Preconditions(request.headers)
        if conditions:
            version = await _version(cache, key)
            if not conditions.hold(version) and await self._earlier_write(request):
                return Response(KeyDeleted(True))
            conditions.require(version)
            if not version:
                return Response(KeyDeleted(False))
            if conditions.match != {"*"} or conditions.none_match:
                text = "DELETE cannot compare ETags atomically; PUT an empty value with If-Match"
                raise HttpError(400, "BadRequest", text)
        deleted = await cache.delete(key)
        if not deleted:
            conditions.require(0)
        return Response(KeyDeleted(deleted))

    async def _earlier_write(self, request: Request) -> Written | None:
        """A condition may fail because an earlier run of the request has succeeded."""
        if not self._cluster.is_keyed(request):
            return None
        cache, key = self._line(request)
        # No version matches, so this succeeds only by that run's record.
        written = await self._attempt(request, Cas(cache.name, key, b"", NO_VERSION))
        return written if written.done else None

    async def _attempt(self, request: Request, operation: Operation) -> Written:
        """A new channel makes each attempt the request's first step, so at most one succeeds."""
        written: Written = await self._cluster.cache(request.name, request)._write(
            operation, Written
        )
        return written

    def _line(self, request: Request) -> tuple[AsyncCache, str]:
        # A 404 would pass for a miss.
        key = paths.nested_name(request.message, paths.KEY_VERBS, status=400)
        return self._cluster.cache(request.name, request), key


def _written(written: Written, *, created: bool) -> Response:
    headers = {"ETag": etag(written.version)}
    return Response(KeyWritten(written.version), 201 if created else 200, headers)


async def _version(cache: AsyncCache, key: str) -> int:
    try:
        return (await cache.get_with_meta(key)).version
    except KeyError:
        return 0


def _ttl_us(request: Request) -> int:
    try:
        return ttl_us(request.duration("ttl"))
    except ValueError as error:
        raise HttpError(400, "BadRequest", str(error)) from None
