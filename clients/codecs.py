"""Value codecs.

Every read decodes afresh, so callers never share a mutable value. Nothing is pickled unless the
application's own codec does it.
"""

from __future__ import annotations

import inspect
import json
from collections.abc import Callable
from typing import Any, Literal, Protocol, TypeAlias

from .callbacks import check_callback
from .errors import TooLarge

VALUE_BYTES_MAX = 1024 * 1024

CONVERT_FIRST = (
    "convert it to plain data, as pydantic's model_dump(mode='json') does, or pass a codec object "
    "with dumps and loads"
)


class CustomCodec(Protocol):
    """Any object or module with `dumps` and `loads`."""

    def dumps(self, value: Any, /) -> bytes | str: ...
    def loads(self, data: bytes, /) -> Any: ...


Codec: TypeAlias = Literal["json", "msgpack"] | CustomCodec | None
Loads: TypeAlias = Callable[[bytes], Any]


class Encoder:
    """A resolved codec. `dumps` is `encode` with a size limit; `loads` is None for raw bytes."""

    def __init__(self, dumps: Callable[[Any], bytes], loads: Loads | None) -> None:
        self.encode = dumps
        self.loads = loads

    def dumps(self, value: Any) -> bytes:
        """Encode a value. Raises `TooLarge` or the codec's own error."""
        data = self.encode(value)
        if len(data) > VALUE_BYTES_MAX:
            raise too_large(data)
        return data


def too_large(data: bytes) -> TooLarge:
    text = f"the value has {len(data)} bytes; the limit is {VALUE_BYTES_MAX}"
    return TooLarge(f"{text}. Split it across several keys")


def encoder_of(codec: Codec) -> Encoder:
    """Resolve a `codec=` argument. Raises ValueError or TypeError."""
    if codec is None:
        return Encoder(_bytes, None)
    if codec == "json":
        return Encoder(_json, json.loads)
    if codec == "msgpack":
        return msgpack_encoder()
    if isinstance(codec, str):
        raise ValueError(f"codec={codec!r} must be None, 'json', 'msgpack' or an object")
    if not (callable(getattr(codec, "dumps", None)) and callable(getattr(codec, "loads", None))):
        raise TypeError(f"a codec needs dumps and loads methods; got {codec!r}")
    if inspect.iscoroutinefunction(codec.dumps):
        raise TypeError("a codec is never awaited; make dumps and loads plain functions")
    if isinstance(codec, type):  # It may have static methods, or lack its parentheses.
        try:
            check_callback("loads", codec.loads, "data", can_await=True)
        except TypeError:
            raise TypeError(f"the codec is a class; pass codec={codec.__name__}()") from None
    dumps = codec.dumps
    return Encoder(lambda value: _as_bytes(dumps(value)), codec.loads)


def msgpack_encoder() -> Encoder:
    """Return an encoder for plain MessagePack, readable from any language."""
    import msgpack  # type: ignore[import-untyped]

    def dumps(value: Any) -> bytes:
        try:
            data: bytes = msgpack.packb(value)
        except TypeError as error:
            raise TypeError(f"{error}; {CONVERT_FIRST}") from None
        return data

    def loads(data: bytes) -> Any:
        try:
            return msgpack.unpackb(data, strict_map_key=False)
        except TypeError:  # a tuple key was decoded as a list
            return msgpack.unpackb(data, strict_map_key=False, object_pairs_hook=_with_keys)

    return Encoder(dumps, loads)


def _with_keys(pairs: list[tuple[Any, Any]]) -> dict[Any, Any]:
    return {_as_key(key): value for key, value in pairs}


def _as_key(key: Any) -> Any:
    return tuple(map(_as_key, key)) if isinstance(key, list) else key


def _json(value: Any) -> bytes:
    try:
        return json.dumps(value, ensure_ascii=False, separators=(",", ":")).encode()
    except TypeError as error:
        raise TypeError(f"{error}; {CONVERT_FIRST}") from None


def _bytes(value: Any) -> bytes:
    if type(value) is bytes:
        return value
    if isinstance(value, bytes | bytearray | memoryview):
        return bytes(value)
    raise TypeError(f"a value must be bytes, not {value!r:.100}; or pass codec='json'")


def _as_bytes(data: bytes | str) -> bytes:
    if isinstance(data, str):
        return data.encode()
    if not isinstance(data, bytes):
        raise TypeError(f"the codec's dumps gave {type(data).__name__}, not bytes")
    return data
