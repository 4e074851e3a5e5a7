"""The synchronous face of what the asynchronous client does.

The law: what talks to the cluster is written once, as a coroutine; its mirror runs it on the
client's loop and waits, with the same name, arguments and description. So the two faces cannot
drift apart.
"""

from __future__ import annotations

import functools
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator, Mapping
from functools import partial
from typing import Any, Concatenate, Generic, ParamSpec, TypeVar

from ..errors import CoterieError
from .loop_thread import Carried, LoopThread

A = TypeVar("A")
P = ParamSpec("P")
T = TypeVar("T")


def mirrored(
    method: Callable[Concatenate[Any, P], Coroutine[Any, Any, T]],
    undo: Callable[[Any, T], object] | None = None,
    many: str = "",
    gathered: Callable[[Any], Any] = list,
) -> Callable[Concatenate[Any, P], T]:
    """The same method for threads, of a class that has `_impl`, the asynchronous object, and
    `_channel`. `undo(object, result)`, on the loop, takes back what came to
    its end though its caller had been interrupted. `many`: the name of the first argument, if that
    is gone through: `gathered` does it on the caller's thread, for it may ask this client."""

    @functools.wraps(method)
    def call(self: Any, /, *arguments: P.args, **named: P.kwargs) -> T:
        runner: LoopThread = self._channel
        if many and arguments:
            arguments = (gathered(arguments[0]), *arguments[1:])  # type: ignore[assignment]
        elif many in named:
            named[many] = gathered(named[many])
        begin = partial(method, self._impl, *arguments, **named)
        taken_back = None if undo is None else partial(undo, self._impl)
        return runner.run(begin, taken_back)  # type: ignore[no-any-return]

    return call


def pairs(many: Any) -> Any:
    """What a mapping holds, or an iterable of pairs."""
    return dict(many.items()) if isinstance(many, Mapping) else list(many)


def giving_back(
    method: Callable[Concatenate[Any, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate[Any, P], T]:
    """The same for what gives something back: interrupted, it goes on by itself."""

    @functools.wraps(method)
    def call(self: Any, /, *arguments: P.args, **named: P.kwargs) -> T:
        carried: Carried[T] | None = None
        try:
            carried = Carried(partial(method, self._impl, *arguments, **named), None)
            return self._channel.finish(carried)  # type: ignore[no-any-return]
        except (CoterieError, RuntimeError):
            raise
        except BaseException:
            begin = partial(method, self._impl, *arguments, **named)
            self._channel.go_on(carried or Carried(begin, None))
            raise

    return call


def mirrored_iterator(
    method: Callable[Concatenate[Any, P], AsyncIterator[T]],
) -> Callable[Concatenate[Any, P], Iterator[T]]:
    """The same iterator for threads."""

    @functools.wraps(method)
    def call(self: Any, /, *arguments: P.args, **named: P.kwargs) -> Iterator[T]:
        return MirroredIterator(self._channel, method(self._impl, *arguments, **named))

    return call


class MirroredIterator(Generic[T]):
    """Each `next` is one turn on the loop; ends when the client closes."""

    def __init__(self, runner: LoopThread, iterator: AsyncIterator[T]) -> None:
        self._channel = runner
        self._impl = iterator
        self._begun = False

    def __iter__(self) -> Iterator[T]:
        return self

    def __next__(self) -> T:
        self._begun = self._begun or not self._channel.closed
        try:
            return self._channel.run(self._next)
        except StopAsyncIteration:
            raise StopIteration from None
        except CoterieError:
            if self._begun and self._channel.closed:
                raise StopIteration from None
            raise

    async def _next(self) -> T:
        return await anext(self._impl)
