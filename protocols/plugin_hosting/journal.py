"""A plugin's data in one replica, in a form that needs none of the plugin's code.

It is a *base*, the state as the plugin last saved it, and the *inputs* that have come since.
So a replica can store and send it while the plugin is stopped, and fixed code can replay it.

In a snapshot or a resync it is a sequence of pieces. The first byte of a piece gives its kind.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator
from itertools import chain
from typing import TypeAlias

import msgspec

from ..plugin import IdempotencyKey, Moment
from .checksums import Checksums

JOURNAL_BYTES = 8 << 20

PAGE_BYTES = 64 << 10
PIECE_BYTES = 512 << 10

INFO = b"h"  # a `BaseInfo`
STATE = b"s"  # a chunk of the plugin's snapshot
KEYS = b"k"  # a chunk of its idempotency keys
RESPONSES = b"r"  # a list of its stored responses
INPUTS = b"i"  # a page of inputs
MORE = b"+"  # the continuation of the previous piece

Response: TypeAlias = tuple[int, int, bytes]
"""The window's key, the sequence number and the encoded result."""


class Input(msgspec.Struct, array_like=True, gc=False):
    index: int
    """Of the log entry."""


class Context(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The fields of a `Moment` that a plugin's results may depend on."""

    number: int
    time_us: int
    client: int
    session: int
    sequence: int
    principal: int
    cluster_version: int
    outage_us: int


class Change(Input):
    context: Context

    def moment(self) -> Moment:
        """Return a new `Moment`, so that a plugin cannot change the replica's."""
        at = self.context
        return Moment(
            at.number, at.time_us, at.client, at.session, at.sequence, [],
            at.principal, at.cluster_version, at.outage_us,
        )  # fmt: skip


def context_of(at: Moment) -> Context:
    return Context(
        at.number, at.time_us, at.client, at.session, at.sequence,
        at.principal, at.cluster_version, at.outage_us,
    )  # fmt: skip


class Apply(Change, tag=0):
    operation: msgspec.Raw
    window: int | None = None
    key: IdempotencyKey | None = None


class Undo(Change, tag=1):
    window: int


class EndSession(Change, tag=2):
    session: int
    limit: int


class Convert(Input, tag=3):
    version: int


class Compare(Input, tag=4):
    logged: Checksums


class EndEntry(Input, tag=5):
    is_boundary: bool


_encode = msgspec.msgpack.Encoder().encode
decode_inputs = msgspec.msgpack.Decoder(
    list[Apply | Undo | EndSession | Convert | Compare | EndEntry]
).decode


class BaseInfo(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """A base has the effect of all entries up to `index`, in the plugin's `version`."""

    index: int = 0
    version: int = 0
    logged_code: bytes = b""
    is_saved: bool = False
    """False for the empty state with which a plugin is enabled."""
    last_number: int = 0
    """No operation of the plugin has a higher number, so it knows of no later session."""


class Base:
    def __init__(self, info: BaseInfo) -> None:
        self.info = info
        self.parts: list[tuple[bytes, bytes | bytearray]] = []
        self.size = 0
        self.is_plain = True
        """Whether the replica has its idempotency keys and stored responses. A snapshot then needs
        only the plugin's own chunks."""

    def add(self, kind: bytes, data: bytes) -> None:
        self.size += len(data)
        if kind == INFO:
            self.info = msgspec.msgpack.decode(data, type=BaseInfo)
        elif kind == MORE:
            kind, start = self.parts.pop()
            joined = start if isinstance(start, bytearray) else bytearray(start)
            joined += data
            self.parts.append((kind, joined))
        else:
            self.parts.append((kind, data))

    def add_piece(self, piece: bytes) -> None:
        self.add(piece[:1], piece[1:])
        self.is_plain = False

    def of_kind(self, wanted: bytes) -> Iterator[bytes]:
        return (bytes(data) for kind, data in self.parts if kind == wanted)

    def take_state(self) -> Iterator[bytes]:
        """Remove the plugin's chunks. Each is freed once the next one is asked for."""
        chunks = deque(data for kind, data in self.parts if kind == STATE)
        self.parts = [part for part in self.parts if part[0] != STATE]
        return (bytes(chunks.popleft()) for _ in range(len(chunks)))


class Journal:
    """It is full once its inputs take more than `bytes_max`, and more than its base. A gap also
    counts as full, because only a new base closes it."""

    def __init__(self, base: Base, bytes_max: int, dropped_until: int = 0) -> None:
        """`base` may include pages of inputs, as it does after a snapshot's pieces."""
        self.bytes_max = bytes_max
        self._pages = list(base.of_kind(INPUTS))
        """Each begins with the index of its last input."""
        self._open: list[msgspec.Raw] = []
        self._bytes = sum(map(len, self._pages))
        self._open_bytes = 0
        self._last_index = 0
        self._dropped_until = dropped_until
        base.parts = [part for part in base.parts if part[0] != INPUTS]
        base.size -= self._bytes
        self.base = base

    def add(self, one: Input) -> None:
        data = _encode(one)
        self._open.append(msgspec.Raw(data))
        self._open_bytes += len(data)
        self._last_index = one.index
        if self._open_bytes >= PAGE_BYTES:
            self.pages()

    def extend(self, newer: Journal) -> None:
        """Append the inputs of another journal."""
        self.pages().extend(newer.pages())
        self._bytes += newer.input_bytes()

    def pages(self) -> list[bytes]:
        """All inputs so far."""
        if self._open:
            self._pages.append(self._last_index.to_bytes(8, "big") + _encode(self._open))
            self._bytes += len(self._pages[-1])
            self._open = []
            self._open_bytes = 0
        return self._pages

    def inputs(self, page: bytes) -> Iterator[Input]:
        """Those that the base lacks. A restore converts a state without a new entry."""
        inputs = decode_inputs(memoryview(page)[8:])
        index = self.base.info.index
        return (one for one in inputs if one.index > index or type(one) is Convert)

    def input_bytes(self) -> int:
        return self._bytes + self._open_bytes

    def is_full(self, excused_bytes: int = 0) -> bool:
        is_too_long = self.input_bytes() - excused_bytes > max(self.bytes_max, self.base.size)
        return is_too_long or self.has_gap()

    def has_gap(self) -> bool:
        """Such a journal must be neither replayed nor stored."""
        return self._dropped_until > self.base.info.index

    def rebase(self, base: Base) -> bool:
        """Replace the base and the inputs that `base` includes. False if it is too old."""
        index = base.info.index
        if index < max(self.base.info.index, self._dropped_until):
            return False
        self._pages = [page for page in self.pages() if int.from_bytes(page[:8], "big") > index]
        self.base = base
        self._bytes = sum(map(len, self._pages))
        return True

    def pieces(self, last_number: int) -> Iterator[bytes]:
        """Capture the base and the inputs now."""
        info = msgspec.structs.replace(self.base.info, last_number=last_number)
        return pieces_of(info, [*self.base.parts, *((INPUTS, page) for page in self.pages())])


def pieces_of(info: BaseInfo, parts: Iterable[tuple[bytes, bytes | bytearray]]) -> Iterator[bytes]:
    """Encode a base, or a whole journal, lazily."""
    for kind, data in chain([(INFO, _encode(info))], parts):
        for start in range(0, len(data) or 1, PIECE_BYTES):
            yield (MORE if start else kind) + data[start : start + PIECE_BYTES]
