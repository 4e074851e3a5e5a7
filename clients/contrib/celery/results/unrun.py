# mypy: allow-untyped-calls, disable-error-code="import-untyped"
"""Ends the result of a task that will never run, and all that waits for that result."""

from __future__ import annotations

import copy
from collections.abc import Iterable, Iterator
from typing import Any

from celery import states
from celery.backends.base import DisabledBackend
from celery.exceptions import TaskRevokedError


def with_nested(steps: Iterable[Any]) -> Iterator[Any]:
    """Yield these signatures, and all within those that are groups, chains or chords."""
    for step in (one for one in steps if isinstance(one, dict)):
        yield step
        if step.get("subtask_type"):
            parts = step["kwargs"]
            members = parts.get("tasks") or parts.get("header") or ()
            yield from with_nested([members] if isinstance(members, dict) else members)
            yield from with_nested([parts["body"]] if parts.get("body") else ())


def with_whole_chain(request: Any) -> Any:
    """Celery fails a chain's later steps, but not the tasks within a group among them."""
    whole = copy.copy(request)
    whole.chain = [*request.chain, *_nested_steps(request.chain)] if request.chain else None
    return whole


def _nested_steps(steps: Iterable[Any]) -> Iterator[Any]:
    """Yield the members of these groups and chains, and the bodies of these chords."""
    for step in steps:
        if step.get("subtask_type"):
            body = step["kwargs"].get("body")
            members = [body] if body else step["kwargs"].get("tasks", ())
            yield from members
            yield from _nested_steps(members)


def has_ended(backend: Any, task_id: str) -> bool:
    """Whether a run of the task has stored its outcome. Only its sender can read an RPC result."""
    if isinstance(backend, DisabledBackend) or not backend.persistent:
        return False
    return backend.get_state(task_id) in (states.SUCCESS, states.FAILURE)


def end_as_revoked(backend: Any, request: Any, reason: str, stores: bool = True) -> bool:
    """Record a task as revoked, and return False if a run has ended it first. Safe to repeat."""
    if has_ended(backend, request.id):
        return False
    if not isinstance(backend, DisabledBackend):
        # `mark_as_revoked` would leave the rest of a chain pending.
        backend.mark_as_failure(
            request.id,
            TaskRevokedError(reason),
            request=with_whole_chain(request),
            store_result=stores or bool(request.chain),
            call_errbacks=False,
            state=states.REVOKED,
        )
    return True
