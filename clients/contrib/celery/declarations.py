# mypy: disable-error-code="import-untyped"
"""Remembers which queues Celery declares for the task that it is sending."""

from __future__ import annotations

from contextvars import ContextVar
from typing import Any

from celery import signals
from kombu.entity import Queue

_declared: ContextVar[Any] = ContextVar("declared", default=None)


def being_declared() -> list[Any]:
    """Return the queues of the send in progress, or of the last one if that has failed."""
    return [entity for entity in _declared.get() or () if isinstance(entity, Queue)]


def _note(declare: Any = None, **_: object) -> None:
    _declared.set(declare)


signals.before_task_publish.connect(_note)
signals.after_task_publish.connect(_note)  # It has no `declare`.
