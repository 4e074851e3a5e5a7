"""Passes `Written.head` to the adapters, which write through a cache's public methods."""

from __future__ import annotations

from collections.abc import Callable
from contextvars import ContextVar
from typing import ParamSpec, TypeVar

P = ParamSpec("P")
T = TypeVar("T")

_found: ContextVar[dict[str, bytes] | None] = ContextVar("found_heads", default=None)


def heads_of_caller() -> dict[str, bytes]:
    """Return where a write notes its heads, by key.

    Call it before the first `await`: a sync client may resume a call in another caller's context.
    """
    found = _found.get()
    return {} if found is None else found


def with_heads(
    write: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs
) -> tuple[T, dict[str, bytes]]:
    """Call a method of `Cache`. Return its result, and what the nodes reported by key."""
    found: dict[str, bytes] = {}
    token = _found.set(found)
    try:
        return write(*args, **kwargs), found
    finally:
        _found.reset(token)
