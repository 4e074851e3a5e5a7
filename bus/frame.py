"""The 16-byte frame header, checked before anything is decoded.

    offset  size  field
         0     2  magic    "cT"
         2     1  version  1
         3     1  kind     PEER 1, REQUEST 2, RESPONSE 3, NOTIFICATION 4, PUBLISH 5
         4     4  plugin   the first four bytes of blake2b(plugin name)
         8     8  cluster  cluster id, big-endian; 0 on first contact

One MessagePack value follows (`codec.py`). The header's size and first four fields never change, so
every version can recognize every other.
"""

from __future__ import annotations

import enum
import hashlib
import struct
from typing import Literal, NamedTuple, TypeAlias

MAGIC = b"cT"
VERSION = 1
HEADER = struct.Struct(">2sBB4sQ")
HEADER_BYTES = HEADER.size

CUT_BYTES = 1024 * 1024
"""Senders begin a new frame where one would grow past this."""

PEER_FRAME_BYTES = 8 * 1024 * 1024
"""No frame between nodes, or from a node to a client, is larger than this."""

CLIENT_FRAME_BYTES = 5 * 1024 * 1024
"""The largest client frame: a 4 MiB `put_many` of 10,000 messages plus their metadata."""

DIRECT_ROUTE = b"direct"
"""A client socket whose routing id starts with this gets responses but no notifications."""

EXPRESS_ROUTE = DIRECT_ROUTE + b" express"
"""As `DIRECT_ROUTE`, and a relay keeps its frames apart from bulk (`express.py`)."""

Reason: TypeAlias = Literal[
    "short", "magic", "version", "kind", "plugin", "cluster", "body", "role", "oversize"
]


class Kind(enum.IntEnum):
    """The direction of a frame, which determines the message types it may hold."""

    PEER = 1  # node → node
    REQUEST = 2  # client → node
    RESPONSE = 3  # node → client, to a REQUEST
    NOTIFICATION = 4  # node → client, notification
    PUBLISH = 5  # node → subscribers


FRAME_BYTES: dict[Kind, int] = {
    Kind.PEER: PEER_FRAME_BYTES,
    Kind.REQUEST: CLIENT_FRAME_BYTES,
    Kind.RESPONSE: PEER_FRAME_BYTES,
    Kind.NOTIFICATION: PEER_FRAME_BYTES,
    Kind.PUBLISH: PEER_FRAME_BYTES,
}


class Malformed(ValueError):
    """A frame that is dropped. `reason` is a short name to count it by:

    short (no header), magic, version, kind (no such kind), plugin (unknown code), cluster
    (foreign), role (this receiver takes no such kind for that plugin), oversize, body.
    """

    def __init__(self, reason: Reason, text: str = "") -> None:
        super().__init__(f"malformed frame ({reason}){': ' + text if text else ''}")
        self.reason: Reason = reason


class VersionMismatch(Malformed):
    """A frame of another wire version. `difference` names both versions."""

    def __init__(self, theirs: int) -> None:
        self.difference = f"speaks wire version {theirs}, but this program speaks version {VERSION}"
        super().__init__("version", f"the sender {self.difference}")


class Header(NamedTuple):
    """The fields of a frame header; `plugin` is the code, not the name."""

    kind: Kind
    plugin: bytes
    cluster: int


def plugin_code(name: str) -> bytes:
    """The four bytes that stand for a plugin's name in every frame."""
    return hashlib.blake2b(name.encode()).digest()[:4]


def pack(kind: Kind, plugin: bytes, cluster: int) -> bytes:
    """A frame header. `cluster` is an unsigned 64-bit number, 0 while none is known."""
    return HEADER.pack(MAGIC, VERSION, kind, plugin, cluster)


def version_notice() -> bytes:
    """The response to a request of another wire version: a bare header, which shows ours."""
    return pack(Kind.RESPONSE, bytes(4), 0)


def unpack(frame: bytes) -> Header:
    """Read the header of a frame. Raises `Malformed`: short, magic, version or kind."""
    if len(frame) < HEADER_BYTES:
        raise Malformed("short", f"{len(frame)} bytes")
    magic, version, kind, plugin, cluster = HEADER.unpack_from(frame)
    if magic != MAGIC:
        raise Malformed("magic")
    if version != VERSION:
        raise VersionMismatch(version)
    if kind not in FRAME_BYTES:
        raise Malformed("kind", f"kind {kind}")
    return Header(Kind(kind), plugin, cluster)
