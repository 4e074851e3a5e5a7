"""Names classes and functions in keys and results.

A name is trusted until this process sees two different definitions of it. The first keeps the name,
and each later one gets a suffix. Running the same `class` or `def` again makes no new definition.

Processes may meet a factory's classes in any order. So if a class cannot be imported, its fields
and constants are part of its name from the start.
"""

from __future__ import annotations

import inspect
import logging
import secrets
import sys
from collections.abc import Iterator
from enum import Enum
from hashlib import blake2b
from types import CodeType, FunctionType
from typing import Any, get_args, get_origin
from weakref import WeakKeyDictionary

from .introspection import (
    closure,
    fields_of,
    is_cached_property,
    is_importable,
    loaded_class,
    module_name,
    qualified_name,
)

NAMES_MAX = 10_000
DEFINITIONS_MAX = 100
"""Per name. Any further definition is kept apart even from an equal one."""

_SCALARS = (str, bytes, int, float, bool, type(None))
_SCALAR_MODULES = ("datetime", "decimal", "pathlib", "uuid", "zoneinfo")
_FIELD_OPTIONS = ("value", "type", "annotation", "serialization_alias", "exclude")
_GENERATED = ("_abc_impl", "__annotate", "model_fields", "model_computed_fields")
_REDEFINED = "%s has several definitions; rename one, unless all processes use them in one order"

_known: dict[object, list[tuple[list[object], str]]] = {}
"""The definitions of each name, with their suffixes."""
_suffixes: WeakKeyDictionary[type, dict[bool, str]] = WeakKeyDictionary()


def _suffix(parts: list[object], name: str, *scope: object) -> str:
    """Record a definition. Return "" if it equals the first of that name and scope."""
    if len(_known) >= NAMES_MAX:
        _known.clear()
    known, unshared = _known.setdefault((name, *scope), [(parts, "")]), f"#{secrets.token_hex(10)}"
    if len(known) < DEFINITIONS_MAX and all(other != parts for other, _ in known):
        if len(known) == 1:
            logging.getLogger("coterie").warning(_REDEFINED, name)
        lines = [part.co_firstlineno for part in parts if type(part) is CodeType]
        has_objects = any(type(part) is tuple for part in parts)
        known.append(
            (parts, unshared if has_objects else _digest([f"{len(known)}{lines}", *parts]))
        )
    return next((suffix for other, suffix in known if other == parts), unshared)


def _digest(parts: list[object]) -> str:
    texts = [part for part in parts if type(part) is str]
    return f"#{blake2b(ascii(texts).encode(), digest_size=10).hexdigest()}" if texts else ""


def _parts(value: Any, seen: list[object]) -> Iterator[object]:
    """Flatten a definition into its code, text for each constant, and `(id, object)` for others."""
    kind, inner = type(value), list[Any]()
    if kind in _SCALARS or kind.__module__.partition(".")[0] in _SCALAR_MODULES:
        yield repr(value)
    elif any(value is one for one in seen) or inspect.ismemberdescriptor(value):
        return
    elif issubclass(kind, type):
        yield qualified_name(value)
        yield from () if is_importable(value) else _class_parts(value, seen)
    elif kind is FunctionType:
        seen.append(value)
        yield value.__code__
        package = str(value.__globals__.get("__name__")).partition(".")[0]
        is_generated = package in sys.stdlib_module_names or package == "pydantic"
        inner = [inspect.unwrap(value)] if is_generated else [*closure(value).values()]
        inner += [*(value.__defaults__ or ()), *(value.__kwdefaults__ or {}).values()]
    elif kind in (classmethod, staticmethod, property) or is_cached_property(value):
        inner = [getattr(value, a) for a in ("__func__", "fget", "func") if hasattr(value, a)]
    elif issubclass(kind, Enum):
        inner = [kind, value.value]
    elif kind is tuple or (kind.__module__ in ("typing", "types") and get_args(value)):
        inner = list(get_args(value) or value)
    else:
        yield id(value), value
    for part in inner:
        yield from _parts(part, seen)


def _members(kind: type) -> dict[str, Any]:
    """What the body of a class defines, apart from its fields."""
    fields = fields_of(kind)
    return {
        name: member
        for name, member in list(vars(kind).items())
        if name not in fields and not name.startswith(_GENERATED)
        if type(member) is FunctionType or not (name.startswith("_") and name.endswith("_"))
    }


def _field_parts(kind: type, seen: list[object]) -> list[object]:
    fields = fields_of(kind).items()
    options = [(name, *(getattr(field, o, 0) for o in _FIELD_OPTIONS)) for name, field in fields]
    return [part for part in _parts(tuple(options), seen) if type(part) is str]


def _class_parts(kind: type, seen: list[object]) -> list[object]:
    seen.append(kind)
    members = [(name, _frozen(member)) for name, member in _members(kind).items()]
    return [*_field_parts(kind, seen), *_parts((*kind.__bases__, *members), seen)]


def _frozen(member: Any) -> Any:
    """The body of a class builds its containers anew in each run, so their contents count."""
    if type(member) in (set, frozenset):
        return tuple(sorted(member, key=lambda item: item if type(item) is str else ""))
    if type(member) is dict:
        return tuple(member.items())
    return tuple(member) if type(member) is list else member


def function_suffix(name: str, function: Any) -> str:
    function = inspect.unwrap(function, stop=inspect.isfunction)
    if not inspect.isfunction(function):
        return ""
    code = function.__code__
    # The key of a nested function already has its line.
    scope = (code.co_qualname, code.co_firstlineno) if code.co_flags & inspect.CO_NESTED else ()
    return _suffix([code], name, "def", *scope)


def class_name(kind: type, separator: str = ".", *, shows_fields: bool = False) -> str:
    """`shows_fields`: the names of the fields stand beside this name, which can omit them."""
    name = f"{module_name(kind)}{separator}{kind.__qualname__}"
    generic = vars(kind).get("__pydantic_generic_metadata__")
    if generic and generic["origin"]:  # pydantic creates `Page[Item]` on demand
        name += str(_foreign_names(generic["args"], kind.__module__) or "")
        kind = generic["origin"]
    suffixes = _suffixes.setdefault(kind, {})
    if shows_fields not in suffixes:
        suffixes.setdefault(shows_fields, _class_suffix(kind, shows_fields))
    return name + suffixes[shows_fields]


def _class_suffix(kind: type, shows_fields: bool) -> str:
    digest = ""
    if not is_importable(kind):
        public = tuple(member for name, member in _members(kind).items() if name[:2] != "__")
        fields = [] if shows_fields else _field_parts(kind, [kind])
        digest = _digest([*_parts(public, [kind]), *fields])
        if imported := loaded_class(kind.__module__, kind.__qualname__):
            class_name(imported, shows_fields=shows_fields)  # it comes first in every process
    shown = tuple(fields_of(kind)) if shows_fields else None
    return digest + _suffix(_class_parts(kind, []), qualified_name(kind), digest, shown)


def _foreign_names(arguments: tuple[Any, ...], module: str) -> list[str]:
    """The classes among type arguments that their short names do not identify in `module`."""
    names = []
    for argument in arguments:
        if get_origin(argument) is None and isinstance(argument, type):
            name = class_name(argument)
            if name not in (f"{home}.{argument.__name__}" for home in (module, "builtins")):
                names.append(name)
        names += _foreign_names(get_args(argument), module)
    return names
