"""Pickles named objects without what they hold."""

from __future__ import annotations

import importlib
from functools import partial
from types import ModuleType
from typing import Any, NoReturn, Self


class Named:
    """An object that only names something in the cluster. It pickles as its constructor call."""

    _arguments: tuple[tuple[Any, ...], dict[str, Any]]

    def __new__(cls, /, *args: Any, **kwargs: Any) -> Self:
        self = super().__new__(cls)
        self._arguments = args, kwargs
        return self

    def __reduce__(self) -> tuple[Any, ...]:
        args, kwargs = self._arguments
        keywords = {name: _portable(value) for name, value in kwargs.items()}
        return partial(type(self), **keywords), tuple(map(_portable, args))


class _Import(str):
    """Unpickles as the module of this name."""

    def __reduce__(self) -> tuple[Any, ...]:
        return importlib.import_module, (str(self),)


def _portable(value: object) -> object:
    """A codec may be a module, which `pickle` refuses."""
    return _Import(value.__name__) if isinstance(value, ModuleType) else value


def refuse_pickling(self: object) -> NoReturn:
    """The `__reduce__` of an object that stands for something held."""
    raise TypeError(
        f"cannot pickle a {type(self).__name__}: it belongs to this process's client; "
        "pass the lock or queue, or plain data such as a token or message body"
    )
