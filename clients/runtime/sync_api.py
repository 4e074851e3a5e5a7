"""Derives the sync API from the async one.

A sync object wraps its async counterpart, `_impl`, whose channel is a `LoopThread`. Awaiting that
channel blocks instead of suspending, so one `send(None)` runs a whole coroutine on the calling
thread, with no task.

Ctrl-C is therefore raised inside the coroutine. CPython runs signal handlers when a function
starts, after a C call or a call with `*args`, and when a loop repeats, but not when a Python
function returns from a plain call. Hence:

- A method that acquires something undoes it in `except BaseException`, and makes no call between
  the end of that `try` block and its return.
- A method that releases something changes nothing before its one `Channel.commit`, and is wrapped
  with `releases=True`.
"""

from __future__ import annotations

import functools
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from typing import Any, Concatenate, ParamSpec, TypeVar

from ..errors import CoterieError
from . import forks
from .channel import Channel
from .interrupts import guarded

P = ParamSpec("P")
T = TypeVar("T")


def blocking(
    method: Callable[Concatenate[Any, P], Coroutine[Any, Any, T]],
    *,
    releases: bool = False,
    fast_path: Callable[..., Any] | None = None,
) -> Callable[Concatenate[Any, P], T]:
    """Return the blocking form of a coroutine method, with the same signature and docstring.

    Set `releases` only for a method that starts a release with one `Channel.commit`, and changes
    nothing before that. If Ctrl-C comes before that commit, the method runs again, so that the
    release is not lost. `fast_path(impl, args, kwargs)` runs first, and its result is returned
    unless it is NotImplemented.

    To give an async class a sync twin, keep the async object in the twin's `self._impl`, with the
    channel of a sync `Client`. Define each method like `get = blocking(AsyncThing.get)`. If the
    async method awaits anything but its channel, the twin raises RuntimeError.
    """

    @functools.wraps(method)
    def call(self: Any, /, *args: P.args, **kwargs: P.kwargs) -> T:
        try:
            if not forks.checked[0]:
                forks.check()
            if fast_path and (result := fast_path(self._impl, args, kwargs)) is not NotImplemented:
                return result  # type: ignore[no-any-return]
            method(self._impl, *args, **kwargs).send(None)
        except StopIteration as returned:
            return returned.value  # type: ignore[no-any-return]
        raise RuntimeError(f"{method.__qualname__} awaited something other than its channel")

    return guarded()(call) if releases else call


async def _anext(iterator: AsyncIterator[Any]) -> Any:
    return await iterator.__anext__()


class BlockingIterator(Iterator[T]):
    """The blocking form of an endless async iterator. It ends when the client closes."""

    def __init__(self, channel: Channel, impl: AsyncIterator[T]) -> None:
        self._channel = channel
        self._impl = impl
        self._was_open = not channel.closed

    _next = blocking(_anext)

    def __next__(self) -> T:
        self._was_open = self._was_open or not self._channel.closed
        try:
            self._channel.attach()
            return self._next()  # type: ignore[no-any-return]
        except StopAsyncIteration:
            raise StopIteration from None
        except CoterieError:
            if self._was_open and self._channel.closed:
                raise StopIteration from None
            raise
