"""Finds a queue's messages by their key or group.

As dicts, an index would take over 200 bytes for a message. So it has only a hash of each name, and
its readers compare the names themselves. A key is not part of a `Row`, so a message without one
pays nothing. The keys are packed by id instead.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from hashlib import blake2b

import msgspec

from .packed.pages import Packing, PagedMap
from .packed.pairs import SortedPairs
from .records import STEP, Record, text_memory
from .usage import Usage

KEY_BYTES, INDEX_BYTES = 212, 18
"""Measured memory of a key that is not packed, besides its text; and of an entry in an index.
The first is from a free-threaded Python, whose objects are larger."""

LAST_ID = (1 << 64) - 1

_EMPTY_HASH = blake2b(digest_size=8)


def hash_of(name: str) -> int:
    state = _EMPTY_HASH.copy()  # much faster than a new one
    state.update(name.encode())
    return int.from_bytes(state.digest())


def _memory(key: str) -> int:
    return KEY_BYTES + (len(key) if key.isascii() else text_memory(key))


_PACKING = Packing(msgspec.msgpack.Decoder(str).decode, _memory, page_entries=64)


class Names:
    """The names of the live messages, or of the dead ones. `keys` is by id, and is replicated
    state, including its order."""

    __slots__ = ("_by_group", "_by_key", "_usage", "keys")

    def __init__(self, usage: Usage) -> None:
        self.keys = PagedMap(_PACKING, usage)
        self._usage = usage
        self._by_key = SortedPairs("QQ")
        self._by_group = SortedPairs("QQ")

    def __bool__(self) -> bool:
        return bool(self.keys.count or self._by_group.count)

    def add_key(self, message: int, key: str) -> None:
        self._usage.add_fixed(_memory(key) + INDEX_BYTES)
        self.keys.add(message, key)
        self._by_key.add(hash_of(key), message)

    def may_have_key(self, key: str) -> bool:
        return self._by_key.find(hash_of(key)) is not None

    def add_new_keys(self, keys: Mapping[str, int]) -> bool:
        """As `add_key` for each key with its message. Add none, and return False, if one of them
        may be here already."""
        ids = list(keys.values())
        if not self._by_key.add_new(list(map(hash_of, keys)), ids):
            return False
        self._usage.add_fixed(sum(map(_memory, keys)) + INDEX_BYTES * len(keys))
        self.keys.extend(ids, list(keys))
        return True

    def add_group(self, record: Record) -> None:
        self._usage.add_fixed(INDEX_BYTES)
        self._by_group.add(hash_of(record.row.group), record.id)

    def add(self, record: Record, key: str) -> None:
        if key:
            self.add_key(record.id, key)
        if record.row.group:
            self.add_group(record)

    def remove_key(self, message: int) -> str:
        """Return the key that the message had, or ""."""
        if not self.keys.count or (key := self.keys.get(message)) is None:
            return ""
        self.keys.remove(message, key)
        self._by_key.remove(hash_of(key), message)
        self._usage.add_fixed(-_memory(key) - INDEX_BYTES)
        return key

    def remove(self, record: Record) -> str:
        """Remove both of a message's names, and return its key."""
        if record.row.group:
            self._by_group.remove(hash_of(record.row.group), record.id)
            self._usage.add_fixed(-INDEX_BYTES)
        return self.remove_key(record.id)

    def newest_first(self, key: str, group: str = "", before: int = 0) -> Iterator[int]:
        """Yield the ids with this key, or else those that may have this group."""
        wanted, index = hash_of(key or group), self._by_key if key else self._by_group
        return self._matching(index.below(wanted, before or LAST_ID), wanted, key)

    def oldest_first(self, key: str, group: str = "", after: int = 0) -> Iterator[int]:
        """As `newest_first`, in the order of the puts."""
        wanted, index = hash_of(key or group), self._by_key if key else self._by_group
        return self._matching(index.starting_at(wanted, after + 1), wanted, key)

    def _matching(self, pairs: Iterator[tuple[int, int]], wanted: int, key: str) -> Iterator[int]:
        for found, message in pairs:
            if found != wanted:
                return
            if not key or self.keys[message] == key:
                yield message

    def copy_of(self, records: Iterable[Record]) -> Names:
        """New names, with only those of these messages."""
        kept = Names(self._usage)
        for record in records:
            kept.add(record, self.keys.get(record.id) or "")
        return kept

    def free(self) -> Iterator[None]:
        """The steps that free names that are no longer used."""
        self._usage.add_fixed(-INDEX_BYTES * self._by_group.count)
        for count, key in enumerate(self.keys.drain(), 1):
            self._usage.add_fixed(-_memory(key) - INDEX_BYTES)
            if count % STEP == 0:
                yield

    def recount(self, usage: Usage, records: Iterable[Record]) -> None:
        """Check the indexes, and charge `usage` what the names should have charged their own."""
        keys = dict(self.keys.capture())
        assert list(self._by_key) == sorted((hash_of(keys[one]), one) for one in keys)
        groups = sorted((hash_of(one.row.group), one.id) for one in records if one.row.group)
        assert list(self._by_group) == groups
        usage.add_fixed(sum(map(_memory, keys.values())) + INDEX_BYTES * (len(keys) + len(groups)))
        self.keys.recount(usage)
