"""Encodes messages so that each one that the specification allows fits a topic or a queue.

The specification allows 1 MiB, measured as JSON. MessagePack can take twice that, because a float
has nine bytes, and the envelope needs room too. So a message that does not fit in the layer's
format travels as Huffman-coded JSON. That always saves enough: JSON text uses only 211 byte values.
"""

from __future__ import annotations

import contextlib
import json
import zlib
from base64 import b64decode, b64encode
from typing import Any

from channels.exceptions import MessageTooLarge  # type: ignore[import-untyped]

from ....protocols.topic.messages import BODY_BYTES_MAX
from ...codecs import encoder_of

FORMATS = ("msgpack", "json")
JSON_BYTES_MAX = 1 << 20
DATA_BYTES_MAX = BODY_BYTES_MAX - 1_024
"""Leaves room for the envelope."""

COMPRESSED = b"\xc1"
"""Starts compressed JSON. Neither MessagePack nor UTF-8 uses this byte."""

BYTES_KEY = "\0"
"""The only key of a JSON object that stands for a byte string."""


class Serializer:
    def __init__(self, serializer_format: str) -> None:
        if serializer_format not in FORMATS:
            raise ValueError(
                f"serializer_format must be one of {FORMATS}, not {serializer_format!r}"
            )
        self._encoder = encoder_of("json" if serializer_format == "json" else "msgpack")

    def dumps(self, message: Any) -> bytes:
        """Raises `MessageTooLarge`."""
        data = self._encoder.encode(message)
        if len(data) <= DATA_BYTES_MAX:
            return data
        with contextlib.suppress(TypeError, ValueError):  # It has no JSON form.
            text = _to_json(message)
            # JSON would turn a key that is a number into a string.
            if len(text) <= JSON_BYTES_MAX and self._encoder.encode(_from_json(text)) == data:
                compressor = zlib.compressobj(strategy=zlib.Z_HUFFMAN_ONLY)
                return COMPRESSED + compressor.compress(text) + compressor.flush()
        raise MessageTooLarge(
            f"the message has {len(data)} bytes; the limit is {DATA_BYTES_MAX}, or "
            f"{JSON_BYTES_MAX} as JSON. Store it elsewhere and send a reference"
        )

    def loads(self, data: bytes) -> Any:
        if data.startswith(COMPRESSED):
            return _from_json(zlib.decompressobj().decompress(data[1:], JSON_BYTES_MAX))
        assert self._encoder.loads is not None
        return self._encoder.loads(data)


def _to_json(message: Any) -> bytes:
    text = json.dumps(message, ensure_ascii=False, separators=(",", ":"), default=_wrap_bytes)
    return text.encode()


def _wrap_bytes(value: bytes) -> dict[str, str]:
    return {BYTES_KEY: b64encode(value).decode()}


def _from_json(text: bytes) -> Any:
    return json.loads(text, object_hook=_unwrap_bytes)


def _unwrap_bytes(value: dict[str, Any]) -> Any:
    return b64decode(value[BYTES_KEY]) if value.keys() == {BYTES_KEY} else value
