"""Checks of the functions that a program gives to the client.

A handler that can never run would otherwise fail on a worker, and turn a whole queue into dead
letters. Only what is certain is refused: a wrapper may change how the function in it is called.
"""

from __future__ import annotations

import functools
import inspect
import sys
from collections.abc import Callable
from types import FunctionType, MethodType
from typing import Any, ParamSpec, TypeVar

P = ParamSpec("P")
T = TypeVar("T")


def check_callback(what: str, callback: object, *parameters: str, can_await: bool) -> None:
    """Raise TypeError if a call with one argument per parameter cannot run the callback's body."""
    if not callable(callback):
        raise TypeError(f"{what} must be a function, not {callback!r}; pass it without calling it")
    function = _function_of(callback)
    if function is None:
        return
    flags = function.__code__.co_flags
    if flags & inspect.CO_COROUTINE and not can_await:
        raise TypeError(f"{what} must be a plain function; use AsyncClient for coroutines")
    is_generator = flags & (inspect.CO_GENERATOR | inspect.CO_ASYNC_GENERATOR)
    if is_generator and not flags & inspect.CO_ITERABLE_COROUTINE:
        raise TypeError(f"{what} is a generator, so its body would not run; remove its yield")
    if hasattr(function, "__signature__") or hasattr(callback, "__signature__"):
        return
    try:
        signature(callback, follow_wrapped=False).bind(*parameters)
    except TypeError as error:
        call = f"{function.__name__}({', '.join(parameters)})"
        raise TypeError(
            f"{what} is called as {call}, which fails: {error}; "
            "change its parameters, or wrap it in a lambda"
        ) from None


def signature(function: Callable[..., Any], follow_wrapped: bool = True) -> inspect.Signature:
    """Like `inspect.signature`, but annotations may name what is not defined."""
    options: dict[str, Any] = {}
    if sys.version_info >= (3, 14):
        from annotationlib import Format

        options["annotation_format"] = Format.STRING
    try:
        return inspect.signature(function, follow_wrapped=follow_wrapped, **options)
    except ValueError as error:  # some built-in functions have none
        if _function_of(function) is not None:  # such as a partial with a wrong keyword
            raise TypeError(str(error)) from None
        return inspect.signature(lambda *args, **kwargs: None)


def _function_of(callback: object) -> FunctionType | None:
    """The Python function that a call runs first. Proxies pass `isinstance`, so compare types."""
    if type(callback) is functools.partial:
        return _function_of(callback.func)
    if type(callback) is MethodType:
        return _function_of(callback.__func__)
    if type(callback) is not FunctionType and callback.__class__ is type(callback):
        callback = inspect.getattr_static(type(callback), "__call__", None)
    return callback if type(callback) is FunctionType else None


def keywords_only(next_step: str) -> Callable[[Callable[P, T]], Callable[P, T]]:
    """For a method that looks as if it took a callback. Python's error only counts arguments."""

    def decorate(method: Callable[P, T]) -> Callable[P, T]:
        @functools.wraps(method)
        def call(*args: P.args, **kwargs: P.kwargs) -> T:
            if len(args) > 1:
                raise TypeError(f"{method.__name__}() takes only keywords; {next_step}")
            return method(*args, **kwargs)

        return call

    return decorate
