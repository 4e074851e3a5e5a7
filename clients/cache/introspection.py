"""Reads a value's exact class and whole state, or refuses. Keys and results both rely on it."""

from __future__ import annotations

import builtins
import contextlib
import dataclasses
import ipaddress
import sys
from collections.abc import Mapping
from enum import Enum
from pathlib import PurePath
from types import BuiltinFunctionType, MemberDescriptorType
from typing import Any, TypeVar, cast

T = TypeVar("T", bound=type)

IP_TYPES = (
    ipaddress.IPv4Address, ipaddress.IPv4Interface, ipaddress.IPv4Network,
    ipaddress.IPv6Address, ipaddress.IPv6Interface, ipaddress.IPv6Network,
)  # fmt: skip
FROZENDICT: Any = getattr(builtins, "frozendict", None)  # since Python 3.15


class Ambiguous(TypeError):
    """A value of a supported kind could be taken for a different one."""


def real_type(kind: T) -> T:
    """Undo freezegun, which replaces `date` and `datetime` with subclasses, in imports too."""
    return cast(T, kind.__bases__[0]) if kind.__module__ == "freezegun.api" else kind


def is_named_tuple(kind: type) -> bool:
    return issubclass(kind, tuple) and hasattr(kind, "_fields")


def is_pydantic(kind: type, base: str, module: str = "pydantic") -> bool:
    """Whether it derives from that class. Never imports pydantic."""
    return issubclass(kind, getattr(sys.modules.get(module), base, ()))


def is_in_script(named: Any) -> bool:
    # A spawned multiprocessing child imports the main script under another name.
    return getattr(named, "__module__", None) in ("__main__", "__mp_main__")


def script_path() -> str:
    """The file of the main module, or "" if it has none, as in a notebook."""
    return str(getattr(sys.modules.get("__main__"), "__file__", None) or "")


def _script_name() -> str:
    """The name under which another program would import the main module."""
    if spec := getattr(sys.modules.get("__main__"), "__spec__", None):
        return str(spec.name)
    return PurePath(script_path()).stem or "__main__"


def module_name(named: Any) -> str:
    return _script_name() if is_in_script(named) else str(named.__module__)


def qualified_name(named: Any) -> str:
    return f"{module_name(named)}.{named.__qualname__}"


def loaded_class(module: str, path: str) -> type | None:
    """Find a class by its name, without importing anything."""
    is_script = module not in sys.modules and module == _script_name()
    found: object = sys.modules.get("__main__" if is_script else module)
    for part in path.split("."):
        found = getattr(found, "__dict__", {}).get(part)
    return real_type(found) if isinstance(found, type) else None


def generic_origin(kind: type) -> type:
    """`Page` for `Page[Item]`, which pydantic creates on demand. Otherwise the class itself."""
    return vars(kind).get("__pydantic_generic_metadata__", {}).get("origin") or kind


def is_importable(kind: type) -> bool:
    return kind.__module__ == "builtins" or loaded_class(kind.__module__, kind.__qualname__) is kind


def closure(function: Any) -> dict[str, Any]:
    """The variables that a function captures, without those that are still unassigned."""
    found = {}
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        with contextlib.suppress(ValueError):
            found[name] = cell.cell_contents
    return found


def is_cached_property(member: object) -> bool:
    """By name, because Django and Werkzeug have their own."""
    return any(kind.__name__ == "cached_property" for kind in type(member).__mro__)


def fields_of(kind: Any) -> Mapping[str, Any]:
    if issubclass(kind, Enum):
        return kind.__members__  # type: ignore[no-any-return]
    if dataclasses.is_dataclass(kind):
        return {field.name: field for field in dataclasses.fields(kind)}
    if is_named_tuple(kind):
        return dict.fromkeys(kind._fields)
    return kind.model_fields if is_pydantic(kind, "BaseModel") else {}


def attributes(value: Any, base: type = object) -> dict[str, Any]:
    """Return all the state that a value adds to `base`. Raises `Ambiguous` if C code keeps some."""
    kind = type(value)
    found = dict(vars(value)) if kind.__dictoffset__ else {}
    for parent in kind.__mro__:
        if parent in base.__mro__:
            continue
        members = vars(parent)
        is_native = isinstance(members.get("__new__"), BuiltinFunctionType)
        if is_native and parent.__basicsize__ > base.__basicsize__:
            raise Ambiguous(f"{kind.__name__} keeps state outside its attributes")
        if members.get("__slots__"):
            found.update(_slots(value, parent))
    return found


def _slots(value: Any, parent: type) -> dict[str, Any]:
    found = {}
    for name, member in vars(parent).items():
        if type(member) is MemberDescriptorType:
            try:
                found[name] = member.__get__(value)
            except AttributeError:  # unassigned
                continue
    return found


def dataclass_state(value: Any) -> dict[str, Any]:
    """A dataclass's attributes, and the fields that its class or a descriptor supplies."""
    state = attributes(value)
    for field in dataclasses.fields(value):
        if field.name not in state and hasattr(value, field.name):
            state[field.name] = getattr(value, field.name)
    return state


def model_state(model: Any) -> dict[str, Any]:
    """A pydantic model's state, laid out as by `BaseModel.__getstate__`.

    A subclass may override that to omit state. A dump would also mask secrets.
    """
    everything = attributes(model)
    state = {name: item for name, item in everything.items() if name not in vars(model)}
    # An empty slot means the same as None.
    state.setdefault("__pydantic_private__", None)
    if not is_pydantic(type(model), "RootModel"):
        state.setdefault("__pydantic_extra__", None)
    state["__dict__"] = dict(vars(model))
    for name in ("__pydantic_private__", "__pydantic_extra__"):
        if name in vars(model):  # a RootModel does not use its slots
            state[name] = state["__dict__"].pop(name)
    return state
