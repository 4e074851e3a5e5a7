"""Gives a new queue object the settings that its caller has named."""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from typing import TYPE_CHECKING, ParamSpec, TypeVar

if TYPE_CHECKING:
    from .queue import AsyncQueue, Queue

P = ParamSpec("P")
Q = TypeVar("Q", "Queue", "AsyncQueue")


def passes_given_settings(open_queue: Callable[P, Q]) -> Callable[P, Q]:
    """Decorate `Client.queue`. The values of its arguments cannot tell which were named:
    `visibility=30` must take effect, and the same value as a default must not."""

    @wraps(open_queue)
    def opened(*args: P.args, **kwargs: P.kwargs) -> Q:
        from .requests import declaration_of

        queue = open_queue(*args, **kwargs)
        if (declaration := declaration_of(kwargs)) is not None:
            queue._use_settings(declaration)
        return queue

    return opened
