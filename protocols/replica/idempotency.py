"""Remembers results by idempotency key, so that another client can repeat a request.

A window (`replica.py`) recognizes the retries of one client. An HTTP caller may retry at another
node, whose gateway is another client. So an operation may carry a key: the digest of the caller's
request, and the operation's *step* within that request.

A request has one record in each group that it changes. The entry that applies an operation also
records its result, so no crash separates the two. A `Failure` or a failed condition is not
recorded, and a repeat tries again.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable, Iterator
from hashlib import blake2b
from typing import Any, TypeAlias

import msgspec

from ..migration import rules
from ..plugin import Failure, IdempotencyKey, Moment, Result
from .snapshot import CHUNK_BYTES

KEPT_US = 300_000_000
"""How long a record lasts, in log time."""

BYTES_MAX = 32 << 20
"""The memory of one plugin's records in one group. Beyond it, the oldest are forgotten early."""

RECORD_BYTES = 260
"""The memory of a record, besides its digest and results."""

EXPIRIES_MAX = 1_000
"""Records dropped in one step."""

DIGEST_BYTES = 16
"""A digest ends with so many bytes of hash. Before them is its scope, such as the user."""

Record: TypeAlias = tuple[bytes, int, bytes]
"""The digest, the log time of the first step, and the encoded results by step."""

_encode = msgspec.msgpack.Encoder().encode
_decode_steps = msgspec.msgpack.Decoder(dict[int, msgspec.Raw]).decode
_decode_chunk = msgspec.msgpack.Decoder(tuple[str, list[Record]]).decode


def has_failed(operation: Any, result: Result) -> bool:
    """For our own operations. A conditional one defines `is_refused`."""
    if isinstance(result, Failure):
        return True
    return hasattr(operation, "is_refused") and operation.is_refused(result)


class Shortfall:
    """Counts the keys and `dedup_id`s that a group forgot early. A statistic, not state."""

    def __init__(self) -> None:
        self._count = 0
        self._kept_us = KEPT_US
        self._until_us = 0

    def add(self, began_us: int, time_us: int, count: int = 1) -> None:
        if time_us < began_us + KEPT_US:
            self._count += count
            self._kept_us = time_us - began_us
            self._until_us = began_us + KEPT_US

    def status(self, time_us: int) -> dict[str, float]:
        """The window counts as short until the last forgotten key would have expired."""
        if not self._count:
            return {}
        kept_us = self._kept_us if time_us < self._until_us else KEPT_US
        return {"keys_forgotten": self._count, "key_window_s": kept_us / 1e6}


class RecordTable:
    """The records of one plugin in one group, oldest first."""

    def __init__(self, shortfall: Shortfall) -> None:
        self.records: OrderedDict[bytes, Record] = OrderedDict()
        self._bytes = 0
        self._shortfall = shortfall
        self._decoded: tuple[bytes, dict[int, msgspec.Raw]] = b"", {}
        """The results last used. Each row of a cache's batch is a step of the same record."""

    @property
    def memory_bytes(self) -> int:
        return self._bytes

    def find(self, key: IdempotencyKey) -> bytes | None:
        digest, step = key
        if digest not in self.records:
            return None
        _, _, results = self.records[digest]
        result = self._steps(results).get(step)
        return None if result is None else bytes(result)

    def add(self, key: IdempotencyKey, result: bytes, time_us: int) -> None:
        digest, step = key
        began_us, steps = time_us, {}
        if digest in self.records:
            _, began_us, results = self.records[digest]
            steps = self._steps(results)
        steps[step] = msgspec.Raw(result)
        results = _encode(steps)
        self._decoded = results, steps
        self.load([(digest, began_us, results)])
        while self._bytes > BYTES_MAX:
            self._shortfall.add(self._oldest_us(), time_us)
            self._drop_oldest()

    def load(self, records: Iterable[Record]) -> None:
        for record in records:
            digest = record[0]
            if digest in self.records:
                self._bytes -= _memory(self.records[digest])
            self.records[digest] = record
            self._bytes += _memory(record)

    def expire(self, time_us: int) -> None:
        for _ in range(EXPIRIES_MAX):
            if not self.records or time_us < self._oldest_us() + KEPT_US:
                return
            self._drop_oldest()

    def newest(self, bytes_max: int, time_us: int) -> tuple[Record, ...]:
        """Return the records that fit in about so many bytes. The others count as forgotten."""
        kept: list[Record] = []
        for record in reversed(self.records.values()):
            bytes_max -= _memory(record) - RECORD_BYTES
            if bytes_max < 0:
                self._shortfall.add(record[1], time_us, len(self.records) - len(kept))
                break
            kept.append(record)
        return tuple(reversed(kept))

    def _steps(self, results: bytes) -> dict[int, msgspec.Raw]:
        if results != self._decoded[0]:
            self._decoded = results, _decode_steps(results)
        return self._decoded[1]

    def _oldest_us(self) -> int:
        return next(iter(self.records.values()))[1]

    def _drop_oldest(self) -> None:
        self._bytes -= _memory(self.records.popitem(last=False)[1])


class KeyedResults:
    """A group's records. Each plugin has its own table, so that no other state depends on a
    removable plugin's, and a busy cache shortens no queue's window."""

    def __init__(self) -> None:
        self.tables: dict[str, RecordTable] = {}
        self.shortfall = Shortfall()

    def find(self, plugin: str, key: IdempotencyKey) -> bytes | None:
        return self.tables[plugin].find(key) if plugin in self.tables else None

    def memory_bytes(self) -> int:
        return sum([table.memory_bytes for table in self.tables.values()])

    def is_known(self, plugin: str, key: IdempotencyKey, operation: Any, moment: Moment) -> bool:
        """Whether an operation's request has a record, so that it needs no new one."""
        digest, _ = self.locate(plugin, key, operation, moment)
        return plugin in self.tables and digest in self.tables[plugin].records

    def locate(
        self, plugin: str, key: IdempotencyKey, operation: Any, moment: Moment
    ) -> IdempotencyKey:
        """Where the record of one of our operations is, or will be.

        An operation whose digest omits a part of its request defines `variant`. A record from
        before `rules.PUT_VARIANTS` stands for all variants.
        """
        if not hasattr(operation, "variant") or not moment.supports(rules.PUT_VARIANTS):
            return key
        if self.find(plugin, key) is not None:
            return key
        digest, step = key
        return blake2b(_encode(operation.variant()), digest_size=8).digest() + digest, step

    def table_of(self, plugin: str) -> RecordTable:
        if plugin not in self.tables:
            self.tables[plugin] = RecordTable(self.shortfall)
        return self.tables[plugin]

    def expire(self, time_us: int) -> None:
        for plugin, table in list(self.tables.items()):
            table.expire(time_us)
            if not table.records:
                del self.tables[plugin]

    def expire_all(self, plugin: str, time_us: int) -> None:
        """Afterwards a plugin's table does not depend on how many entries there have been."""
        table, count = self.tables.get(plugin), -1
        while table is not None and count != len(table.records):
            count = len(table.records)
            table.expire(time_us)

    def snapshot(self, plugins: Iterable[str]) -> Iterator[bytes]:
        """Capture these plugins' records now, and encode them lazily."""
        return _chunks({name: list(self.tables[name].records.values()) for name in sorted(plugins)})

    def restore(self, chunk: bytes, only: str | None = None) -> None:
        """Load a chunk of a snapshot. With `only`, the records of other plugins are left out."""
        plugin, records = _decode_chunk(chunk)
        if only in (None, plugin):
            self.table_of(plugin).load(records)


def _memory(record: Record) -> int:
    digest, _, results = record
    return RECORD_BYTES + len(digest) + len(results)


def _chunks(tables: dict[str, list[Record]]) -> Iterator[bytes]:
    for plugin, records in tables.items():
        start = size = 0
        for stop, record in enumerate(records, 1):
            size += _memory(record)
            if size >= CHUNK_BYTES or stop == len(records):
                yield _encode((plugin, records[start:stop]))
                start, size = stop, 0
