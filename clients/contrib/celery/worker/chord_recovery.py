# mypy: allow-untyped-calls, disable-error-code="import-untyped"
"""Counts a chord part whose process died after storing the result.

In two cases Celery finds that result, and acknowledges the task without telling the chord.
"""

from __future__ import annotations

from typing import Any

from celery import signals, states
from celery.worker.request import Request

from ..backend import Backend

_success_was_stored: Any = getattr(Request, "_success_was_stored", None)  # since Celery 5.7


def _count_if_succeeded(request: Any, process_lost: bool = False) -> None:
    backend = request.task.backend
    if not (request.chord and isinstance(backend, Backend)):
        return
    if backend.get_state(request.id) == states.SUCCESS:
        result = backend.get_result(request.id)
        backend.on_chord_part_return(request._context, states.SUCCESS, result, stored=True)
    elif process_lost:  # Celery may run it again as a retry, which cannot tell what was sent
        backend.on_chord_part_lost(request._context)


def _on_pool_process_lost(request: Any) -> Any:
    _count_if_succeeded(request, process_lost=True)
    return _success_was_stored(request)


def _on_task_received(request: Any, **_: object) -> None:
    if request.delivery_info.get("redelivered"):
        _count_if_succeeded(request)


def install(app: Any) -> None:
    if _success_was_stored is not None:
        setattr(Request, "_success_was_stored", _on_pool_process_lost)  # noqa: B010
    if app.conf.worker_deduplicate_successful_tasks:
        signals.task_received.connect(_on_task_received)
