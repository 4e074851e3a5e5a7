"""Makes `nack`, `reject`, `release` and `retry` count even if nobody awaits them.

A handler that is not `async` cannot await. A plain coroutine would then do nothing, and the worker
would ack the message. So the call itself leaves a note, which is carried out in place of that ack.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Coroutine
from types import FunctionType, MethodType
from typing import Any, TypeAlias, TypeVar, cast

Refusal: TypeAlias = Callable[[Any], Coroutine[Any, Any, None]]
"""It takes its message, which a reference would keep leased."""
F = TypeVar("F", bound=Callable[..., Coroutine[Any, Any, None]])


def refusal(method: F) -> F:
    """Have each call of a message's coroutine method note itself in the message's receipt."""
    return cast(F, _NotingMethod(method))


async def carry_out(message: Any, noted: Refusal) -> None:
    """Run a noted call, unless the worker or a task that awaits the call has come first."""
    if message._lease.receipt.refusal is noted:
        message._lease.receipt.refusal = None
        await noted(message)


class _NotingMethod:
    """It passes for the coroutine function, which `inspect` and `mock` test for."""

    __class__ = property(lambda self: FunctionType)

    def __init__(self, method: Callable[..., Coroutine[Any, Any, None]]) -> None:
        functools.update_wrapper(cast(Any, self), method)
        self._method = method

    def __getattr__(self, name: str) -> Any:
        return getattr(object.__getattribute__(self, "_method"), name)

    def __get__(self, message: object, owner: type | None = None) -> object:
        return self if message is None else MethodType(self, message)

    def __call__(self, message: Any, /, *args: Any, **kwargs: Any) -> Coroutine[Any, Any, None]:
        def noted(message: object) -> Coroutine[Any, Any, None]:
            return self._method(message, *args, **kwargs)

        receipt = message._lease.receipt
        if receipt.refusal is not None:  # The first call counts, and this one will be stale.
            return noted(message)
        receipt.refusal = noted
        return carry_out(message, noted)
