"""JSON objects in a cache, and tables that spread over several of them as they grow.

A table starts in one value, its *head*. Rows that find no room there go to *shards*, by the hash of
their names. A row may be in both, so readers merge the two.
"""

from __future__ import annotations

import functools
import itertools
import json
import random
import time
import zlib
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Any

from ....cache.cache import Cache
from ....codecs import VALUE_BYTES_MAX
from ....core.policy import RetryPolicy
from ..cluster import stored_name

Rows = Mapping[str, Any]

SHARDS = 128
"""Part of the stored format."""
HAS_SHARDS = ""
"""A row of the head, so that a small table costs one read. No queue or exchange has this name."""
HEAD_BYTES_MAX = VALUE_BYTES_MAX * 15 // 16
"""The rest is for rows that grow."""
CACHED_MAX = 2_000
CONFLICT = RetryPolicy(0.01, max_s=0.5, jitter_from_s=0.0)
JITTER = random.SystemRandom()
"""It differs between forked processes."""


@dataclass
class Memo:
    """Keeps the result of a computation until its input changes."""

    last: tuple[Any, Any] | None = None

    def get(self, source: Any, compute: Callable[[Any], Any]) -> Any:
        last = self.last
        if last is None or (last[0] is not source and last[0] != source):
            last = self.last = source, compute(source)
        return last[1]


@functools.lru_cache(CACHED_MAX)
def memo(*purpose: str) -> Memo:
    return Memo()


def parse(raw: bytes | None) -> dict[str, Any]:
    return dict(json.loads(raw or b"{}"))


def read(cache: Cache, key: str) -> Rows:
    rows: Rows = memo("object", cache.name, key).get(cache.get(key), parse)
    return rows


def edit(cache: Cache, key: str, changes: Callable[[Rows], Rows]) -> Rows:
    """Atomically apply `changes(object)`, in which None removes a field. Return the new object."""
    conflicts = 0
    while True:
        try:
            raw, version, _ = cache.get_with_meta(key)
        except KeyError:
            raw, version = b"", 0
        old = parse(raw)
        new = {name: row for name, row in {**old, **changes(old)}.items() if row is not None}
        if new == old:
            return new
        raw = json.dumps(new, sort_keys=True).encode() if new else b""
        if cache.cas(key, raw, version) is not None:
            return new
        # Workers that start together would otherwise all repeat each other's writes.
        time.sleep(CONFLICT.delay(JITTER, conflicts))
        conflicts += 1


class Table:
    """`merge(in_head, in_shard)` joins two copies of a row. The row `blank` has no effect."""

    def __init__(
        self, cache: Cache, name: str, merge: Callable[[Any, Any], Any], blank: Any
    ) -> None:
        self.key = stored_name(name)
        self._cache = cache
        self._merge = merge
        self._blank = blank

    def head(self) -> Rows:
        return read(self._cache, self.key)

    def get(self, name: str) -> Any:
        """Return a row, or None."""
        if name == HAS_SHARDS:
            return None
        head = self.head()
        if HAS_SHARDS not in head:
            return head.get(name)
        in_shard = read(self._cache, self._shard_of(name)).get(name)
        # The row may have moved to the head between the two reads.
        return self._merged(head.get(name) or self.head().get(name), in_shard)

    def all(self) -> Rows:
        """Return every row. It is the same object until the table changes."""
        head = self.head()
        if HAS_SHARDS not in head:
            return head
        shards = self._cache.get_many(_shard_keys(self.key))
        rows: Rows = memo("table", self._cache.name, self.key).get(
            (self.head(), shards), lambda parts: self._joined(*parts)
        )
        return rows

    def belongs_in_head(self, name: str, room: float) -> bool:
        """Whether a row is in the head, or the head has fewer than `room` rows and is not full."""
        head = self.head()
        if name in head:
            return True
        return len(head) < room and len(self._cache.get(self.key, b"")) < HEAD_BYTES_MAX

    def change(self, name: str, change: Callable[[Any], Any], room: float = 0) -> None:
        """Replace a row, or None, with `change(row)`. A false result removes the row."""
        head, shard = self.head(), self._shard_of(name)
        in_shard = read(self._cache, shard).get(name) if HAS_SHARDS in head else None

        def changed(in_head: Any) -> Any:
            return change(self._merged(in_head, in_shard)) or None

        if self.belongs_in_head(name, room):
            if changed(head.get(name)) != head.get(name):
                edit(self._cache, self.key, lambda rows: {name: changed(rows.get(name))})
            if in_shard is not None:
                self._remove_unchanged(shard, {name: in_shard})
        elif changed(None) != in_shard:
            self._open_shards()
            edit(self._cache, shard, lambda rows: {name: change(rows.get(name)) or None})

    def move_blanks(self, names: Iterable[str]) -> None:
        """Move rows from the head to their shards, if they are still `blank`."""
        moved = dict.fromkeys(names, self._blank)
        self._open_shards()
        for shard, group in itertools.groupby(sorted(moved, key=self._shard_of), self._shard_of):
            self._add_missing(shard, dict.fromkeys(group, self._blank))
        self._remove_unchanged(self.key, moved)

    def delete(self) -> None:
        if HAS_SHARDS in self.head():
            self._cache.delete_many(_shard_keys(self.key))
        self._cache.delete(self.key)

    def _open_shards(self) -> None:
        if HAS_SHARDS not in self.head():
            self._add_missing(self.key, {HAS_SHARDS: self._blank})

    def _add_missing(self, key: str, added: Rows) -> None:
        edit(self._cache, key, lambda rows: {**added, **rows})

    def _remove_unchanged(self, key: str, seen: Rows) -> None:
        edit(self._cache, key, lambda rows: {n: None for n in seen if rows.get(n) == seen[n]})

    def _shard_of(self, name: str) -> str:
        return _shard_key(self.key, zlib.crc32(name.encode(errors="surrogatepass")) % SHARDS)

    def _merged(self, in_head: Any, in_shard: Any) -> Any:
        return self._merge(in_head, in_shard) if in_head and in_shard else in_head or in_shard

    def _joined(self, head: Rows, shards: Mapping[str, bytes]) -> Rows:
        rows = {name: row for name, row in head.items() if name != HAS_SHARDS}
        for raw in shards.values():
            for name, row in parse(raw).items():
                rows[name] = self._merged(rows.get(name), row)
        return rows


def _shard_key(head: str, number: int) -> str:
    return stored_name(f"shard/{number}/{head}")


@functools.lru_cache(64)
def _shard_keys(head: str) -> list[str]:
    return [_shard_key(head, number) for number in range(SHARDS)]
