# mypy: allow-untyped-calls, disable-error-code="import-untyped"
"""Gives a task the options `coterie_key`, `coterie_if_exists` and `coterie_group`.

They travel as headers, which Celery copies to a task's retry and to no other task. This wraps
`AMQP.send_task_message`, because Celery ignores a signal handler's errors, and an app may import
this package only in the middle of its first `send_task`.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterable, Mapping
from contextvars import ContextVar
from typing import Any

from celery.app.task import Context
from celery.result import AsyncResult

from .._shared.workers.job_options import NAMES, PLAIN, PREFIX, JobOptions
from . import attempts
from .broker.writes import Duplicate, if_key_exists
from .results.unrun import end_as_revoked, with_nested

FOLLOWERS = "chain", "chord", "callbacks", "errbacks"
"""The fields of a task that hold other tasks."""

_twin: ContextVar[tuple[str, str] | None] = ContextVar("twin", default=None)
"""The id of a task that was not stored, and that of the waiting one whose result stands for it."""


def send(
    app: Any, plain: Callable[..., Any], producer: Any, name: str, message: Any, **options: Any
) -> Any:
    """Send a task's message with `plain`, which is Celery's function for that."""
    headers, properties, body, _ = message
    is_first_protocol = isinstance(body, Mapping)
    fields, canvas = (body, body) if is_first_protocol else (headers, body[2])
    given = _options_of(app, name, options)
    if not (given or fields.get("retries") or any(map(canvas.get, FOLLOWERS))):
        return plain(producer, name, message, **options)
    job = JobOptions.read(given)
    if given:
        options = {one: value for one, value in options.items() if one not in given}
        options["headers"] = (options.get("headers") or {}) | given
    if not fields.get("retries"):
        _check_canvas(app, job, canvas, fields.get("group"))
    # A retry is no new job. So it neither yields to a newer job with its key, nor replaces one.
    token = if_key_exists.set("add" if fields.get("retries") else job.if_exists)
    try:
        sent = plain(producer, name, message, **options)
    except Duplicate as duplicate:
        if job.if_exists == "raise":
            raise
        _yield_to(duplicate, app, name, Context({**fields, **properties, **canvas}))
        return None
    finally:
        if_key_exists.reset(token)
    if attempt := attempts.ending_for(fields.get("id")):
        attempt.is_retried = True
    return sent


def _options_of(app: Any, name: str, options: Mapping[str, Any]) -> dict[str, Any]:
    """Return a task's options: a call's keywords, or else its headers, or else the decorator's.

    As in Celery's routing, a keyword of None is not given.
    """
    task_class: Any = type(app._tasks.get(name))
    declared, headers = _declared(task_class), options.get("headers") or {}
    if not (declared or headers or PREFIX in "".join(options)):  # This keeps plain tasks fast.
        return {}
    return {
        one: value
        for source in (declared, headers, options)
        for one, value in source.items()
        if isinstance(one, str)
        and one.startswith(PREFIX)
        and (value is not None or source is not options)
    }


@functools.lru_cache(4_096)
def _declared(task_class: type) -> dict[str, Any]:
    """The decorator's options are attributes of the task's own class. A base may have others."""
    inherited = {name: getattr(task_class, name) for name in NAMES if hasattr(task_class, name)}
    return inherited | {name: one for name, one in vars(task_class).items() if PREFIX in name}


def _check_canvas(app: Any, job: JobOptions, canvas: Mapping[str, Any], group: Any) -> None:
    """Also check the tasks that follow, whose refusal would otherwise come only in a worker."""
    chord, chain = canvas.get("chord"), canvas.get("chain")
    callbacks, errbacks = canvas.get("callbacks"), canvas.get("errbacks")
    if chord or chain or group:
        job.refuse_key_in(what := "chord" if chord else "chain" if chain else "group")
        _check_signatures(app, [*(chain or ()), *([chord] if chord else ())], what)
    if callbacks:  # Celery sends several as a group, and errbacks too.
        _check_signatures(app, callbacks, "group" if len(callbacks) > 1 else None)
    if errbacks:
        _check_signatures(app, errbacks, "group")


def _check_signatures(app: Any, signatures: Iterable[Any], what: str | None) -> None:
    for one in with_nested(signatures):
        job = JobOptions.read(_options_of(app, one.get("task"), one.get("options") or {}))
        if what and job is not PLAIN:
            job.refuse_key_in(what)


def _yield_to(duplicate: Duplicate, app: Any, name: str, request: Any) -> None:
    """Give the caller the waiting task's result, and end that of the task which was not stored."""
    if duplicate.task_id == request.id:
        return
    task = app._tasks.get(name)
    if not request.ignore_result:
        end_as_revoked((task or app).backend, request, str(duplicate))
    if duplicate.task_id:
        _redirect_results()
        _twin.set((request.id, duplicate.task_id))


@functools.cache
def _redirect_results() -> None:
    """`send_task` makes its result next, from an id that it chose before the send."""
    init = AsyncResult.__init__

    @functools.wraps(init)
    def redirecting(result: Any, id: Any, *args: Any, **options: Any) -> None:
        if (twin := _twin.get()) and twin[0] == id:
            _twin.set(None)
            id = twin[1]
        init(result, id, *args, **options)

    AsyncResult.__init__ = redirecting
