"""Tells the transport that the task which it sends is the retry of a run.

Celery retries by sending a copy, from the process that ran the task. If the worker still has the
task's lease, that copy becomes the new body of the same job instead.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any

from .._shared.workers.job_options import GROUP_OPTION, KEY_OPTION

LEASE = "coterie_lease"
"""The property of a request in which a pool process finds the task's place and its lease."""


@dataclass(slots=True)
class Attempt:
    """A run that is ending. `failure` describes its exception, or is empty."""

    task_id: str
    failure: str
    properties: Mapping[str, Any]
    is_retried: bool = False

    def lease_at(self, place: list[Any]) -> list[int] | None:
        """Return the message's id, token and time, if a retry at this place is the same job."""
        held_at, lease = self.properties.get(LEASE) or (None, None)
        return lease if held_at == place and not self.is_retried else None


_ending: ContextVar[Attempt | None] = ContextVar("ending", default=None)


def place_of(queue: str, headers: Mapping[str, Any], properties: Mapping[str, Any]) -> list[Any]:
    """Return what a job keeps through a retry."""
    return [queue, headers.get(KEY_OPTION), headers.get(GROUP_OPTION), properties.get("priority")]


@contextlib.contextmanager
def ending(attempt: Attempt) -> Iterator[None]:
    """In the block, a task that is sent with the attempt's id is its retry."""
    token = _ending.set(attempt)
    try:
        yield
    finally:
        _ending.reset(token)


def ending_for(task_id: object) -> Attempt | None:
    attempt = _ending.get()
    return attempt if attempt is not None and attempt.task_id == task_id else None
