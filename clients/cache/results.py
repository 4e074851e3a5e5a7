"""MessagePack that preserves the types of memoized results.

A value that plain MessagePack cannot represent becomes an array of an extension, which holds the
name of its type, and its state. Decoding imports nothing. It builds only the types listed here,
and the enums, named tuples, dataclasses and pydantic types that the program has already loaded.
"""

from __future__ import annotations

import dataclasses
import sys
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable
from datetime import date, datetime, time, timedelta, timezone
from decimal import Decimal
from enum import Enum
from fractions import Fraction
from pathlib import PosixPath, PurePosixPath, PureWindowsPath
from types import SimpleNamespace
from typing import Any
from uuid import UUID
from weakref import WeakValueDictionary
from zoneinfo import ZoneInfo

import msgpack  # type: ignore[import-untyped]

from ..codecs import IP_TYPES, attributes, is_named_tuple, is_pydantic, real_type

_EXTENSION = 67
_FACTORIES = (None, list, set, dict, int, float, str, Counter, Decimal, deque)
"""The supported `defaultdict` factories. Positions are stored: append only."""

_Conversion = tuple[Callable[[Any], Any], Callable[[Any], Any]]


def _clock(kind: type[datetime] | type[time]) -> _Conversion:
    return (
        lambda v: [v.replace(tzinfo=None).isoformat(), v.tzinfo, v.fold],
        lambda s: kind.fromisoformat(s[0]).replace(tzinfo=s[1], fold=s[2]),
    )


_TEXTUAL = (Decimal, Fraction, UUID, complex, PosixPath, PurePosixPath, PureWindowsPath, *IP_TYPES)
_CONVERSIONS: dict[type, _Conversion] = {
    **{kind: (str, kind) for kind in _TEXTUAL},
    **{kind: (list, kind) for kind in (tuple, set, frozenset)},
    **{kind: (dict, kind) for kind in (OrderedDict, Counter)},
    int: (hex, lambda s: int(s, 16)),  # beyond 64 bits
    real_type(date): (str, real_type(date).fromisoformat),
    real_type(datetime): _clock(real_type(datetime)),
    time: _clock(time),
    timedelta: (lambda v: [v.days, v.seconds, v.microseconds], lambda s: timedelta(*s)),
    timezone: (lambda v: v.__getinitargs__(), lambda s: timezone(*s)),
    ZoneInfo: (lambda v: v.key, ZoneInfo),
    range: (lambda v: [v.start, v.stop, v.step], lambda s: range(*s)),
    deque: (lambda v: [list(v), v.maxlen], lambda s: deque(*s)),
    SimpleNamespace: (vars, lambda s: SimpleNamespace(**s)),
    defaultdict: (
        lambda v: [_FACTORIES.index(v.default_factory), dict(v)],
        lambda s: defaultdict(_FACTORIES[s[0]], s[1]),
    ),
}
_BUILDERS = {kind.__name__: build for kind, (_, build) in _CONVERSIONS.items()}


class ResultCodec:
    """Encodes the results of one function."""

    def __init__(self) -> None:
        self._classes: WeakValueDictionary[str, type] = WeakValueDictionary()
        """Classes seen while encoding. One defined in a function cannot be found by name."""

    def dumps(self, result: Any) -> tuple[bytes, bool]:
        """Return the encoding, and whether it uses the extension."""
        try:
            return msgpack.packb(result, strict_types=True), False
        except (TypeError, OverflowError):
            return msgpack.packb(result, strict_types=True, default=self._reduce), True

    def loads(self, data: bytes, extended: bool) -> Any:
        hook = self._build if extended else None
        return msgpack.unpackb(data, strict_map_key=False, list_hook=hook)

    def _reduce(self, value: Any) -> list[Any]:
        if is_pydantic(type(value), "TzInfo", "pydantic_core"):
            value = timezone(value.utcoffset(None))
        kind = real_type(type(value))
        if kind in _CONVERSIONS:
            name, state = kind.__name__, _CONVERSIONS[kind][0](value)
        else:
            name = f"{kind.__module__}:{kind.__qualname__}"
            if isinstance(value, Enum):
                state = value.value
            elif is_named_tuple(kind):
                state = value._asdict()
            elif dataclasses.is_dataclass(kind):
                state = attributes(value)
            elif is_pydantic(kind, "BaseModel"):
                state = value.__getstate__()
            elif is_pydantic(kind, "AnyUrl"):
                state = str(value)
            else:
                raise TypeError(f"{kind.__name__} is not a supported type; give the cache a codec")
            self._classes[name] = kind
        return [msgpack.ExtType(_EXTENSION, name.encode()), state]

    def _build(self, items: list[Any]) -> Any:
        if len(items) != 2 or type(items[0]) is not msgpack.ExtType or items[0].code != _EXTENSION:
            return items
        name, state = items[0].data.decode(), items[1]
        if name in _BUILDERS:
            return _BUILDERS[name](state)
        kind: Any = self._classes.get(name) or _loaded_class(name)
        if issubclass(kind, Enum) or is_pydantic(kind, "AnyUrl"):
            return kind(state)
        if is_pydantic(kind, "BaseModel"):
            return _model(kind, state)
        if is_named_tuple(kind):
            return kind._make(state[field] for field in kind._fields)
        if any(field.name not in state for field in dataclasses.fields(kind)):
            raise TypeError(f"{name} has new fields")
        value = object.__new__(kind)  # __post_init__ already ran on this state
        for attribute, item in state.items():
            object.__setattr__(value, attribute, item)
        return value


def _model(kind: Any, state: Any) -> Any:
    model = object.__new__(kind)  # its validators already ran on this state
    model.__setstate__(state)
    if not kind.model_fields.keys() <= vars(model).keys():
        raise TypeError(f"{kind.__name__} has new fields")
    return model


def _loaded_class(name: str) -> Any:
    module, _, path = name.partition(":")
    found = sys.modules[module]
    for part in path.split("."):
        found = vars(found)[part]
    return found
