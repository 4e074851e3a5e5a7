"""Snapshot format of the lock table. A restored table encodes to identical chunks."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice

import msgspec

from ..plugin import SessionId
from ..replica.snapshot import SharedNumbers, copy_items, cut
from .claims import Claim, ClaimIndex, Nesting, Transaction
from .deferrals import Deferrals
from .events import EventLog
from .resolver import DeadlockResolver

ROWS_MAX = 1_000
"""Rows in one chunk."""

_SCALARS, _DEFERRED, _CLAIMS, _TRANSACTIONS, _REQUEST_IDS, _NESTINGS, _TIMEOUTS = range(7)


def capture(
    index: ClaimIndex, deferrals: Deferrals, events: EventLog, resolver: DeadlockResolver
) -> Iterator[bytes]:
    """Capture the state now and encode it lazily."""
    claims, transactions = index.share()
    scalars = (events.revision, resolver.detection)
    deferred = copy_items(deferrals.until)
    tables: dict[int, Iterator[object]] = {
        _REQUEST_IDS: copy_items(index.request_ids),
        _NESTINGS: iter(list(index.nestings.values())),
        _TIMEOUTS: copy_items(index.timeouts.until),
    }
    chunks = _encode(scalars, deferred, claims, transactions, tables)

    def shared() -> Iterator[bytes]:
        try:
            yield b""  # primes the generator, so `finally` runs even if nothing is read
            yield from chunks
        finally:
            index.end_share()

    stream = shared()
    next(stream)
    return stream


def _encode(
    scalars: tuple[int, int],
    deferred: Iterator[tuple[str, int]],
    claims: list[tuple[SessionId, dict[int, Claim]]],
    transactions: list[Transaction],
    tables: dict[int, Iterator[object]],
) -> Iterator[bytes]:
    encode = msgspec.msgpack.encode
    yield encode((_SCALARS, scalars))
    while deadlines := list(islice(deferred, ROWS_MAX)):
        yield encode((_DEFERRED, deadlines))
    rows: list[tuple[SessionId, list[Claim]]] = []
    size = 0
    for session, held in claims:
        left = iter(held.values())
        for _ in range(0, max(1, len(held)), ROWS_MAX):
            part = list(islice(left, ROWS_MAX))
            if size + len(part) + 1 > ROWS_MAX and rows:
                yield encode((_CLAIMS, rows))
                rows, size = [], 0
            rows.append((session, part))
            size += len(part) + 1
    if rows:
        yield encode((_CLAIMS, rows))
    for ended in cut(transactions):
        yield encode((_TRANSACTIONS, ended))
    for kind, table in tables.items():
        while some := list(islice(table, ROWS_MAX)):
            yield encode((kind, some))


def restore(
    index: ClaimIndex,
    deferrals: Deferrals,
    events: EventLog,
    resolver: DeadlockResolver,
    chunk: bytes,
) -> None:
    """Load the next chunk."""
    kind, rows = msgspec.msgpack.decode(chunk)
    if kind == _SCALARS:
        events.revision, detection = rows
        resolver.set_detection(detection)
    elif kind == _DEFERRED:
        deferrals.until.update(rows)
    elif kind == _CLAIMS:
        numbers = SharedNumbers()
        for session, fields in rows:
            claims = msgspec.convert(fields, list[Claim])
            index.restore_claims(session, [_sharing(claim, numbers) for claim in claims])
    elif kind == _REQUEST_IDS:
        index.request_ids.update(rows)
    elif kind == _NESTINGS:
        index.nestings.update((one.number, one) for one in msgspec.convert(rows, list[Nesting]))
    elif kind == _TIMEOUTS:
        index.timeouts.until.update(rows)
    else:
        for transaction in msgspec.convert(rows, list[Transaction]):
            index.put_transaction(transaction)


def _sharing(claim: Claim, numbers: SharedNumbers) -> Claim:
    return msgspec.structs.replace(
        claim,
        session=numbers[claim.session],
        client=numbers[claim.client],
        owner=numbers[claim.owner],
        lock_delay_us=numbers[claim.lock_delay_us],
        token=claim.number if claim.token == claim.number else claim.token,
        group=numbers[claim.group],
    )
