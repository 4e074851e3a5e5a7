"""Passes `Written.head` to the adapters, which write through a cache's public methods."""

from __future__ import annotations

from collections.abc import Callable
from contextvars import ContextVar
from typing import ParamSpec, TypeVar

P = ParamSpec("P")
T = TypeVar("T")

_found: ContextVar[dict[str, bytes] | None] = ContextVar("found_heads", default=None)


def note_head(key: str, head: bytes) -> None:
    if (found := _found.get()) is not None:
        found[key] = head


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
