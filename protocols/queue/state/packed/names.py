"""A sorted map from names to a few integers, stored as short encoded chunks."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Sequence

import msgspec
from msgspec import Raw

from ..usage import Usage

CHUNK = 16
"""A chunk is split above twice this many names, and merged at a quarter."""

CHUNK_OVERHEAD_BYTES = 110
"""Measured memory of a chunk and its bound, besides their lengths."""

_encode = msgspec.msgpack.Encoder().encode
_decode_chunk = msgspec.msgpack.Decoder(dict[bytes, Raw]).decode
_decode_whole = msgspec.msgpack.Decoder(dict[bytes, list[int]]).decode
_decode_value = msgspec.msgpack.Decoder(list[int]).decode
_EMPTY = Raw(_encode(()))


class PackedNames:
    """Charges its memory to `usage`. Keys are the names in UTF-8, which sorts as they do."""

    __slots__ = ("_bounds", "_chunks", "_usage")

    def __init__(self, usage: Usage) -> None:
        self._usage = usage
        self._chunks: list[bytes] = []
        self._bounds: list[bytes] = []
        """A lower bound on the keys of each chunk."""

    def __iter__(self) -> Iterator[str]:
        for chunk in self._chunks:
            yield from map(bytes.decode, sorted(_decode_chunk(chunk)))

    def capture(self) -> Iterator[tuple[str, list[int]]]:
        """The present entries in order, to be read while the map changes."""
        chunks = map(_decode_whole, self._chunks.copy())
        return ((key.decode(), chunk[key]) for chunk in chunks for key in sorted(chunk))

    def get(self, name: str) -> list[int] | None:
        key = name.encode()
        value = self._search(key)[1].get(key)
        return None if value is None else _decode_value(value)

    def add(self, name: str, value: Sequence[int] = ()) -> None:
        if not self._chunks:
            self._insert(0, b"", {})
        key = name.encode()
        place = bisect_right(self._bounds, key) - 1
        entries = _decode_chunk(self._chunks[place])
        entries[key] = Raw(_encode(value))
        self._write(place, entries)

    def add_absent(self, names: Iterable[str]) -> list[str]:
        """Add distinct names with an empty value. Return those left out, because they exist."""
        keys = sorted(map(str.encode, names))
        if keys and not self._chunks:
            self._insert(0, b"", {})
        present: list[bytes] = []
        stop = len(keys)
        while stop:
            place = bisect_right(self._bounds, keys[stop - 1]) - 1
            start = bisect_left(keys, self._bounds[place], 0, stop)
            entries = _decode_chunk(self._chunks[place])
            present += filter(entries.__contains__, keys[start:stop])
            self._write(place, dict.fromkeys(keys[start:stop], _EMPTY) | entries)
            stop = start
        return [key.decode() for key in present]

    def pop(self, name: str) -> list[int] | None:
        if not self._chunks:
            return None
        key = name.encode()
        place, entries = self._search(key)
        if (value := entries.pop(key, None)) is None:
            return None
        if 4 * len(entries) <= CHUNK and len(self._chunks) > 1:
            entries |= _decode_chunk(self._chunks[place - 1 if place else 1])
            place = max(0, place - 1)
            self._delete(place + 1)
        if entries:
            self._write(place, entries)
        else:
            self._delete(place)
        return _decode_value(value)

    def clear_step(self, chunks: int) -> bool:
        """Drop some chunks. Return whether any remain."""
        for _ in range(min(chunks, len(self._chunks))):
            self._delete(-1)
        return bool(self._chunks)

    def recount(self, usage: Usage) -> None:
        """Charge `usage` what the map should have charged its own."""
        lengths = sum(map(len, self._chunks + self._bounds))
        usage.add_packed(lengths + CHUNK_OVERHEAD_BYTES * len(self._chunks))

    def _search(self, key: bytes) -> tuple[int, dict[bytes, Raw]]:
        """The place of a name's chunk, and its entries unless the name cannot be among them."""
        place = bisect_right(self._bounds, key) - 1
        is_possible = place >= 0 and key in self._chunks[place]
        return place, _decode_chunk(self._chunks[place]) if is_possible else {}

    def _write(self, place: int, entries: dict[bytes, Raw]) -> None:
        if len(entries) > 2 * CHUNK:
            keys = sorted(entries)
            for number in range(1, len(keys) // CHUNK):
                start = number * CHUNK
                is_last = len(keys) - start < 2 * CHUNK
                part = keys[start:] if is_last else keys[start : start + CHUNK]
                self._insert(place + number, part[0], {key: entries.pop(key) for key in part})
        # The copy frees the spare capacity of the encoder's buffer.
        chunk = bytes(memoryview(_encode(entries)))
        self._usage.add_packed(len(chunk) - len(self._chunks[place]))
        self._chunks[place] = chunk

    def _insert(self, place: int, bound: bytes, entries: dict[bytes, Raw]) -> None:
        self._chunks.insert(place, b"")
        self._bounds.insert(place, bound)
        self._usage.add_packed(CHUNK_OVERHEAD_BYTES + len(bound))
        self._write(place, entries)

    def _delete(self, place: int) -> None:
        lengths = len(self._chunks.pop(place)) + len(self._bounds.pop(place))
        self._usage.add_packed(-CHUNK_OVERHEAD_BYTES - lengths)
