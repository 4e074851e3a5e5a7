"""Stable cache keys.

A value becomes a key only if its whole state is known. Keys are stored and shared, so the text of a
value must not change.

Equal arguments of a memoized function have one key, so that `invalidate` finds their results. But
the function can tell them apart by their *details*: the order of a dict, the fields that were
passed to a pydantic model, and the cached properties that are filled. So a result is stored with a
digest of those.
"""

from __future__ import annotations

import dataclasses
import inspect
import re
from collections import Counter, OrderedDict, defaultdict, deque
from contextvars import ContextVar
from datetime import date, datetime, time, timedelta, timezone, tzinfo
from decimal import Decimal
from enum import Enum, Flag, auto
from fractions import Fraction
from hashlib import blake2b
from pathlib import Path, PosixPath, PurePath, PurePosixPath, PureWindowsPath, WindowsPath
from types import MappingProxyType, SimpleNamespace
from typing import Any
from uuid import UUID
from zoneinfo import ZoneInfo

from ...bus.signals import reraise_if_from_signal
from .introspection import (
    FROZENDICT,
    IP_TYPES,
    Ambiguous,
    attributes,
    dataclass_state,
    fields_of,
    is_cached_property,
    is_named_tuple,
    is_pydantic,
    model_state,
    real_type,
)
from .names import class_name, warn_once

KEY_BYTES_MAX = 200
"""Longer keys are replaced by their digest."""

_PLAIN = (str, bytes, int, float, complex, real_type(date), timedelta, Decimal, Fraction, UUID)
"""Types whose `repr` identifies the value in every process."""
_CLOCKS = (real_type(datetime), time)
"""The same, if the `repr` of their time zone identifies that."""
_SCALARS = _CLOCKS + _PLAIN
_PATHS = (PosixPath, PurePosixPath, WindowsPath, PureWindowsPath)
_ZONE_PACKAGES = ("datetime", "zoneinfo", "dateutil", "pendulum", "pydantic_core", "pytz")
_SCALAR_PACKAGES = ("asyncpg", "numpy", "pandas")
"""Their subclasses of scalars keep state in C, and show it in their `repr`."""

_filled: ContextVar[dict[int, str] | None] = ContextVar("filled", default=None)
"""While cached properties count: the keys of their values, by id."""
_UNKNOWN = "the state of the cached_property %s is unknown; if it can differ, give memoize key="


class _Detail(Enum):
    """How much a text shows of equal values."""

    NONE = auto()
    PASSED_FIELDS = auto()
    ALL = auto()


_detail = ContextVar("detail", default=_Detail.PASSED_FIELDS)
_has_details = ContextVar("has_details", default=False)


class _Attributes(dict[str, Any]):
    """An object's state. Unlike a dict's, its order means nothing."""


def key(*args: Any, **kwargs: Any) -> str:
    """Build a cache key from arguments. It is the same in every process and run.

    Types matter: `1`, `1.0`, `True` and `"1"` give different keys. Raises TypeError for a value
    whose whole state is unknown.
    """
    try:
        parts = [_text(value) for value in args]
        parts += [f"{_keyword(name)}={_text(kwargs[name])}" for name in sorted(kwargs)]
    except RecursionError:
        raise TypeError("no stable key can be built from a value that contains itself") from None
    except TypeError as error:
        kind = Ambiguous if isinstance(error, Ambiguous) else TypeError
        raise kind(f"no stable key can be built: {error}") from None
    text = f"({','.join(parts)})"
    fits = text.isprintable() and len(text.encode()) <= KEY_BYTES_MAX
    return text if fits else f"({_digest(text)})"


def key_and_details(args: tuple[Any, ...], kwargs: dict[str, Any]) -> tuple[str, str]:
    """Return the key that equal arguments share, and a digest of their order and passed fields.

    The digest is "" if they have neither.
    """
    text, has_details = _key_with(_Detail.NONE, args, kwargs)
    return text, _digest(_key_with(_Detail.ALL, args, kwargs)[0]) if has_details else ""


def _key_with(detail: _Detail, args: tuple[Any, ...], kwargs: dict[str, Any]) -> tuple[str, bool]:
    tokens = _detail.set(detail), _has_details.set(False)
    try:
        return key(*args, **kwargs), _has_details.get()
    finally:
        _detail.reset(tokens[0])
        _has_details.reset(tokens[1])


def filled_digest(*values: Any) -> str:
    """A digest of the values with their filled cached properties, or "" if none is filled."""
    if all(type(value) in _PLAIN for value in values):
        return ""
    token = _filled.set(found := dict[int, str]())
    try:
        text, _ = _key_with(_Detail.ALL, values, {})
    finally:
        _filled.reset(token)
    return _digest(text) if found else ""


def _digest(text: str) -> str:
    return blake2b(text.encode("utf-8", "backslashreplace"), digest_size=20).hexdigest()


def _keyword(name: str) -> str:
    """A name from `**query` could otherwise spell out further arguments."""
    return repr(name) if any(mark in name for mark in ",='\"") else name


def _text(value: Any) -> str:
    kind = type(value)  # not `isinstance`, which a proxy deceives
    if value is None or kind is bool or kind in _PLAIN:
        return repr(value)
    if kind in (tuple, list):
        opening, closing = "[]" if kind is list else "()"
        return f"{opening}{','.join(map(_text, value))},{closing}"
    if kind is set:
        return f"{{{','.join(sorted(map(_text, value)))}}}"
    if kind is dict or kind is _Attributes:
        return _dict_text(value)
    if kind in _PATHS:  # pathlib's module name differs between Python versions
        return f"<{kind.__name__} {str(value)!r}>"
    if issubclass(kind, _SCALARS):
        return _scalar_text(value)
    state, rest = _state(value)
    name = class_name(kind, shows_fields=isinstance(state, dict))
    return f"<{name} {_text(state)}{_suffix(_without_cached(kind, rest))}>"


def _dict_text(value: dict[Any, Any]) -> str:
    items = [f"{_text(name)}:{_text(item)}" for name, item in value.items()]
    has_order = type(value) is dict and len(items) > 1
    if has_order:
        _has_details.set(True)
    if not has_order or _detail.get() is not _Detail.ALL:
        items.sort()
    return f"{{{','.join(items)}:}}"


def _suffix(rest: dict[str, Any]) -> str:
    return f"+{_text(rest)}" if rest else ""


def _scalar_text(value: Any) -> str:
    """A datetime, a time, or a subclass of a plain type, such as an `IntEnum`."""
    kind: Any = type(value)
    if (real := real_type(kind)) is not kind:
        return _text(real(*value.__reduce_ex__(4)[1]))  # protocol 4 keeps `fold`
    base: Any = next(base for base in _SCALARS if issubclass(kind, base))
    is_datetime = base is real_type(datetime)  # freezegun would replace a global for that class
    rest = _zone_state(value.tzinfo) if base in _CLOCKS and value.tzinfo is not None else {}
    if kind is time:
        return repr(value) + _suffix(rest)
    if kind.__module__.partition(".")[0] not in _SCALAR_PACKAGES:
        rest |= _enum_state(value) if issubclass(kind, Enum) else attributes(value, base)
        if is_datetime and kind.__repr__ is not base.__repr__:
            rest[""] = base.__repr__(value)
    if is_datetime:
        base = real_type(date)  # as in stored keys
    shown, plain = repr(value), base.__repr__(value)  # a subclass's repr may hide the value
    if " at 0x" in shown:
        shown = ""
    return f"{class_name(kind)}:{shown}:{plain}{_suffix(_without_cached(kind, rest))}"


def _zone_state(zone: tzinfo) -> dict[str, Any]:
    """What the zone's `repr` may not show."""
    if re.search(r" at 0x|\.\.\.|from_file|tzical", repr(zone)):  # built from rules or a stream
        raise Ambiguous(f"the rules of the time zone {zone!r:.100} are unknown; use ZoneInfo")
    if type(zone).__module__.partition(".")[0] in _ZONE_PACKAGES:
        return {}
    return {
        "tzinfo": (class_name(type(zone)), _without_cached(type(zone), attributes(zone, tzinfo)))
    }


def _enum_state(member: Any) -> dict[str, Any]:
    """Nothing for a declared member or flag. `_missing_` can create others, under any name."""
    if isinstance(member, Flag) or type(member).__members__.get(member.name) is member:
        return {}
    return dict(vars(member))


def _state(value: Any) -> tuple[object, dict[str, Any]]:
    """Reduce a value to simpler ones: the state that its type always has, and any other."""
    kind = type(value)
    if issubclass(kind, Enum):
        return value.name or value.value, _enum_state(value)  # an empty flag has no name
    if issubclass(kind, PurePath):
        return str(value), attributes(value, Path)
    if kind in IP_TYPES or is_pydantic(kind, "AnyUrl"):
        return str(value), {}
    if kind in (range, bytearray, timezone) or (kind is ZoneInfo and value.key):
        return repr(value), {}
    if kind is re.Pattern:
        return (value.pattern, value.flags), {}
    if kind is SimpleNamespace:
        return vars(value), {}
    if dataclasses.is_dataclass(kind):
        return _without_cached(kind, dataclass_state(value)), {}
    if is_pydantic(kind, "BaseModel"):
        return _model_state(value), {}
    if issubclass(kind, type) and "<locals>" not in value.__qualname__:
        return class_name(real_type(value)), {}
    return _collection_state(value)


def _model_state(model: Any) -> dict[str, Any]:
    state = _Attributes(model_state(model))
    state["__dict__"] = _without_cached(type(model), state["__dict__"])
    _has_details.set(True)
    if _detail.get() is _Detail.NONE:  # as if every field had been passed
        extra = state.get("__pydantic_extra__") or ()
        state["__pydantic_fields_set__"] = {*fields_of(type(model)), *extra}
    return state


def _collection_state(value: Any) -> tuple[object, dict[str, Any]]:
    kind = type(value)
    if kind is frozenset:
        return set(value), {}
    if kind is deque:
        return (list(value), value.maxlen), {}
    if is_named_tuple(kind):
        added = _without_cached(kind, vars(value)) if kind.__dictoffset__ else None
        return (list(tuple.__iter__(value)), added), {}
    if kind is OrderedDict:
        return list(value.items()), vars(value)
    if kind is Counter:
        return dict(value), vars(value)
    if kind is defaultdict:
        return (dict(value), value.default_factory), {}
    if kind is FROZENDICT or (
        kind is MappingProxyType and repr(value).startswith("mappingproxy({")
    ):
        return dict(value), {}
    raise TypeError(
        f"the state of {kind.__module__}.{kind.__name__} is unknown; use numbers, text or bytes"
    )


def _without_cached(kind: type, state: dict[str, Any]) -> dict[str, Any]:
    fields = fields_of(kind) if state else {}
    kept, found = _Attributes(), _filled.get()
    for name, item in state.items():
        if name in fields or not is_cached_property(inspect.getattr_static(kind, name, None)):
            kept[name] = item
        elif found is not None:
            if id(item) not in found:
                found[id(item)] = ""  # It may refer back to its owner.
                try:
                    found[id(item)] = key(item)
                except Exception as error:  # Even reading a database row's field may raise.
                    reraise_if_from_signal(error)
                    warn_once(_UNKNOWN, f"{kind.__qualname__}.{name}")
            kept[name] = found[id(item)]
    return kept
