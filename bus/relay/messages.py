"""The relay's wire format."""

from __future__ import annotations

import msgspec

from ..liveness.peer_link import WANTS_ACKS

HELLO = b"cH"
"""A client's first frame through a relay. The named node echoes it, which proves the whole path."""

FLOWING = b"cF"
"""From a relay to a client that waits: the link to the node is full, and not stuck."""

LINK_ROUTE_END = b" relay" + WANTS_ACKS
"""Tells a relay's link from the connections that carry peer frames."""

CLOSED = b""
"""In place of a frame: the client's connection has ended."""

OVERHEAD_BYTES = 1024
"""More than an `Envelope` adds to its frame."""


class Envelope(msgspec.Struct, array_like=True):
    """One frame on a link, in either direction. With keys, `route` ends in the client's key."""

    route: bytes
    frame: bytes
    address: str = ""
    """The client's IP address, as the relay sees it."""


encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(Envelope).decode


def decode(message: bytes) -> Envelope | None:
    try:
        return _decode(message)
    except msgspec.DecodeError:
        return None
