"""The keys of one queue's messages, from their put until they are removed or dead.

A key is not part of a `Row`, so a message without one pays nothing. As dicts, the two directions
would take over 200 bytes for a key. So the keys are packed by id, and the index has only a hash.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from hashlib import blake2b
from itertools import islice, takewhile

import msgspec

from .packed.pages import Packing, PagedMap
from .packed.pairs import SortedPairs
from .records import STEP, text_memory
from .usage import Usage

KEY_BYTES, INDEX_BYTES = 212, 18
"""Measured memory of a key that is not packed, besides its text; and of its entry in the index.
The first is from a free-threaded Python, whose objects are larger."""

NEWEST = 16
"""How many of a key's messages a search returns. A put adds one only if none of them waits for its
first delivery, so such a message is among the newest."""

_LAST_ID = (1 << 64) - 1


def _memory(key: str) -> int:
    return KEY_BYTES + text_memory(key)


def _hash(key: str) -> int:
    return int.from_bytes(blake2b(key.encode(), digest_size=8).digest())


_PACKING = Packing(msgspec.msgpack.Decoder(str).decode, _memory, page_entries=64)


class Keys:
    """`by_id` is replicated state, including its order."""

    __slots__ = ("_index", "_usage", "by_id")

    def __init__(self, usage: Usage) -> None:
        self.by_id = PagedMap(_PACKING, usage)
        self._usage = usage
        self._index = SortedPairs("QQ")
        """Each key's hash with its messages, the newest first."""

    def add(self, message: int, key: str) -> None:
        self._usage.add_fixed(_memory(key) + INDEX_BYTES)
        self.by_id.add(message, key)
        self._index.add(_hash(key), _LAST_ID - message)

    def discard(self, message: int) -> None:
        if (key := self.by_id.get(message)) is not None:
            self.by_id.remove(message, key)
            self._index.remove(_hash(key), _LAST_ID - message)
            self._usage.add_fixed(-_memory(key) - INDEX_BYTES)

    def messages_with(self, key: str, before: int = 0) -> list[int]:
        """The ids of the `NEWEST` messages with this key, the newest first. With `before`, only
        lower ids count."""
        wanted, first = _hash(key), _LAST_ID - before + 1 if before else 0
        pairs = takewhile(lambda pair: pair[0] == wanted, self._index.starting_at(wanted, first))
        ids = [_LAST_ID - minor for _, minor in islice(pairs, NEWEST)]
        return [message for message in ids if self.by_id[message] == key]

    def copy_of(self, messages: Iterable[int]) -> Keys:
        """New keys, with only those of these messages."""
        kept = Keys(self._usage)
        for message in messages:
            if (key := self.by_id.get(message)) is not None:
                kept.add(message, key)
        return kept

    def free(self) -> Iterator[None]:
        """The steps that free keys that are no longer used."""
        for count, key in enumerate(self.by_id.drain(), 1):
            self._usage.add_fixed(-_memory(key) - INDEX_BYTES)
            if count % STEP == 0:
                yield

    def recount(self, usage: Usage) -> None:
        """Check the index, and charge `usage` what the keys should have charged their own."""
        keys = dict(self.by_id.capture())
        assert list(self._index) == sorted((_hash(keys[one]), _LAST_ID - one) for one in keys)
        usage.add_fixed(sum(_memory(key) + INDEX_BYTES for key in keys.values()))
        self.by_id.recount(usage)
