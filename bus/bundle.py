"""Several frames for a client in one part of a message: "cB", then a MessagePack array of them.

The law: a DEALER is never sent a message of several parts (`options.py` says why). A message for
each frame would do as well, but costs a fifth of the speed of queues over twelve partitions.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated

import msgspec

from .loop_socket import TOGETHER_FRAMES

MAGIC = b"cB"

_Frames = Annotated[list[bytes], msgspec.Meta(max_length=TOGETHER_FRAMES)]
_decoder: msgspec.msgpack.Decoder[list[bytes]] = msgspec.msgpack.Decoder(_Frames)


def bundle(frames: Sequence[bytes]) -> bytes:
    """One part that holds these frames; a single frame is its own."""
    return frames[0] if len(frames) == 1 else MAGIC + msgspec.msgpack.encode(frames)


def unbundle(part: bytes) -> list[bytes]:
    """The frames in a part. What is no whole bundle passes for a frame: the codec refuses junk."""
    if not part.startswith(MAGIC):
        return [part]
    try:
        return _decoder.decode(part[len(MAGIC) :])
    except msgspec.DecodeError:
        return [part]
