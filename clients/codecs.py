"""Value codecs and stable cache keys.

Every read decodes afresh, so callers never share a mutable value. Nothing is pickled unless the
application's own codec does it.
"""

from __future__ import annotations

import dataclasses
import ipaddress
import json
import re
import sys
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable
from datetime import date, time, timedelta, timezone
from decimal import Decimal
from enum import Enum
from fractions import Fraction
from hashlib import blake2b
from pathlib import PurePath
from types import MappingProxyType, SimpleNamespace
from typing import Any, Literal, Protocol, TypeAlias, TypeVar, cast
from uuid import UUID
from zoneinfo import ZoneInfo

from .errors import TooLarge

T = TypeVar("T", bound=type)

VALUE_BYTES_MAX = 1024 * 1024
KEY_BYTES_MAX = 200
"""Longer keys are replaced by their digest."""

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
            text = f"the value has {len(data)} bytes; the limit is {VALUE_BYTES_MAX}"
            raise TooLarge(f"{text}. Split it across several keys")
        return data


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


def real_type(kind: T) -> T:
    """Undo freezegun, which replaces `date` and `datetime` with subclasses, in imports too."""
    return cast(T, kind.__bases__[0]) if kind.__module__ == "freezegun.api" else kind


PLAIN = (str, bytes, int, float, complex, real_type(date), time, timedelta, Decimal, Fraction, UUID)
"""Types whose `repr` identifies the value in every process. `date` includes `datetime`."""

IP_TYPES = (
    ipaddress.IPv4Address, ipaddress.IPv4Interface, ipaddress.IPv4Network,
    ipaddress.IPv6Address, ipaddress.IPv6Interface, ipaddress.IPv6Network,
)  # fmt: skip


def key(*args: Any, **kwargs: Any) -> str:
    """Build a cache key from arguments. It is the same in every process and run.

    Types matter: `1`, `1.0`, `True` and `"1"` give different keys. Raises TypeError for a value
    with no stable representation.
    """
    try:
        parts = [_stable_repr(value) for value in args]
        parts += [f"{_keyword(name)}={_stable_repr(kwargs[name])}" for name in sorted(kwargs)]
    except RecursionError:
        raise TypeError("no stable key can be built from a value that contains itself") from None
    text = f"({','.join(parts)})"
    data = text.encode("utf-8", "backslashreplace")
    if len(data) <= KEY_BYTES_MAX and text.isprintable():
        return text
    return f"({blake2b(data, digest_size=20).hexdigest()})"


def _keyword(name: str) -> str:
    """A name from `**query` could otherwise spell out further arguments."""
    return repr(name) if any(mark in name for mark in ",='\"") else name


def _stable_repr(value: Any) -> str:
    if value is None or value is True or value is False or type(value) in PLAIN:
        return repr(value)
    if type(value) in (tuple, list):
        opening, closing = "[]" if type(value) is list else "()"
        return f"{opening}{','.join(map(_stable_repr, value))},{closing}"
    if type(value) in (set, frozenset):
        return f"{{{','.join(sorted(map(_stable_repr, value)))}}}"
    if type(value) is dict:
        items = sorted(f"{_stable_repr(name)}:{_stable_repr(item)}" for name, item in value.items())
        return f"{{{','.join(items)}:}}"
    if isinstance(value, PLAIN):  # an enum, a datetime or another subclass
        if (real := real_type(type(value))) is not type(value):
            return _stable_repr(real(*value.__reduce_ex__(4)[1]))  # protocol 4 keeps `fold`
        # The subclass's repr may hide the value, and the base's omits what the subclass adds.
        plain = next(kind for kind in PLAIN if isinstance(value, kind)).__repr__(value)
        text = f"{type(value).__module__}.{type(value).__qualname__}:{value!r}:{plain}"
        if " at 0x" not in text:
            return text
    kind = type(value)
    # pathlib's module name differs between Python versions.
    name = kind.__name__ if isinstance(value, PurePath) else qualified_name(kind)
    return f"<{name} {_stable_repr(_state(value))}>"


def _state(value: Any) -> object:
    """Reduce a value to simpler ones that identify it among its type."""
    kind = type(value)
    if isinstance(value, Enum):
        return value.name or value.value  # an empty flag has no name
    if isinstance(value, PurePath) or kind in IP_TYPES or is_pydantic(kind, "AnyUrl"):
        return str(value)
    if kind in (range, bytearray, timezone) or (kind is ZoneInfo and value.key):
        return repr(value)
    if kind is re.Pattern:
        return value.pattern, value.flags
    if kind is deque or is_named_tuple(kind):
        return list(value), getattr(value, "__dict__", None)
    if kind is OrderedDict:
        return list(value.items())
    if kind in (Counter, MappingProxyType):
        return dict(value)
    if kind is defaultdict:
        return dict(value), value.default_factory
    if kind is SimpleNamespace:
        return vars(value)
    if dataclasses.is_dataclass(kind):
        return attributes(value)
    if is_pydantic(kind, "BaseModel"):
        state = value.__getstate__()  # a dump would mask secrets, and omit excluded fields
        # A `cached_property` is stored beside the fields, once it has been read.
        fields = {name: item for name, item in vars(value).items() if name in kind.model_fields}
        return {"__pydantic_private__": value.__pydantic_private__, **state, "__dict__": fields}
    if isinstance(value, type) and "<locals>" not in value.__qualname__:
        return qualified_name(value)
    raise TypeError(f"no stable key can be built from {value!r:.100}; use numbers, text or bytes")


def qualified_name(named: Any) -> str:
    # A spawned multiprocessing child imports the main script under another name.
    module = "__main__" if named.__module__ == "__mp_main__" else named.__module__
    return f"{module}.{named.__qualname__}"


def is_named_tuple(kind: type) -> bool:
    return issubclass(kind, tuple) and hasattr(kind, "_fields")


def is_pydantic(kind: type, base: str, module: str = "pydantic") -> bool:
    """Whether it derives from that class. Never imports pydantic."""
    return issubclass(kind, getattr(sys.modules.get(module), base, ()))


def attributes(instance: Any) -> dict[str, Any]:
    """A dataclass's fields, and whatever else `__post_init__` or a subclass has set."""
    fields = {field.name: getattr(instance, field.name) for field in dataclasses.fields(instance)}
    return {**getattr(instance, "__dict__", {}), **fields}
