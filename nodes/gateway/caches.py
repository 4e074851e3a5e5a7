"""The room /cache: values of the cluster's caches, over HTTP.

The law: what is read here is as fresh as what any program reads: this node's own cache serves it,
and is told before a write returns. An ETag is a version; a write under If-Match is done only if
nothing was written since.
"""

from __future__ import annotations

import re
from collections.abc import Sequence

import msgspec

from ...clients.cache.cache import AsyncCache
from ...clients.cache.requests import expected, ttl_us
from ...protocols.mesi.messages import Add, Cas, Set, Written
from ...protocols.plugin import Operation
from . import paths
from .cluster import Cluster
from .errors import Refusal
from .locks import NAME
from .openapi import answers, parameter, reads_anything
from .routing import Answered, Asked, Route

VALUE_BYTES_MAX = 1024 * 1024
_ETAG = re.compile(r'"([1-9][0-9]{0,18})"')

NOT_MET = "it was written since, or is there already; read it anew"


class KeyWritten(msgspec.Struct):
    """The version that the key has from now on."""

    version: int


class KeyDeleted(msgspec.Struct):
    """False: there was no such key."""

    deleted: bool


class Caches:
    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster

    def routes(self) -> Sequence[Route]:
        named = [
            parameter("name", "the name of the cache", minLength=1, maxLength=255, pattern=NAME),
            parameter(
                "key", "the key: all the rest of the path, decoded once",
                minLength=1, maxLength=255, pattern=NAME,
            ),
        ]  # fmt: skip
        match = parameter("If-Match", "write only if it still has this ETag", place="header")
        none = parameter(
            "If-None-Match", "*: write only if there is nothing yet", place="header", enum=["*"]
        )
        ttl = parameter("ttl", "seconds until it is gone by itself", place="query", type="number")
        binary = "application/octet-stream"
        return [
            Route("GET", "/cache/{name}/{key}", self.get, {
                "summary": "A value; its version is the ETag, X-Coterie-State the MESI letter of "
                "its line at this node (I: it keeps none)",
                "parameters": named,
                **answers({200: binary}, 400, 404),
            }),
            Route("PUT", "/cache/{name}/{key}", self.put, {
                "summary": "Write a value: the body",
                "parameters": [*named, match, none, ttl],
                **reads_anything("The value"),
                **answers({200: KeyWritten}, 400, 408, 412, 413, 415, 417),
            }, raw=True, body_bytes=VALUE_BYTES_MAX),
            Route("DELETE", "/cache/{name}/{key}", self.delete, {
                "summary": "Remove a key",
                "parameters": named,
                **answers({200: KeyDeleted}, 400),
            }),
        ]  # fmt: skip

    async def get(self, asked: Asked) -> Answered:
        asked.parameters()
        cache, key = self._line(asked)
        try:
            entry = await cache.get_with_meta(key)
        except KeyError:
            raise Refusal(404, "NotFound", f"{key!r} is not in this cache") from None
        return Answered(
            entry.value,
            headers={
                "Content-Type": "application/octet-stream",
                "ETag": f'"{entry.version}"',
                "X-Coterie-State": entry.state,
            },
        )

    async def put(self, asked: Asked) -> Answered:
        given = asked.parameters("ttl")
        cache, key = self._line(asked)
        life_us = _ttl_us(given.get("ttl"))
        match, none = asked.headers.get("If-Match"), asked.headers.get("If-None-Match")
        if match is not None and none is not None:
            raise Refusal(400, "BadRequest", "give If-Match or If-None-Match, not both")
        operation: Operation = Set(cache.name, key, asked.body, life_us)
        if match is not None:
            operation = Cas(cache.name, key, asked.body, _version(match), life_us)
        elif none is not None:
            if none.strip() != "*":
                raise Refusal(400, "BadRequest", "If-None-Match can only be *")
            operation = Add(cache.name, key, asked.body, life_us)
        written = expected(await cache.ask(cache.writing(operation)), Written)
        if not written.done:
            raise Refusal(412, "PreconditionFailed", NOT_MET)
        return Answered(KeyWritten(written.version), headers={"ETag": f'"{written.version}"'})

    async def delete(self, asked: Asked) -> Answered:
        asked.parameters()
        if "If-Match" in asked.headers:
            raise Refusal(400, "BadRequest", "a deletion has no If-Match; write an empty value")
        cache, key = self._line(asked)
        return Answered(KeyDeleted(await cache.delete(key)))

    def _line(self, asked: Asked) -> tuple[AsyncCache, str]:
        return self._cluster.cache(asked.name), paths.name(asked.message)


def _version(etag: str) -> int:
    """Raises `Refusal`: a weak one, a list, or * says too little."""
    found = _ETAG.fullmatch(etag.strip())
    if found is None:
        raise Refusal(400, "BadRequest", 'If-Match is one ETag as it was given: "42"')
    return int(found[1])


def _ttl_us(text: str | None) -> int:
    """Raises `Refusal`."""
    if text is None:
        return 0
    try:
        return ttl_us(float(text))
    except ValueError:
        raise Refusal(400, "BadRequest", "ttl is a number of seconds above 0") from None
