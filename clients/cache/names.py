"""Names classes and functions in keys and results.

A name is trusted until this process sees two different definitions of it. The first keeps the name,
and each later one gets a suffix. Running the same `class` or `def` again makes no new definition.

Processes may meet a factory's classes in any order. So if a class cannot be imported, its fields,
bases and constants are part of its name from the start.
"""

from __future__ import annotations

import functools
import inspect
import logging
import secrets
import sys
from collections import ChainMap
from collections.abc import Iterator, MutableMapping
from enum import Enum
from hashlib import blake2b
from types import CodeType, FunctionType, MemberDescriptorType
from typing import Any, get_args, get_origin
from weakref import WeakKeyDictionary, ref

from .introspection import (
    closure,
    fields_of,
    generic_origin,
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
_CONTAINERS = (list, dict, set)
_METHODS = (classmethod, staticmethod, property, type(functools.cache(id)))
_FIELD_OPTIONS = ("type", "annotation", "serialization_alias", "exclude")
_GENERATED = ("_abc_impl", "__annotate", "model_fields", "model_computed_fields")
_LIBRARIES = sys.stdlib_module_names | {"pydantic", "sqlmodel"}
_REDEFINED = "%s has several definitions; rename one, unless all processes use them in one order"

warn_once = functools.lru_cache(1_024)(logging.getLogger("coterie").warning)
_known: dict[object, list[tuple[list[object], str]]] = {}
"""The definitions of each name, with their suffixes."""
_suffixes: WeakKeyDictionary[type, dict[bool, str]] = WeakKeyDictionary()


def _suffix(parts: list[object], name: str, *scope: object) -> str:
    """Record a definition. Return "" if it equals the first of that name and scope."""
    has_objects, unshared = tuple in map(type, parts), f"#{secrets.token_hex(10)}"
    if len(_known) >= NAMES_MAX and (name, *scope) not in _known:
        return unshared if has_objects else ""
    known = _known.setdefault((name, *scope), [(parts, "")])
    if len(known) < DEFINITIONS_MAX and all(other != parts for other, _ in known):
        if len(known) == 1:
            logging.getLogger("coterie").warning(_REDEFINED, name)
        used = [c.co_names + c.co_consts for c in parts if type(c) is CodeType]
        shared = _digest([str(len(known)), *parts, *_parts(tuple(used), {})])
        known.append((parts, unshared if has_objects else shared))
    return next((suffix for other, suffix in known if other == parts), unshared)


def _digest(parts: list[object]) -> str:
    texts = [part for part in parts if type(part) is str]
    return f"#{blake2b(ascii(texts).encode(), digest_size=10).hexdigest()}" if texts else ""


def _without_lines(code: CodeType) -> CodeType:
    """An edit elsewhere in the module, or of a comment, makes no new definition."""
    inner = (_without_lines(one) if type(one) is CodeType else one for one in code.co_consts)
    return code.replace(co_firstlineno=1, co_linetable=b"", co_consts=tuple(inner))


def _is_library(module: object) -> bool:
    return str(module).partition(".")[0] in _LIBRARIES


def _parts(
    value: Any, seen: MutableMapping[int, object], is_captured: bool = False
) -> Iterator[object]:
    """Flatten a definition into code, text for each constant, and a tuple for any other object."""
    kind, inner = type(value), list[Any]()
    package = str(kind.__module__).partition(".")[0]  # a proxy's class has a property there
    if kind in _SCALARS or package in _SCALAR_MODULES:
        yield repr(value)
    elif kind is MemberDescriptorType or id(value) in seen:
        return
    elif issubclass(kind, type):
        yield qualified_name(value)
        yield from () if is_importable(value) else _class_parts(value, seen)
    elif kind is FunctionType:
        seen[id(value)] = value
        yield _without_lines(value.__code__)
        is_generated, is_captured = _is_library(value.__globals__.get("__name__")), True
        inner = [inspect.unwrap(value)] if is_generated else [*closure(value).values()]
        inner += [*(value.__defaults__ or ()), *(value.__kwdefaults__ or {}).values()]
    elif kind in _METHODS or is_cached_property(value):
        inner = [getattr(value, a) for a in ("__wrapped__", "fget", "func") if hasattr(value, a)]
    elif issubclass(kind, Enum):
        inner = [kind, value._value_]
    # The body of a class builds its containers anew in each run, so their contents count.
    elif kind in (tuple, frozenset) or (kind in _CONTAINERS and not is_captured):
        yield f"{kind.__name__} of {len(value)}"
        inner = list(value.items() if kind is dict else value)
        if kind in (set, frozenset):
            inner.sort(key=lambda item: _digest([*_parts(item, ChainMap({}, seen))]))
    elif package in ("typing", "types") and get_args(value):
        inner = list(get_args(value))
    else:
        yield id(value), ref(value) if kind.__weakrefoffset__ else value
    if kind in _CONTAINERS:
        seen[id(value)] = value
    for part in inner:
        yield from _parts(part, seen, is_captured)


def _members(kind: type) -> dict[str, Any]:
    """What the body of a class defines, apart from its fields."""
    fields = fields_of(kind)
    return {
        name: member
        for name, member in list(vars(kind).items())
        if name not in fields and not name.startswith(_GENERATED)
        if type(member) is FunctionType or not (name.startswith("_") and name.endswith("_"))
    }


def _field_parts(kind: type, seen: MutableMapping[int, object]) -> list[object]:
    options = [
        (name, field._value_)
        if issubclass(kind, Enum)
        else (name, *(getattr(field, option, 0) for option in _FIELD_OPTIONS))
        for name, field in fields_of(kind).items()
    ]
    # An enum's values are its whole state. Other fields' values are in each key.
    return [p for p in _parts(options, seen) if type(p) is str or issubclass(kind, Enum)]


def _class_parts(kind: type, seen: MutableMapping[int, object]) -> list[object]:
    seen[id(kind)] = kind
    return [*_field_parts(kind, seen), *_parts((kind.__bases__, _members(kind)), seen)]


def _public_parts(kind: type) -> list[object]:
    """The bases and members that the program gave a class. A plain dataclass or model has none."""
    own = [base for base in kind.__bases__ if not _is_library(base.__module__)]
    own += [m for name, m in _members(kind).items() if not name.startswith(("__", "model_config"))]
    return [part for member in own for part in _parts(member, {id(kind): kind})]


def holds_objects(kind: type) -> bool:
    """Whether another process may mean a different class by its `class_name`."""
    return tuple in map(type, _public_parts(kind))


def function_suffix(name: str, function: Any, cache: str) -> str:
    function = inspect.unwrap(function, stop=inspect.isfunction)
    if not inspect.isfunction(function):
        return ""
    code = function.__code__
    # The key of a nested function already has its line.
    scope = (code.co_qualname, code.co_firstlineno) if code.co_flags & inspect.CO_NESTED else ()
    return _suffix([_without_lines(code)], name, "def", cache, *scope)


def code_digest(function: Any) -> str:
    """A digest of a function's instructions, or "" if it has none."""
    function = inspect.unwrap(function, stop=inspect.isfunction)
    return _digest([*_instructions(function.__code__)]) if inspect.isfunction(function) else ""


def _instructions(code: CodeType) -> Iterator[object]:
    yield repr((code.co_code, code.co_names))
    for constant in code.co_consts:
        yield from _instructions(constant) if type(constant) is CodeType else _parts(constant, {})


def class_name(kind: type, separator: str = ".", *, shows_fields: bool = False) -> str:
    """`shows_fields`: the names of the fields stand beside this name, which can omit them."""
    name = f"{module_name(kind)}{separator}{kind.__qualname__}"
    if generic_origin(kind) is not kind:
        arguments = vars(kind)["__pydantic_generic_metadata__"]["args"]
        name += str(_foreign_names(arguments, kind.__module__) or "")
        kind = generic_origin(kind)
    suffixes = _suffixes.setdefault(kind, {})
    if shows_fields not in suffixes:
        suffixes.setdefault(shows_fields, _class_suffix(kind, shows_fields))
    return name + suffixes[shows_fields]


def _class_suffix(kind: type, shows_fields: bool) -> str:
    digest, parts = "", _class_parts(kind, {})
    if is_importable(kind):  # its objects are like globals, which no key covers
        parts = [part for part in parts if type(part) is not tuple]
    else:
        fields = [] if shows_fields else _field_parts(kind, {id(kind): kind})
        digest = _digest(_public_parts(kind) + fields)
        if imported := loaded_class(kind.__module__, kind.__qualname__):
            class_name(imported, shows_fields=shows_fields)  # it comes first in every process
    shown = tuple(fields_of(kind)) if shows_fields else None
    return digest + _suffix(parts, qualified_name(kind), digest, shown)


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
