"""Gives the tasks of a beat's run a `dedup_id`, so that the next beat can send them again."""

from __future__ import annotations

import contextlib
import hashlib
from collections.abc import Iterator, Mapping
from contextvars import ContextVar
from typing import Any

_run: ContextVar[tuple[str, dict[str, int]] | None] = ContextVar("run", default=None)


@contextlib.contextmanager
def sending(run: str) -> Iterator[None]:
    """Of all blocks with the same `run`, a queue stores the nth task only once."""
    token = _run.set((hashlib.sha256(run.encode()).hexdigest()[:32], {}))
    try:
        yield
    finally:
        _run.reset(token)


def dedup_id(properties: Mapping[str, Any]) -> str | None:
    """Return a message's `dedup_id`, or None outside a run.

    A signal handler or an own `apply_async` may send further tasks, so they are numbered.
    """
    if (run := _run.get()) is None or not (task_id := properties.get("correlation_id")):
        return None
    name, numbers = run
    return f"{name}.{numbers.setdefault(str(task_id), len(numbers))}"
