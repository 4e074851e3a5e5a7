"""Packs several frames into one ZeroMQ part: "cB", then a MessagePack array.

A multipart response can abort a client that sets IMMEDIATE (see `options.py`), and one message per
frame costs a fifth of the queue throughput.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated

import msgspec

from .connections.loop_socket import MESSAGE_FRAMES_MAX

MAGIC = b"cB"

_Frames = Annotated[list[bytes], msgspec.Meta(max_length=MESSAGE_FRAMES_MAX)]
_decoder: msgspec.msgpack.Decoder[list[bytes]] = msgspec.msgpack.Decoder(_Frames)


def bundle(frames: Sequence[bytes]) -> bytes:
    """Pack frames into one part. A single frame is sent as it is."""
    return frames[0] if len(frames) == 1 else MAGIC + msgspec.msgpack.encode(frames)


def unbundle(part: bytes) -> list[bytes]:
    """The frames in a part. An invalid bundle is passed on for the codec to reject."""
    if not part.startswith(MAGIC):
        return [part]
    try:
        return _decoder.decode(part[len(MAGIC) :])
    except msgspec.DecodeError:
        return [part]
