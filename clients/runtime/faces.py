"""The two faces of what programs ask often: awaited by tasks, waited for by threads.

The law: what is asked, and what its answer means, is written once; neither face costs a task for
each call. Interrupted at any moment, by a cancellation or a signal's handler, what takes something
is given up, and what it had just brought goes back; what gives something back goes on by itself.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Coroutine
from typing import Any, Concatenate, ParamSpec, TypeVar

from ..core.records import Call
from ..errors import CoterieError

C = TypeVar("C", bound=Call)
P = ParamSpec("P")
T = TypeVar("T")


def awaited(
    ask: Callable[Concatenate[Any, P], C], answer: Callable[[Any, C, Any], T]
) -> Callable[Concatenate[Any, P], Coroutine[Any, Any, T]]:
    """A method for tasks, of an object with `_driver`: `ask` checks the arguments and makes the
    call, `answer(object, call, result)` is what it returns or raises."""

    @functools.wraps(ask)
    async def call(self: Any, /, *arguments: P.args, **named: P.kwargs) -> T:
        asked = ask(self, *arguments, **named)
        driver = self._driver
        asked.future = driver.future()
        driver.submit(asked)
        try:
            return answer(self, asked, await asked.future)
        except BaseException:
            driver.cancel(asked)
            raise

    return call


def waited(
    ask: Callable[Concatenate[Any, P], C],
    answer: Callable[[Any, C, Any], T],
    interrupted: Callable[[Any, C], object] | None = None,
) -> Callable[Concatenate[Any, P], T]:
    """The same for threads, of an object with `_channel`. `interrupted(object, call)`: what to do
    about a call that a signal's handler interrupted; without it, it is given up."""

    @functools.wraps(ask)
    def call(self: Any, /, *arguments: P.args, **named: P.kwargs) -> T:
        asked: C | None = None
        try:
            asked = ask(self, *arguments, **named)
            runner = self._channel
            asked.future = runner.waiter()
            runner.submit(asked)
            # As in `Lock._acquire`: after `answer` nothing may stand at which a signal's handler
            # runs, or what it brought would be in nobody's hands.
            return answer(self, asked, asked.future.wait())
        except (CoterieError, ValueError, TypeError):
            if asked is not None:
                self._channel.cancel(asked)  # it may have been raised by a signal's handler
            raise
        except BaseException:
            if interrupted is not None:
                interrupted(self, asked if asked is not None else ask(self, *arguments, **named))
            elif asked is not None:
                self._channel.cancel(asked)
            raise

    return call
