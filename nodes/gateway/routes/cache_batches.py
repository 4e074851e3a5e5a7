"""Reads, writes and deletes many keys, and increments one. A batch is not atomic."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator
from functools import partial
from typing import Annotated

import msgspec

from ....clients.arguments import check_name
from ....clients.cache.bulk_reads import BulkRead
from ....clients.cache.cache import AsyncCache
from ....clients.cache.requests import TTL_MAX_S, ttl_us
from ....clients.errors import BadName, CoterieError, Indeterminate, TooLarge
from ....protocols.allowances import Allowance
from ....protocols.errors import Code
from ....protocols.mesi.messages import Entry, Set, SetMany, Written
from ....protocols.mesi.state.machine import INTEGER_MAX
from ....protocols.mesi.state.table import memory_needed
from ....protocols.mesi.validation import VALUE_BYTES_MAX
from ..cluster import Cluster
from ..http.errors import HttpError
from ..http.idempotency import IdempotencyCache
from ..http.pacing import BULK_IN_FLIGHT_BYTES, BulkWindow
from ..http.routing import Request, Response, route
from .batches import MANY, convert_rows, invalid_field, text_or_binary
from .queries import NAME, Affected, name_in_query

READ_BYTES_MAX = 4 << 20
WRITE_BYTES = 2 << 10
"""What the write of one key counts for in its window. It may be a call, however short its row."""

Key = Annotated[str, msgspec.Meta(min_length=1, max_length=255)]
Ttl = Annotated[float, msgspec.Meta(gt=0, le=TTL_MAX_S)]


class KeysBody(msgspec.Struct, forbid_unknown_fields=True):
    keys: Annotated[list[Key], MANY]


class NewEntry(msgspec.Struct, forbid_unknown_fields=True, gc=False):
    """It has either `value` or `value_base64`, and expires after `ttl` seconds."""

    key: Key
    value: str | None = None
    value_base64: bytes | None = None
    ttl: Ttl | None = None


class SetBody(msgspec.Struct, forbid_unknown_fields=True):
    """Of several entries with the same key, the last one counts."""

    entries: Annotated[list[NewEntry], MANY]


class StoredEntry(msgspec.Struct, omit_defaults=True, gc=False):
    """A value that is not UTF-8 is returned in `value_base64`."""

    key: str
    version: int
    value: str | None = None
    value_base64: bytes | None = None


class StoredEntries(msgspec.Struct):
    """The keys that exist, in request order."""

    entries: list[StoredEntry]


class IncrementBody(msgspec.Struct, forbid_unknown_fields=True):
    """`ttl` applies only if the key has no expiry yet. With `create`, an absent key counts as 0."""

    key: Key
    by: Annotated[int, msgspec.Meta(ge=-INTEGER_MAX - 1, le=INTEGER_MAX)] = 1
    ttl: Ttl | None = None
    create: bool = True


class KeyIncremented(msgspec.Struct):
    value: int


class BatchWindows:
    """Bounds a node's batches in progress. A small body can ask for much work, which would stall
    the node's loop and the requests for single keys."""

    def __init__(self, reads: Allowance) -> None:
        self.writes = BulkWindow(Allowance(BULK_IN_FLIGHT_BYTES))
        self._reads = BulkWindow(reads)
        self._found: dict[int, dict[str, Entry]] = {}
        reads.count(lambda: sum(map(_value_bytes, self._found.values())))

    @contextlib.asynccontextmanager
    async def read(self) -> AsyncIterator[dict[str, Entry]]:
        """Reserve memory for the largest read, and yield a dictionary for its entries."""
        async with self._reads.reserve(READ_BYTES_MAX):
            found: dict[str, Entry] = {}
            self._found[id(found)] = found
            try:
                yield found
            finally:
                del self._found[id(found)]


def _value_bytes(found: dict[str, Entry]) -> int:
    return sum([len(entry.value) for entry in found.values()])


class CacheBatchRoutes:
    def __init__(
        self, cluster: Cluster, idempotency: IdempotencyCache, windows: BatchWindows
    ) -> None:
        self._windows = windows
        self._cluster = cluster
        self._idempotency = idempotency

    @route("POST /api/cache/get", StoredEntries, NAME, body=KeysBody, is_batch=True)
    async def get(self, request: Request) -> Response:
        """Read many keys, with up to 4 MiB of values."""
        name, keys = name_in_query(request), _keys(request)
        async with self._windows.read() as found:
            await self._read(name, keys, found)
        return Response(StoredEntries([_stored(k, found[k]) for k in keys if found[k].version]))

    async def _read(self, name: str, keys: list[str], found: dict[str, Entry]) -> None:
        """Unlike `get_many`, it keeps the versions, and stops before values fill the memory."""

        def check_size() -> None:
            if _value_bytes(found) > READ_BYTES_MAX:
                raise TooLarge(f"the values exceed {READ_BYTES_MAX} bytes; ask for fewer keys")

        await BulkRead(self._cluster.driver, name, False, found).run(keys, check_size)

    @route("POST /api/cache/set", Affected, NAME, body=SetBody, is_batch=True)
    async def set(self, request: Request) -> Response:
        """Store many values."""
        cache = self._cluster.cache(name_in_query(request), request)
        entries = request.json(SetBody).entries
        convert_rows("entries[{}].key", [new.key for new in entries], check_name)
        rows = convert_rows("entries[{}]", entries, partial(_set, cache.name))

        async def write() -> Response:
            async with self._windows.writes.reserve(len(rows) * WRITE_BYTES):
                return await _write(cache, rows)

        return await self._idempotency.once_shielded(request, write)

    @route("POST /api/cache/delete", Affected, NAME, body=KeysBody, is_batch=True)
    async def delete(self, request: Request) -> Response:
        """Remove many keys, and count those that existed."""
        cache, keys = self._cluster.cache(name_in_query(request), request), _keys(request)

        async def delete() -> Response:
            async with self._windows.writes.reserve(len(keys) * WRITE_BYTES):
                return Response(Affected(await cache.delete_many(keys)))

        return await self._idempotency.once_shielded(request, delete)

    @route("POST /api/cache/incr", KeyIncremented, NAME, body=IncrementBody, errors=[404, 409])
    async def incr(self, request: Request) -> Response:
        """Atomically add to a decimal value, and return the sum."""
        cache = self._cluster.cache(name_in_query(request), request)
        increment = partial(_increment, cache, request.json(IncrementBody))
        return await self._idempotency.once_shielded(request, increment)


async def _write(cache: AsyncCache, rows: list[Set]) -> Response:
    """The largest entry goes first, so that nothing changes if the cache's max_bytes refuses it."""
    latest = {row.key: row for row in rows}
    if not latest:
        return Response(Affected(0))
    largest = max(latest.values(), key=lambda row: memory_needed(row.key, row.value))
    try:
        await cache._write(largest, Written)
    except TooLarge as error:
        raise invalid_field(f"entries[{rows.index(largest)}]", error) from None
    rest = [row for row in latest.values() if row is not largest]
    keys, values = tuple([row.key for row in rest]), tuple([row.value for row in rest])
    ttls_us = tuple([row.ttl_us for row in rest])
    try:
        await cache._write_many(SetMany(cache.name, keys, values, ttls_us))
    except CoterieError as error:
        raise Indeterminate(f"only some keys were written; repeat the request: {error}") from None
    return Response(Affected(len(latest)))


async def _increment(cache: AsyncCache, body: IncrementBody) -> Response:
    try:
        value = await cache.incr(body.key, body.by, ttl=body.ttl, create=body.create)
    except BadName as error:
        raise invalid_field("key", error) from None
    except KeyError:
        raise HttpError(404, "NotFound", f"the key {body.key!r} is not in this cache") from None
    except CoterieError as error:
        if error.code is not Code.MALFORMED:
            raise
        text = f"the key {body.key!r} cannot be incremented by {body.by}: {error}"
        raise HttpError(409, "CoterieError", text) from None
    return Response(KeyIncremented(value))


def _keys(request: Request) -> list[str]:
    keys = request.json(KeysBody).keys
    convert_rows("keys[{}]", keys, check_name)
    return list(dict.fromkeys(keys))


def _set(cache: str, new: NewEntry) -> Set:
    value = text_or_binary("value", new.value, new.value_base64)
    if len(value) > VALUE_BYTES_MAX:
        raise TooLarge(f"the value has {len(value)} bytes; the limit is {VALUE_BYTES_MAX}")
    return Set(cache, new.key, value, ttl_us(new.ttl))


def _stored(key: str, entry: Entry) -> StoredEntry:
    try:
        return StoredEntry(key, entry.version, entry.value.decode())
    except UnicodeDecodeError:
        return StoredEntry(key, entry.version, value_base64=entry.value)
