"""Encodes memoized results so that they come back as they were.

A value that plain MessagePack cannot represent becomes an array of an extension, which holds the
name of its type, and its state. Decoding imports nothing. It builds only the types listed here,
and the loaded enums, named tuples, dataclasses, pydantic types and subclasses of built-in types.
"""

from __future__ import annotations

import dataclasses
import secrets
from base64 import b64decode, b64encode
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable
from datetime import date, datetime, time, timedelta, timezone
from decimal import Decimal
from enum import Enum
from fractions import Fraction
from pathlib import PosixPath, PurePosixPath, PureWindowsPath
from types import SimpleNamespace
from typing import Any, NamedTuple
from uuid import UUID
from weakref import WeakKeyDictionary, WeakValueDictionary
from zoneinfo import ZoneInfo

import msgpack  # type: ignore[import-untyped]

from ...bus.signals import reraise_if_from_signal
from ..codecs import VALUE_BYTES_MAX, Encoder, too_large
from ..errors import TooLarge
from .call_keys import CallKey
from .comparison import changed_part
from .introspection import (
    FROZENDICT,
    IP_TYPES,
    attributes,
    dataclass_state,
    is_named_tuple,
    is_pydantic,
    loaded_class,
    real_type,
)
from .names import DEFINITIONS_MAX, class_name, holds_objects
from .records import RECORD, RecordEncoder

PLAIN, EXTENDED, RECORDED = "", "+", "="
"""The marks that end a result's key. `EXTENDED` is for what plain MessagePack or the cache's codec
does not preserve. `RECORDED` is for a record (`records.py`). Processes of 0.9 would pass that to
the codec, so it has a key of its own."""

RESULTS_MAX = 4
"""Different results under one key. Each hit reads them all."""
DIGESTS_MAX = 32
"""Of one result."""

_EXTENSION = 67
_FACTORIES = (None, list, set, dict, int, float, str, Counter, Decimal, deque)
"""The supported `defaultdict` factories. Positions are stored: append only."""

_Conversion = tuple[Callable[[Any], Any], Callable[[Any], Any]]


class _Guarded(NamedTuple):
    """A stored result, for the calls whose `CallKey.variant` is one of these digests.

    The key's further results follow the digests in that list, the latest first.
    """

    digests: list[Any]
    data: bytes
    extended: bool

    def results(self) -> list[_Guarded]:
        """This result and the further ones, each with only its own digests."""
        own = self._replace(digests=[one for one in self.digests if type(one) is str])
        return [own, *(one for one in self.digests if type(one) is _Guarded)]


def _combined(new: _Guarded, stored: list[_Guarded]) -> list[_Guarded]:
    """The results that a key keeps once `new` is added, or none if it replaces them all."""
    kept = []
    for old in stored:
        digests = [digest for digest in old.digests if digest not in new.digests]
        if digests:
            kept.append(old._replace(digests=digests))
    for place, old in enumerate(kept):
        if (old.data, old.extended) == (new.data, new.extended):
            kept[place] = old._replace(digests=[*new.digests, *old.digests][:DIGESTS_MAX])
            return kept
    return [kept[0], new, *kept[1:]][:RESULTS_MAX] if kept else []


class _Frozen(tuple[Any]):
    """Holds a `frozendict`, which MessagePack would write as a plain map."""


def _with_frozen_marked(value: Any) -> Any:
    if FROZENDICT and type(value) is dict:
        return dict(zip(*map(_with_frozen_marked, ([*value], [*value.values()])), strict=True))
    if FROZENDICT and type(value) is list:
        return list(map(_with_frozen_marked, value))
    return _Frozen([value]) if type(value) is FROZENDICT else value


def _clock(kind: type[datetime] | type[time]) -> _Conversion:
    return (
        lambda v: [v.replace(tzinfo=None).isoformat(), v.tzinfo, v.fold],
        lambda s: kind.fromisoformat(s[0]).replace(tzinfo=s[1], fold=s[2]),
    )


_TEXTUAL = (Decimal, Fraction, UUID, complex, PosixPath, PurePosixPath, PureWindowsPath, *IP_TYPES)
_CONVERSIONS: dict[type, _Conversion] = {
    **{kind: (str, kind) for kind in _TEXTUAL},
    **{kind: (list, kind) for kind in (tuple, set, frozenset)},
    **{kind: (dict, kind) for kind in (OrderedDict, Counter, FROZENDICT) if kind},
    _Guarded: (list, _Guarded._make),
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

_BASES: dict[Any, Callable[[Any], Any]] = {
    **{kind: lambda v, k=kind: k.__getnewargs__(v)[0] for kind in (str, bytes, int, float, tuple)},
    **{kind: lambda v, k=kind: list(k.__iter__(v)) for kind in (list, set, frozenset)},
    **{kind: lambda v, k=kind: dict(k.items(v)) for kind in (dict, OrderedDict)},
}
"""Reads the content of a subclass's instance, without calling what the subclass overrides."""

_names: WeakKeyDictionary[type, str] = WeakKeyDictionary()
_classes: WeakValueDictionary[str, type] = WeakValueDictionary()
"""Classes seen while encoding, by their stored names. Not all can be found in their module."""


class ResultFormat:
    """Uses the cache's codec if that preserves a result, and otherwise `ResultCodec`. In a cache
    with a codec, the latter's output is base64 text. If neither preserves it, the codec decides.

    A result always passes through the codec, which may encrypt it. The digests of a result's
    variants do not: they are in a record around the codec's output.
    """

    def __init__(self, encoder: Encoder) -> None:
        self._encoder = encoder
        self._codec = ResultCodec()
        self.shared_mark = RECORDED if isinstance(encoder, RecordEncoder) else EXTENDED
        """That of the key which holds results with digests."""
        self.marks = tuple(dict.fromkeys((PLAIN, EXTENDED, self.shared_mark)))

    def decode(self, value: Any, mark: str, call: CallKey | None = None) -> Any:
        """Decode what the cache's `get` returned. Raises LookupError if it is a result for
        another variant of the call."""
        found = self._unpacked(value) if mark == RECORDED else self._decoded(value, bool(mark))
        variant = call.variant if call else ""
        if type(found) is not _Guarded:
            if variant:
                raise LookupError(variant)
            return found
        if not call or variant in found.digests:
            return self._loaded(found.data, found.extended)
        for further in found.results():
            if variant in further.digests:
                return self._loaded(further.data, further.extended)
        raise LookupError(variant)

    def _decoded(self, value: Any, extended: bool) -> Any:
        if self._encoder.loads is None:
            return self._codec.loads(value, extended)
        return self._codec.loads(b64decode(value), True) if extended else value

    def encode(self, result: Any, call: CallKey | None = None) -> tuple[bytes, str, Any]:
        """Return the bytes to store, the mark of their key, and their decoded copy."""
        data, extended, copy = self._encoded(result)
        if call and any(digests := call.digests()):
            try:
                return self._packed(_Guarded(digests, data, extended)), self.shared_mark, copy
            except TooLarge:
                if call.variant:
                    raise
        return data, EXTENDED if extended else PLAIN, copy

    def combine(self, data: bytes, stored: bytes) -> bytes | None:
        """Add a new result with the `shared_mark` to those that are stored for other variants.

        Return None if it is to replace them: they are for the same, unreadable, or too large.
        """
        try:
            if results := _combined(self._results(data)[0], self._results(stored)):
                first, *further = results
                return self._packed(first._replace(digests=[*first.digests, *further]))
        except Exception as error:  # a custom codec may raise anything
            reraise_if_from_signal(error)
        return None

    def _results(self, data: bytes) -> list[_Guarded]:
        """Those of a shared entry. One without digests is for the variant ""."""
        found = self._unpacked(data) if self.shared_mark == RECORDED else self._loaded(data, True)
        return found.results() if type(found) is _Guarded else [_Guarded([""], data, True)]

    def _packed(self, guarded: _Guarded) -> bytes:
        packed, _ = self._codec.dumps(guarded)
        if self.shared_mark == RECORDED:
            if len(record := RECORD + packed) > VALUE_BYTES_MAX:
                raise too_large(record)
            return record
        value = packed if self._encoder.loads is None else b64encode(packed).decode()
        return _verified(guarded, self._stored(value, True))[0]

    def _unpacked(self, record: bytes) -> _Guarded:
        found = self._codec.loads(record.removeprefix(RECORD), True)
        if type(found) is not _Guarded:  # It would be a result that the codec has not decoded.
            raise ValueError("the value is no record of results")
        return found

    def _encoded(self, result: Any) -> tuple[bytes, bool, Any]:
        if self._encoder.loads is None:
            return _verified(result, self._stored(*self._codec.dumps(result)))
        plain = None
        try:
            return _verified(result, plain := self._stored(result, False))
        except TooLarge:
            raise
        except Exception as error:  # a custom codec may raise anything
            reraise_if_from_signal(error)
        try:
            text = b64encode(self._codec.dumps(result)[0]).decode()
            return _verified(result, self._stored(text, True))
        except Exception as error:
            reraise_if_from_signal(error)
            if plain is None or isinstance(error, TooLarge):  # size must not change a result's form
                raise
            return plain

    def filler(self) -> bytes:
        """A meaningless value that does not break a listing of the cache's items."""
        if self.shared_mark == RECORDED:
            return RECORD
        return b"" if self._encoder.loads is None else self._encoder.dumps("")

    def _stored(self, value: Any, extended: bool) -> tuple[bytes, bool, Any]:
        data = self._encoder.dumps(value)
        return data, extended, self._loaded(data, extended)

    def _loaded(self, data: bytes, extended: bool) -> Any:
        loads = self._encoder.loads
        return self._decoded(loads(data) if loads else data, extended)


def _verified(result: Any, stored: tuple[bytes, bool, Any]) -> tuple[bytes, bool, Any]:
    if kind := changed_part(result, stored[2]):
        raise _unsupported(kind)
    return stored


def _unsupported(kind: type) -> TypeError:
    return TypeError(
        f"this {kind.__name__} would not come back as it was; return plain data, or give the "
        "cache a codec that preserves it"
    )


class ResultCodec:
    """MessagePack with the extension."""

    def __init__(self) -> None:
        self._returned: dict[str, type] = {}
        """Classes that the function has returned here. They stand in for another process's."""

    def dumps(self, result: Any) -> tuple[bytes, bool]:
        """Return the encoding, and whether it uses the extension."""
        result = _with_frozen_marked(result)
        try:
            return msgpack.packb(result, strict_types=True), False
        except (TypeError, OverflowError):
            return msgpack.packb(result, strict_types=True, default=self._reduce), True

    def loads(self, data: bytes, extended: bool) -> Any:
        hook = self._build if extended else None
        return msgpack.unpackb(data, strict_map_key=False, list_hook=hook)

    def _reduce(self, value: Any) -> list[Any]:
        value = value[0] if type(value) is _Frozen else value
        kind = real_type(type(value))
        if kind in _CONVERSIONS:
            name, state = kind.__name__, _CONVERSIONS[kind][0](value)
        else:
            if isinstance(value, Enum):
                state = value.value
            elif is_named_tuple(kind):
                state = value._asdict()
            elif dataclasses.is_dataclass(kind):
                state = dataclass_state(value)
            elif is_pydantic(kind, "BaseModel"):
                state = value.__getstate__()
            elif is_pydantic(kind, "AnyUrl"):
                state = str(value)
            elif _is_pydantic_zone(kind):
                state = value.utcoffset(None).total_seconds()
            elif (base := _base_of(kind)) not in (None, kind):
                is_own_dict = kind.__dictoffset__ and vars(value) is value
                state = [_BASES[base](value), None if is_own_dict else attributes(value, base)]
            else:
                raise _unsupported(kind)
            name = self._name_of(kind)
        return [msgpack.ExtType(_EXTENSION, name.encode()), _with_frozen_marked(state)]

    def _name_of(self, kind: type) -> str:
        """A random second line lets this process tell classes with equal definitions apart."""
        name = class_name(kind, ":")
        if _class_called(name) is not kind:
            if len(self._returned) >= DEFINITIONS_MAX:
                self._returned.clear()
            if self._returned.get(name) is not kind and not holds_objects(kind):
                self._returned[name] = kind
            name = _names.setdefault(kind, f"{name}\n{secrets.token_hex(8)}")
        _classes[name] = kind
        return name

    def _build(self, items: list[Any]) -> Any:
        if len(items) != 2 or type(items[0]) is not msgpack.ExtType or items[0].code != _EXTENSION:
            return items
        name, state = items[0].data.decode(), items[1]
        if name in _BUILDERS:
            return _BUILDERS[name](state)
        kind: Any = (
            _class_called(name) or _classes.get(name) or self._returned.get(name.partition("\n")[0])
        )
        if kind is None:
            raise TypeError(f"{name} is not a loaded class")
        if issubclass(kind, Enum) or is_pydantic(kind, "AnyUrl") or _is_pydantic_zone(kind):
            return kind(state)
        if is_pydantic(kind, "BaseModel"):
            return _model(kind, state)
        if is_named_tuple(kind):
            return kind._make(state[field] for field in kind._fields)
        if not dataclasses.is_dataclass(kind) and (base := _base_of(kind)):
            return _subclass_instance(kind, base, *state)
        if any(field.name not in state for field in dataclasses.fields(kind)):
            raise TypeError(f"{name} has new fields")
        value = object.__new__(kind)  # __post_init__ already ran on this state
        for attribute, item in state.items():
            object.__setattr__(value, attribute, item)
        return value


def _base_of(kind: type) -> Any:
    return next(filter(_BASES.__contains__, kind.__mro__), None)


def _subclass_instance(kind: type, base: Any, content: Any, state: dict[str, Any] | None) -> Any:
    """Without `state`, it is a dict whose items are its attributes."""
    value = base.__new__(kind, content)
    for attribute, item in ({"__dict__": value} if state is None else state).items():
        object.__setattr__(value, attribute, item)
    if issubclass(base, dict):  # `OrderedDict.__init__` would call the subclass's `__setitem__`.
        for item in content.items():
            base.__setitem__(value, *item)
    elif base.__hash__ is None:  # A mutable type gets its content afterwards.
        base.__init__(value, content)
    return value


def _model(kind: Any, state: Any) -> Any:
    model = object.__new__(kind)  # its validators already ran on this state
    model.__setstate__(state)
    if not kind.model_fields.keys() <= vars(model).keys():
        raise TypeError(f"{kind.__name__} has new fields")
    return model


def _is_pydantic_zone(kind: type) -> bool:
    return is_pydantic(kind, "TzInfo", "pydantic_core")


def _class_called(name: str) -> type | None:
    """A module's `Page[Item]` may be for any `Item`, so look among the subclasses of `Page`."""
    origin, bracket, _ = name.partition("[")
    found = loaded_class(*origin.partition("#")[0].split(":", 1))
    if found is None:
        return None
    kinds: list[type] = type.__subclasses__(found) if bracket else [found]
    return next((k for k in kinds if k.__name__ in name and class_name(k, ":") == name), None)
