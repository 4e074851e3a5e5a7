"""Cache keys for the calls of a memoized function.

A key covers the function's name, its arguments, and what it captured: its instance, closure and
defaults. Immutable captures count by value. Other processes cannot identify any other object, so it
needs `key=`. Such a default matters only in calls that use it: FastAPI passes every argument, and
its `Query()` and `Depends()` are defaults.
"""

from __future__ import annotations

import contextlib
import dataclasses
import enum
import functools
import inspect
import logging
import os
from collections.abc import Callable, Hashable
from types import BuiltinMethodType, CodeType, FunctionType, MethodType, ModuleType
from typing import Any

from ...protocols.checking import NAME_BYTES_MAX
from ..callbacks import signature
from .introspection import (
    Ambiguous,
    closure,
    generic_origin,
    is_importable,
    is_in_script,
    is_pydantic,
    qualified_name,
    script_path,
)
from .keys import filled_digest, key, key_and_details
from .names import class_name, code_digest, function_suffix

_SYNCHRONIZATION = ("_thread", "threading", "asyncio.locks", "multiprocessing.synchronize")


class _Argument(enum.Enum):
    DEFAULT = 0


class _Identity:
    """Names a function together with its captures.

    - `unknown`: the captured objects that the name does not identify.
    - `complete`: false if a captured variable is unassigned.
    - `scripts`: what tells this program's main script from others of the same name.
    """

    def __init__(
        self, function: Any, cache: str, has_custom_key: bool, with_defaults: bool = True
    ) -> None:
        self.unknown: list[object] = []
        self.scripts: list[str] = []
        self.constants: list[object] = []
        self.complete = True
        self._cache = cache
        self._has_custom_key = has_custom_key
        self._seen: list[object] = []
        if with_defaults:
            self.name = self._function(function)
        else:  # not yet seen, so a recursive call still brings the defaults in
            self.name = self._named(self._name(function), self._closure(function))

    def _name(self, function: Any) -> str:
        if is_in_script(function):
            path = script_path()
            self.scripts.append(
                os.path.realpath(path) if os.path.isfile(path) else code_digest(function)
            )
        return _name(function, self._cache)

    def _function(self, function: Any) -> str:
        for position, seen in enumerate(self._seen):
            if seen is function:
                return str(position)
        self._seen.append(function)
        name, captured = self._name(function), list[tuple[str, Any]]()
        if isinstance(function, functools.partial):
            captured = [("", function.func), ("*", function.args), *function.keywords.items()]
        elif isinstance(function, MethodType):
            captured = [("", function.__func__), ("self", function.__self__)]
        elif isinstance(function, BuiltinMethodType):
            captured = [("self", function.__self__)]
        elif _is_transparent(function):
            return self._function(function.__wrapped__)
        elif isinstance(function, FunctionType):
            captured = _defaults(function) + self._closure(function)
        elif not _is_global_class(function):
            return name + key(self._object(function))
        return self._named(name, captured)

    def _named(self, name: str, captured: list[tuple[str, Any]]) -> str:
        parts = [(variable, self._value(value)) for variable, value in captured]
        return name + key(*parts) if parts else name

    def _closure(self, function: FunctionType) -> list[tuple[str, Any]]:
        code, captured = function.__code__, list[tuple[str, Any]]()
        if code.co_flags & inspect.CO_NESTED or code.co_name == "<lambda>":
            captured.append(("@", code.co_firstlineno))  # two branches may define the same name
        if code.co_name == "<lambda>":
            captured.append(("", code))
        variables = closure(function)
        self.complete &= len(variables) == len(code.co_freevars)
        return [*captured, *variables.items()]

    def _value(self, value: Any) -> object:
        if (
            isinstance(value, FunctionType | MethodType | BuiltinMethodType | functools.partial)
            or _is_transparent(value)
            or _is_global_class(value)
        ):
            return ["function", self._function(value)]
        if type(value) is tuple:
            return tuple(map(self._value, value))
        return self._object(value)

    def _object(self, value: Any) -> object:
        kind = type(value)
        if isinstance(value, type) and "<locals>" not in value.__qualname__:
            self.complete = False  # a class decorator runs before the class has its name
            return self._unknown(value)
        if _is_constant(value):
            self.constants.append(value)
            return value
        if isinstance(value, ModuleType):
            return ["module", value.__name__]
        if isinstance(value, logging.Logger):
            return ["logger", value.name]
        if kind.__module__ in _SYNCHRONIZATION and hasattr(kind, "acquire"):
            return ["lock"]
        if kind.__module__.startswith("coterie.clients."):
            with contextlib.suppress(AttributeError):
                impl = getattr(value, "_impl", value)
                name = vars(impl).get("name") if hasattr(impl, "__dict__") else impl.name
                if name or kind.__name__.endswith("Client"):
                    return [kind.__name__, name, impl._channel.driver.settings.endpoints]
        if self._has_custom_key and not _is_ambiguous(value):  # `key=` need not cover constants
            return ["object"]
        return self._unknown(value)

    def _unknown(self, value: object) -> object:
        self.unknown.append(value)
        return ["object"]


def _defaults(function: FunctionType) -> list[tuple[str, Any]]:
    captured = list((function.__kwdefaults__ or {}).items())
    if function.__defaults__:
        captured.append(("*", function.__defaults__))
    return captured


def _display_name(function: Any) -> str:
    named = function if hasattr(function, "__qualname__") else type(function)
    return qualified_name(named)


def _name(function: Any, cache: str) -> str:
    name = class_name(function) if _is_global_class(function) else _display_name(function)
    return name if name.endswith("<lambda>") else name + function_suffix(name, function, cache)


def _is_global_class(value: object) -> bool:
    """A function may use any detail of a class, so a generated one counts as an object."""
    return isinstance(value, type) and is_importable(generic_origin(value))


def _is_transparent(value: object) -> bool:
    """Whether `memoize`, `functools.cache` or `staticmethod` made it. None changes the result."""
    if isinstance(value, FunctionType):
        folder = os.path.dirname(value.__code__.co_filename)
        return folder == os.path.dirname(key.__code__.co_filename) and hasattr(value, "__wrapped__")
    return isinstance(value, functools._lru_cache_wrapper | staticmethod)


def _is_immutable(value: Any) -> bool:
    if not isinstance(value, Hashable) or is_pydantic(type(value), "BaseModel"):
        return False
    if dataclasses.is_dataclass(value) and not value.__dataclass_params__.frozen:  # type: ignore[union-attr]
        return False
    try:
        hash(value)  # fails if a part of it is mutable
    except TypeError:
        return False
    return True


def _key_error(value: object) -> TypeError | None:
    try:
        key(value)
    except TypeError as error:
        return error
    return None


def _is_constant(value: object) -> bool:
    is_generated = isinstance(value, type) and not _is_global_class(value)
    return not is_generated and _is_immutable(value) and _key_error(value) is None


def _is_ambiguous(value: object) -> bool:
    return _is_immutable(value) and isinstance(_key_error(value), Ambiguous)


class CallKey(str):
    """The key of a call. Equal calls share it, but a result is only for those of its `variant`.

    `filled` is the digest of the cached properties of its `values`. `details` is that of all else
    in which equal calls can differ.
    """

    filled: str
    details: str
    values: tuple[Any, ...]

    @property
    def variant(self) -> str:
        return self.filled + self.details

    def digests(self) -> list[str]:
        """The variants that may get this call's result. The function may have read properties."""
        if not self.filled:
            with contextlib.suppress(TypeError):  # It may have changed its arguments.
                return list(
                    dict.fromkeys([self.details, filled_digest(*self.values) + self.details])
                )
        return [self.variant]


class CallKeys:
    """Builds the keys of one function. `custom` is the `key=` argument of `memoize`."""

    def __init__(
        self, function: Callable[..., Any], custom: Callable[..., Any] | None, cache: str = ""
    ) -> None:
        self.function_name = _display_name(function)
        if not callable(function):
            raise TypeError(
                f"cannot memoize {function!r}: put @memoize() directly above the def, below "
                "@classmethod or @property"
            )
        if self.function_name.endswith("<lambda>"):
            raise TypeError("cannot memoize a lambda: results are keyed by function name; use def")
        self._function = function
        self._custom = custom
        self._cache = cache
        self._identify()
        if self._identity.complete:
            self._check(self._without_defaults)
        self._signature = signature(function, follow_wrapped=False)
        parameters = self._signature.parameters.values()
        positional = all(p.kind <= p.POSITIONAL_OR_KEYWORD for p in parameters)
        self._opaque_defaults = [
            p for p in parameters if p.default is not p.empty and not _is_constant(p.default)
        ]
        self._keyword_only = {p.name for p in parameters if p.kind is p.KEYWORD_ONLY}
        self._arity = len(parameters) if positional and not self._opaque_defaults else -1

    def _identify(self) -> None:
        function = self._function
        self._identity = _Identity(function, self._cache, has_custom_key=self._custom is not None)
        self._without_defaults = self._identity
        if self._custom is None and self._identity.unknown and isinstance(function, FunctionType):
            self._without_defaults = _Identity(
                function, self._cache, has_custom_key=False, with_defaults=False
            )

    def _check(self, identity: _Identity) -> None:
        """Raise TypeError if another process could not invalidate the function's results."""
        if not identity.unknown:
            return
        step = "Say what identifies a call with key=, as in memoize(key=lambda n: (shop_id, n))"
        if self._custom is not None:
            step = "Make it a global, or an argument that key= identifies"
        kind = type(identity.unknown[0])
        what = "lambda" if kind is CodeType else kind.__name__
        raise TypeError(
            f"cannot memoize {self.function_name}: it captures a {what}, which other processes "
            f"cannot identify. {step}"
        )

    def _custom_key(
        self, custom: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> object:
        try:
            return custom(*args, **kwargs)
        except TypeError:
            try:
                signature(custom).bind(*args, **kwargs)
            except TypeError as error:
                raise TypeError(
                    f"the key= of {self.function_name} does not fit this call: {error}. Give it "
                    "the function's parameters, with their names and defaults"
                ) from None
            raise

    def of(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> CallKey:
        """Return a call's key. Raises TypeError for unsupported arguments."""
        if not self._identity.complete:
            self._identify()
        identity = self._without_defaults
        if self._custom is not None:
            args, kwargs = (), {"": self._custom_key(self._custom, args, kwargs)}
        elif kwargs or len(args) != self._arity:  # f(1) and f(x=1) are the same call
            bound = self._signature.bind(*args, **kwargs)
            bound.apply_defaults()
            for parameter in self._opaque_defaults:  # the identity covers these
                if bound.arguments[parameter.name] is parameter.default:
                    bound.arguments[parameter.name] = _Argument.DEFAULT
                    identity = self._identity
            args, kwargs = bound.args, bound.kwargs
        self._check(identity)
        try:
            text, details = key_and_details(args, kwargs)
        except TypeError as error:
            raise TypeError(
                f"cannot memoize this call of {self.function_name}: {error}. Say what identifies "
                "a call with key=, as in memoize(key=lambda self, n: (self.id, n))"
            ) from None
        name = identity.name + text
        fits = name.isprintable() and len(name.encode()) < NAME_BYTES_MAX  # leaves room for a mark
        found = CallKey(name if fits else key(name))
        found.values = (*args, *(kwargs[one] for one in sorted(kwargs)), *identity.constants)
        found.filled = filled_digest(*found.values)
        keywords = [keyword for keyword in kwargs if keyword not in self._keyword_only]
        others = [*identity.scripts, *(keywords if len(keywords) > 1 else ())]
        found.details = details + (key(*others) if others else "")
        return found
