"""The /cache routes.

Reads are linearizable: this node's cache serves them and is invalidated before a write returns. The
ETag is the key's version, so If-Match is a compare-and-set.
"""

from __future__ import annotations

import re
from collections.abc import Sequence

import msgspec

from ...clients.cache.cache import AsyncCache
from ...clients.cache.requests import ttl_us
from ...protocols.mesi.messages import Add, Cas, Set, Written
from ...protocols.plugin import Operation
from . import paths
from .cluster import Cluster
from .errors import HttpError
from .locks import NAME
from .openapi import binary_body, parameter, responses
from .routing import Request, Response, Route

VALUE_BYTES_MAX = 1024 * 1024
_ETAG = re.compile(r'"([1-9][0-9]{0,18})"')

NOT_MET = "the key has changed or already exists; read it again and retry"


class KeyWritten(msgspec.Struct):
    """The key's new version."""

    version: int


class KeyDeleted(msgspec.Struct):
    """`deleted` is false if the key did not exist."""

    deleted: bool


class CacheRoutes:
    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster

    def routes(self) -> Sequence[Route]:
        named = [
            parameter("name", "the name of the cache", minLength=1, maxLength=255, pattern=NAME),
            parameter(
                "key", "the key: the rest of the path, percent-decoded once",
                minLength=1, maxLength=255, pattern=NAME,
            ),
        ]  # fmt: skip
        match = parameter("If-Match", "write only if the key has this ETag", place="header")
        none = parameter(
            "If-None-Match", "*: write only if the key is absent", place="header", enum=["*"]
        )
        ttl = parameter("ttl", "seconds until the key expires", place="query", type="number")
        binary = "application/octet-stream"
        return [
            Route("GET", "/cache/{name}/{key}", self.get, {
                "summary": "Read a value. ETag is its version, X-Coterie-State the MESI state of "
                "its line at this node (I: not cached)",
                "parameters": named,
                **responses({200: binary}, 400, 404),
            }),
            Route("PUT", "/cache/{name}/{key}", self.put, {
                "summary": "Store the request body as the key's value",
                "parameters": [*named, match, none, ttl],
                **binary_body("The value"),
                **responses({200: KeyWritten}, 400, 408, 412, 413, 415, 417),
            }, raw=True, body_bytes=VALUE_BYTES_MAX),
            Route("DELETE", "/cache/{name}/{key}", self.delete, {
                "summary": "Remove a key",
                "parameters": named,
                **responses({200: KeyDeleted}, 400),
            }),
        ]  # fmt: skip

    async def get(self, request: Request) -> Response:
        request.parameters()
        cache, key = self._line(request)
        try:
            entry = await cache.get_with_meta(key)
        except KeyError:
            raise HttpError(404, "NotFound", f"{key!r} is not in this cache") from None
        return Response(
            entry.value,
            headers={
                "Content-Type": "application/octet-stream",
                "ETag": f'"{entry.version}"',
                "X-Coterie-State": entry.state,
            },
        )

    async def put(self, request: Request) -> Response:
        given = request.parameters("ttl")
        cache, key = self._line(request)
        life_us = _ttl_us(given.get("ttl"))
        match, none = request.headers.get("If-Match"), request.headers.get("If-None-Match")
        if match is not None and none is not None:
            raise HttpError(400, "BadRequest", "give If-Match or If-None-Match, not both")
        operation: Operation = Set(cache.name, key, request.body, life_us)
        if match is not None:
            operation = Cas(cache.name, key, request.body, _version(match), life_us)
        elif none is not None:
            if none.strip() != "*":
                raise HttpError(400, "BadRequest", "If-None-Match can only be *")
            operation = Add(cache.name, key, request.body, life_us)
        written = await cache._write(operation, Written)
        if not written.done:
            raise HttpError(412, "PreconditionFailed", NOT_MET)
        return Response(KeyWritten(written.version), headers={"ETag": f'"{written.version}"'})

    async def delete(self, request: Request) -> Response:
        request.parameters()
        if "If-Match" in request.headers:
            raise HttpError(
                400, "BadRequest", "DELETE does not support If-Match; PUT an empty value"
            )
        cache, key = self._line(request)
        return Response(KeyDeleted(await cache.delete(key)))

    def _line(self, request: Request) -> tuple[AsyncCache, str]:
        return self._cluster.cache(request.name), paths.name(request.message)


def _version(etag: str) -> int:
    """Parse one strong ETag. Raises `HttpError` for a weak ETag, a list or `*`."""
    found = _ETAG.fullmatch(etag.strip())
    if found is None:
        raise HttpError(400, "BadRequest", 'If-Match must be one strong ETag, such as "42"')
    return int(found[1])


def _ttl_us(text: str | None) -> int:
    if text is None:
        return 0
    try:
        return ttl_us(float(text))
    except ValueError:
        raise HttpError(400, "BadRequest", "ttl must be a number of seconds above 0") from None
