"""Values that `memoize` stores beside those of a program's own codec.

Such a codec may know only one type, so it never gets these. They begin with `RECORD`.
"""

from __future__ import annotations

from typing import Any

from ..codecs import Codec, Encoder, encoder_of

RECORD = b"\xc1\0coterie.memoize\0"
"""It is stored. No UTF-8, MessagePack or pickle begins with its first byte."""


class RecordEncoder(Encoder):
    """A program's own codec. A record decodes to its bytes, so that it breaks no listing."""


def cache_encoder(codec: Codec) -> Encoder:
    """As `encoder_of`, for the values of a cache."""
    encoder = encoder_of(codec)
    if isinstance(codec, str) or (loads := encoder.loads) is None:
        return encoder

    def decode(data: bytes) -> Any:
        return data if data.startswith(RECORD) else loads(data)

    return RecordEncoder(encoder.encode, decode)
