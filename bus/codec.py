"""Converts between messages and frames.

Each frame kind decodes only the types of its role, so a client cannot send peer messages. Types may
not contain `Any`, which bounds the decoded size by the frame size. Decoding raises only
`Malformed`.
"""

from __future__ import annotations

import functools
import operator
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Annotated, Any, Generic, TypeAlias, TypeVar, Union

import msgspec
from msgspec import Meta

from .frame import (
    CUT_BYTES,
    FRAME_BYTES,
    HEADER,
    HEADER_BYTES,
    MAGIC,
    VERSION,
    Kind,
    Malformed,
    pack,
    plugin_code,
    unpack,
)
from .signals import reraise_if_from_signal

T = TypeVar("T")

OPERATIONS = 10_000
"""The most operations in a `RequestFrame`, and results in a `ResponseFrame`."""

_PEER, _REQUEST, _RESPONSE = Kind.PEER, Kind.REQUEST, Kind.RESPONSE

Count = Annotated[int, Meta(ge=0)]
Name = Annotated[str, Meta(max_length=255)]
Key = tuple[Annotated[bytes, Meta(max_length=32)], Annotated[int, Meta(ge=0, lt=1 << 31)]]
UpTo = Annotated[list[T], Meta(max_length=OPERATIONS)]


class PeerFrame(msgspec.Struct, Generic[T], array_like=True, frozen=True, gc=False):
    """One plugin's messages between two nodes. `to_incarnation` is the intended receiver's
    incarnation, or 0 if unknown."""

    sender: Name
    incarnation: Count
    to_incarnation: Count
    messages: list[T]


class RequestFrame(
    msgspec.Struct, Generic[T], array_like=True, frozen=True, gc=False, forbid_unknown_fields=True
):
    """A client's requests to one plugin and group. `Command` describes the fields."""

    client: Count
    session: Count
    group: Count
    done_below: Count
    not_after_us: Count
    sequences: UpTo[Count]
    operations: UpTo[T]
    principals: UpTo[Count] = []
    keys: UpTo[Key | None] | None = None

    def keys_by_sequence(self) -> dict[int, tuple[bytes, int]]:
        pairs = zip(self.sequences, self.keys or (), strict=False)
        return {sequence: key for sequence, key in pairs if key is not None}


class ResponseFrame(msgspec.Struct, Generic[T], array_like=True, frozen=True, gc=False):
    """`results[i]` answers the operation that its client numbered `sequences[i]`."""

    group: Count
    sequences: UpTo[Count]
    results: UpTo[T]


class NotificationFrame(msgspec.Struct, Generic[T], array_like=True, frozen=True, gc=False):
    """Notifications to a client."""

    notifications: list[T]


class PublishFrame(msgspec.Struct, Generic[T], array_like=True, frozen=True, gc=False):
    """Published messages. `number` counts the sender's frames of this topic: a gap shows a loss."""

    sender: Name
    incarnation: Count
    number: Count
    messages: list[T]


Envelope: TypeAlias = (
    PeerFrame[Any]
    | RequestFrame[Any]
    | ResponseFrame[Any]
    | NotificationFrame[Any]
    | PublishFrame[Any]
)


class MessageTypes(msgspec.Struct, frozen=True):
    """A plugin's message types by role: `peer` messages (also published), `requests`,
    `responses` and `notifications`."""

    peer: Sequence[type[Any]] = ()
    requests: Sequence[type[Any]] = ()
    responses: Sequence[type[Any]] = ()
    notifications: Sequence[type[Any]] = ()


class TooLarge(ValueError):
    """A single message does not fit a frame. Nothing was sent; `size` and `limit` in bytes."""

    def __init__(self, size: int, limit: int) -> None:
        super().__init__(f"a message of {size} bytes; at most {limit} fit: send it in parts")
        self.size = size
        self.limit = limit


def _plain(value: object) -> str | bytes | int:
    """Encode str, bytes and int lookalikes, such as numpy's. Raises TypeError."""
    if isinstance(value, str):
        return str.__str__(value)
    return bytes(value) if isinstance(value, bytes) else operator.index(value)  # type: ignore[arg-type]


@functools.lru_cache(maxsize=4_096)  # inspecting types is most of the cost of a new codec
def _check_type(plugin: str, message: Any) -> None:
    config = getattr(message, "__struct_config__", None)
    if config is None or not config.array_like or not isinstance(config.tag, int):
        raise TypeError(
            f"{plugin}: {message.__name__} must be an array_like msgspec.Struct with an integer tag"
        )
    if _holds_any(msgspec.inspect.type_info(message), ()):
        raise TypeError(
            f"{plugin}: {message.__name__} holds Any or itself; name its types, keep values bytes"
        )


def _holds_any(info: Any, above: tuple[type[Any], ...]) -> bool:
    """True if a type can hold a value of unbounded shape: `Any`, or itself somewhere inside."""
    if isinstance(info, msgspec.inspect.AnyType):
        return True
    if isinstance(info, msgspec.inspect.StructType):
        if info.cls in above:
            return True
        return any(_holds_any(field.type, (*above, info.cls)) for field in info.fields)
    inside: list[Any] = []
    for name in ("item_type", "key_type", "value_type", "type"):
        if isinstance(found := getattr(info, name, None), msgspec.inspect.Type):
            inside.append(found)
    inside.extend(getattr(info, "item_types", ()))
    inside.extend(getattr(info, "types", ()))
    return any(_holds_any(part, above) for part in inside)


_Decoder: TypeAlias = tuple[str, Kind, Callable[[memoryview], Envelope]]


class Codec:
    """Encodes and decodes the frames of a set of plugins. Holds no state between calls."""

    def __init__(
        self,
        types_by_plugin: Mapping[str, MessageTypes],
        lazy: Collection[str] = (),
        trusted: Collection[str] = (),
    ) -> None:
        """Raises TypeError for an unsupported type, ValueError if two plugin codes collide.

        For the plugins in `lazy`, each decoder is built at its first frame. The types of those in
        `trusted` are not checked, which is most of the cost of a decoder.
        """
        self._encode: Callable[[Any], bytes] = msgspec.msgpack.Encoder(enc_hook=_plain).encode
        self._codes: dict[str, bytes] = {}
        self._names: dict[bytes, str] = {}
        self._decoders: dict[bytes, _Decoder] = {}
        self._shapes: dict[bytes, tuple[str, Kind, Any, Sequence[Any]]] = {}
        """What `_build` needs. Both are keyed by what precedes the cluster id in a frame."""
        requests = [kind for types in types_by_plugin.values() for kind in types.requests]
        self.versioned = frozenset(kind for kind in requests if hasattr(kind, "__since__"))
        """The request types that depend on the version in force (`protocols.versions.since`)."""
        self._trim = {kind: kind.__trimmed__ for kind in requests if hasattr(kind, "__trimmed__")}
        self._trimmed = frozenset(self._trim)
        for name, types in types_by_plugin.items():
            code = plugin_code(name)
            if code in self._names:
                raise ValueError(f"plugins {self._names[code]} and {name} have the same code")
            self._codes[name] = code
            self._names[code] = name
            self._add(name, code, Kind.PEER, PeerFrame, types.peer)
            self._add(name, code, Kind.PUBLISH, PublishFrame, types.peer)
            self._add(name, code, Kind.REQUEST, RequestFrame, types.requests)
            self._add(name, code, Kind.RESPONSE, ResponseFrame, types.responses)
            self._add(name, code, Kind.NOTIFICATION, NotificationFrame, types.notifications)
        for key, (name, _, _, messages) in self._shapes.items():
            for message in () if name in trusted else messages:
                _check_type(name, message)
            if name not in lazy:
                self._build(key)

    def _add(self, name: str, code: bytes, kind: Kind, envelope: Any, types: Sequence[Any]) -> None:
        if types:
            self._shapes[pack(kind, code, 0)[:8]] = (name, kind, envelope, types)

    def _build(self, key: bytes) -> _Decoder | None:
        if key not in self._shapes:
            return None
        name, kind, envelope, types = self._shapes[key]
        decoder = msgspec.msgpack.Decoder(envelope[Union[tuple(types)]])  # noqa: UP007
        found = self._decoders[key] = (name, kind, decoder.decode)
        return found

    def size_of(self, message: Any) -> int:
        """The length of one encoded message."""
        return len(self._encode(message))

    def encode_peer(
        self,
        plugin: str,
        cluster: int,
        sender: str,
        incarnation: int,
        to_incarnation: int,
        messages: Sequence[Any],
    ) -> list[bytes]:
        """Frames of about 1 MiB with all messages in their order. Raises `TooLarge`."""
        head = (sender, incarnation, to_incarnation)
        return self._frames(_PEER, plugin, cluster, head, (list(messages),), len(messages))

    def encode_request(
        self,
        plugin: str,
        cluster: int,
        client: int,
        session: int,
        group: int,
        done_below: int,
        not_after_us: int,
        sequences: Sequence[int],
        operations: Sequence[Any],
        principals: Sequence[int] = (),
        keys: Sequence[Key | None] = (),
    ) -> list[bytes]:
        """Frames of about 1 MiB and at most 10,000 operations. Raises `TooLarge`."""
        trim = self._trim
        if not self._trimmed.isdisjoint(map(type, operations)):
            operations = [trim[type(o)](o) if type(o) in trim else o for o in operations]
        head = (client, session, group, done_below, not_after_us)
        columns: tuple[list[Any], ...] = ([*sequences], [*operations], [*principals])
        if keys:  # Most frames have none, and are shorter without the column.
            columns += ([*keys],)
        return self._frames(_REQUEST, plugin, cluster, head, columns, OPERATIONS)

    def encode_response(
        self,
        plugin: str,
        cluster: int,
        group: int,
        sequences: Sequence[int],
        results: Sequence[Any],
    ) -> list[bytes]:
        """Frames of about 1 MiB and at most 10,000 results. Raises `TooLarge`."""
        columns = ([*sequences], [*results])
        return self._frames(_RESPONSE, plugin, cluster, (group,), columns, OPERATIONS)

    def encode_notification(
        self, plugin: str, cluster: int, notifications: Sequence[Any]
    ) -> list[bytes]:
        """Frames of about 1 MiB with the notifications in order. Raises `TooLarge`."""
        columns = (list(notifications),)
        return self._frames(Kind.NOTIFICATION, plugin, cluster, (), columns, len(notifications))

    def encode_publish(
        self,
        plugin: str,
        cluster: int,
        sender: str,
        incarnation: int,
        number: int,
        messages: Sequence[Any],
    ) -> bytes:
        """One frame with the messages of one topic; it is not cut. Raises `TooLarge`."""
        code = self._codes[plugin]
        body = self._encode(PublishFrame(sender, incarnation, number, list(messages)))
        limit = FRAME_BYTES[Kind.PUBLISH]
        if HEADER_BYTES + len(body) > limit:
            raise TooLarge(len(body), limit)
        return pack(Kind.PUBLISH, code, cluster) + body

    def _frames(
        self,
        kind: Kind,
        plugin: str,
        cluster: int,
        head: tuple[Any, ...],
        columns: tuple[list[Any], ...],
        most: int,
    ) -> list[bytes]:
        """`head` and `columns` are the envelope's fields, as which a tuple is encoded. The columns
        are cut together. The messages are in the only one, or else in the second."""
        header = HEADER.pack(MAGIC, VERSION, kind, self._codes[plugin], cluster)
        if len(columns[0]) <= most:
            body = self._encode(head + columns)
            if len(body) <= CUT_BYTES:
                return [header + body]
        frames: list[bytes] = []
        for start, stop in self._cuts(columns[:2][-1], most):
            frame = header + self._encode((*head, *(column[start:stop] for column in columns)))
            if len(frame) > FRAME_BYTES[kind]:
                raise TooLarge(len(frame), FRAME_BYTES[kind])
            frames.append(frame)
        return frames

    def _cuts(self, items: Sequence[Any], most: int) -> list[tuple[int, int]]:
        """Split greedily into ranges of at most `most` items and about `CUT_BYTES`.

        Measuring encodes each item again, so this runs only when one frame is not enough.
        """
        cuts: list[tuple[int, int]] = []
        start = total = 0
        for index, item in enumerate(items):
            size = len(self._encode(item))
            if index > start and (total + size > CUT_BYTES or index - start >= most):
                cuts.append((start, index))
                start, total = index, 0
            total += size
        cuts.append((start, len(items)))
        return cuts

    def decode(
        self, frame: bytes, cluster: int, kinds: Collection[Kind], *, first_contact: bool = False
    ) -> tuple[str, int, Envelope]:
        """Return a frame's plugin name, cluster id and envelope. Raises only `Malformed`.

        `kinds` are the accepted frame kinds. The cluster ids must match, except that
        `first_contact` allows either to be 0.
        """
        found = self._decoders.get(frame[:8]) or self._build(frame[:8])
        if found is None or len(frame) < HEADER_BYTES:
            raise self._refusal(frame)
        plugin, kind, decode = found
        if kind not in kinds:
            raise Malformed("role", f"no {kind.name} is taken here")
        theirs = int.from_bytes(frame[8:16], "big")
        if theirs != cluster if theirs and cluster else not first_contact:
            raise Malformed("cluster", f"of cluster {theirs:x}, this is {cluster:x}")
        if len(frame) > FRAME_BYTES[kind]:
            raise Malformed("oversize", f"{len(frame)} bytes")
        try:
            envelope: Any = decode(memoryview(frame)[HEADER_BYTES:])
        except (Exception, SystemExit) as error:  # A plugin's `__post_init__` runs here too.
            reraise_if_from_signal(error)
            raise Malformed("body", str(error)) from error
        if kind is _REQUEST:
            count = len(envelope.operations)
            if envelope.principals and len(envelope.principals) != count:
                raise Malformed("body", f"{len(envelope.principals)} principals for {count} items")
            if envelope.keys and len(envelope.keys) != count:
                raise Malformed("body", f"{len(envelope.keys)} keys for {count} items")
        elif kind is _RESPONSE:
            count = len(envelope.results)
        else:
            return plugin, theirs, envelope
        if len(envelope.sequences) != count:
            raise Malformed("body", f"{len(envelope.sequences)} numbers for {count} items")
        return plugin, theirs, envelope

    def _refusal(self, frame: bytes) -> Malformed:
        try:
            header = unpack(frame)
        except Malformed as malformed:
            return malformed
        if header.plugin not in self._names:
            return Malformed("plugin", f"code {header.plugin.hex()}")
        return Malformed("role", f"{self._names[header.plugin]} takes no {header.kind.name}")
