# mypy: allow-untyped-calls, disable-error-code="import-untyped"
"""Makes a worker wait out an outage, so that the outage does not fail a task that succeeded.

A worker retries until it is told to stop. Other programs do not retry. Celery's settings for
retries override both defaults.

A worker also waits for room in a full queue, for as long as the publish retry policy says. It then
defers the task (deferred.py).
"""

from __future__ import annotations

import atexit
import functools
import itertools
import logging
import mmap
import os
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from contextvars import ContextVar
from typing import Any, ParamSpec, TypeVar

from celery import Task, bootsteps, current_app, signals, uuid
from celery.exceptions import BackendStoreError, Reject
from celery.utils.time import get_exponential_backoff_interval
from kombu.asynchronous import get_event_loop
from kombu.exceptions import OperationalError
from kombu.utils.functional import retry_over_time

from ....bus.timers import monotonic
from ...errors import TRANSIENT_ERRORS, Full
from ...queues.message import describe
from . import attempts
from .declarations import being_declared

logger = logging.getLogger("coterie.celery")

P = ParamSpec("P")
T = TypeVar("T")
POLL_S = 0.1
ROOM_PAUSE_S = 1.0
TASK_ID_POSITION = 5
"""Among the arguments of `Celery.send_task`."""
DEFAULT_POLICY = {"max_retries": 3, "interval_start": 0, "interval_step": 0.2, "interval_max": 1}
"""Celery's, for what a publish retry policy leaves out."""

STOP_FILE = "COTERIE_CELERY_STOP_FILE"
"""The variable that tells spawned pool processes where to map `_stopping` from."""

_stopping: mmap.mmap | None = None
"""None outside a worker. One byte of shared memory, because pool processes get no signal."""
_signalled = False
"""Whether this process got a signal to stop. Its event loop may still be running."""
_policy: ContextVar[dict[str, Any] | None] = ContextVar("policy", default=None)
"""The retry policy of the task that a worker is sending. kombu does not pass it to a transport."""
_defers: ContextVar[bool] = ContextVar("defers", default=False)
"""Whether that task is deferred if it is refused."""
undeclared: ContextVar[Sequence[Any]] = ContextVar("undeclared", default=())
"""The kombu queues that a full cache has kept that task from declaring."""


class WorkerStopping(Reject):  # type: ignore[misc]
    """The worker gave up waiting for the cluster. With `acks_late`, the task is redelivered."""


class Retries:
    """Repeats calls that fail for lack of a cluster."""

    def __init__(self, conf: Any, always: bool | None, limit: float | None) -> None:
        self._conf = conf
        self._always = always
        self._limit = limit

    @classmethod
    def for_backend(cls, conf: Any) -> Retries:
        always = "result_backend_always_retry"
        return cls(
            conf, conf[always] if _is_set(conf, always) else None, conf.result_backend_max_retries
        )

    def call(self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
        attempts = itertools.count(1)
        while True:
            try:
                return function(*args, **kwargs)
            except (*TRANSIENT_ERRORS, OperationalError) as error:
                enabled = in_worker() if self._always is None else self._always
                if not (enabled and is_outage(error)):
                    raise
                self._pause(next(attempts), error)

    def _pause(self, attempt: int, error: BaseException) -> None:
        if self._limit is not None and attempt > self._limit:
            # Not the transient error itself, which Celery would retry as often again.
            raise BackendStoreError(f"result_backend_max_retries is used up: {error}") from error
        pause_ms = get_exponential_backoff_interval(
            self._conf.result_backend_base_sleep_between_retries_ms,
            min(attempt, 30),
            self._conf.result_backend_max_sleep_between_retries_ms,
            full_jitter=True,
        )
        _wait(pause_ms / 1000, error)


def _wait(seconds: float, error: BaseException) -> None:
    """Raises `WorkerStopping`."""
    logger.warning("Waiting for the cluster: %s", error)
    end = monotonic() + seconds
    while not (_stopping is not None and (_signalled or _stopping[0])):
        if (left := end - monotonic()) <= 0:
            return
        time.sleep(min(left, POLL_S))
    raise WorkerStopping(f"the worker stopped while it waited: {error}", True) from error


def wait_for_room(function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
    """In a worker, repeat a call while it raises `Full`."""
    while True:
        try:
            return function(*args, **kwargs)
        except Full as error:
            if not in_worker():
                raise
            _wait(ROOM_PAUSE_S, error)


def in_worker() -> bool:
    return _stopping is not None


def is_outage(error: BaseException) -> bool:
    """kombu wraps a transport's errors in `OperationalError`."""
    cause: BaseException | None = error
    while isinstance(cause, OperationalError):
        cause = cause.__cause__
    return isinstance(cause, TRANSIENT_ERRORS)


def _is_set(conf: Any, name: str) -> bool:
    """Whether the user gave a setting, under any of its names. The last map has the defaults."""
    conf.get(name)  # loads the configuration
    spellings = getattr(conf, "_keys", None)
    given = type(conf)(conf.maps[0], conf.maps[1:-1], keys=spellings, prefix=conf.prefix)
    return given.get(name, ...) is not ...


def _on_stop_signal(**_: object) -> None:
    global _signalled
    _signalled = True
    # Without an event loop, the main thread may be blocked until a pool process is free.
    if _stopping is not None and get_event_loop() is None:
        _stopping[0] = 1


class _StopWaiting(bootsteps.StartStopStep):  # type: ignore[misc]
    """Ends the wait in all processes, once the worker's event loop has stopped.

    Not at the signal: a pool process would then report its task while the loop ends, and Celery
    5.4 hangs for ever if the loop has read only a part of that report.
    """

    def close(self, parent: Any) -> None:
        if _stopping is not None:
            _stopping[0] = 1


def _retry_sends(app: Any) -> None:
    """Celery fails a task if it cannot send the task's callbacks or the next task of its chain."""
    send_task, retries = app.send_task, Retries(app.conf, None, None)
    enabled, site_policy = app.conf.task_publish_retry, app.conf.task_publish_retry_policy
    waits_out = enabled and not _is_set(app.conf, "task_publish_retry_policy")
    default_policy = _merged(DEFAULT_POLICY, site_policy)

    def send(*args: Any, **options: Any) -> Any:
        retry, policy = options.get("retry"), options.get("retry_policy")
        is_retried = enabled if retry is None else retry
        token = _policy.set(_merged(default_policy, policy) if is_retried else None)
        defers_token = _defers.set(retry is not False)
        try:
            if retry is False:
                return send_task(*args, **options)
            if len(args) <= TASK_ID_POSITION:
                options["task_id"] = options.get("task_id") or uuid()  # the same in each attempt
            attempt = functools.partial(_send_even_undeclared, send_task, *args, **options)
            return retries.call(attempt) if waits_out and not (retry or policy) else attempt()
        finally:
            _defers.reset(defers_token)
            _policy.reset(token)

    app.send_task = send


def _send_even_undeclared(send_task: Any, /, *args: Any, **options: Any) -> Any:
    """A full cache may refuse the declaration of the task's queue. The next send repeats that."""
    try:
        return send_task(*args, **options)
    except Full:
        if not (queues := being_declared()):
            raise
    token = undeclared.set(queues)
    try:
        return send_task(*args, **options | {"declare": []})
    finally:
        undeclared.reset(token)


def _merged(default: dict[str, Any], policy: dict[str, Any] | None) -> dict[str, Any]:
    """As in Celery 5.7, `max_retries` stays finite: only this worker may be able to make room."""
    return default | {name: value for name, value in (policy or {}).items() if value is not None}


def put_in_all(
    queues: list[str],
    put: Callable[[str, Any], None],
    defer: Callable[[str, Any, Full], None],
    message: Any,
) -> None:
    """Raises `Full`. A retry skips the queues that have the message, which Celery's would not."""

    def attempt() -> None:
        nonlocal queues
        refusals = {}
        for queue in queues:
            try:
                put(queue, message)
            except Full as error:  # one stalled consumer must not cut off the others
                refusals[queue] = error
        if queues := list(refusals):
            raise refusals[queues[-1]]

    try:
        if (policy := _policy.get()) is None:
            attempt()
        else:
            retry_over_time(attempt, Full, **{name: policy[name] for name in DEFAULT_POLICY})
    except Full as refusal:
        if not _defers.get():
            raise
        for queue in queues:
            wait_for_room(defer, queue, message, refusal)


def _on_worker_shutdown(**_: object) -> None:
    global _stopping, _signalled
    _stopping, _signalled = None, False


def _wrap_retry(retry: Any) -> Any:
    """Tell the transport of a retry. `Task.retry` also turns any error of sending into a rejection
    that drops the task."""

    @functools.wraps(retry)
    def requeuing(task: Any, *args: Any, **options: Any) -> Any:
        error = (args[2] if len(args) > 2 else options.get("exc")) or sys.exception()
        failure = describe(error) if isinstance(error, BaseException) else ""
        request = task.request
        attempt = attempts.Attempt(request.id, failure, request.get("properties") or {})
        try:
            with attempts.ending(attempt):
                return retry(task, *args, **options)
        except Reject as rejected:
            if isinstance(rejected.reason, WorkerStopping):
                raise rejected.reason from None
            raise
        finally:
            if attempt.is_retried and attempts.LEASE in attempt.properties:
                del request.properties[attempts.LEASE]  # A second retry is another job.

    requeuing.requeues = True  # type: ignore[attr-defined]
    return requeuing


def _install_in_process(app: Any, flag: mmap.mmap) -> None:
    global _stopping
    _stopping = flag
    if not hasattr(Task.retry, "requeues"):
        Task.retry = _wrap_retry(Task.retry)
    _retry_sends(app)


def install(app: Any, spawns: bool) -> None:
    """Call this in a worker's main process, before its pool starts."""
    if spawns:
        file = tempfile.NamedTemporaryFile(prefix="coterie-celery-")  # noqa: SIM115
        atexit.register(file.close)
        file.truncate(1)
        os.environ[STOP_FILE] = file.name
    _install_in_process(app, mmap.mmap(file.fileno() if spawns else -1, 1))
    app.steps["worker"].add(_StopWaiting)
    _follow_shutdown()


def install_late(app: Any) -> bool:
    """Make a worker wait whose app does not import this package, and so has missed `install`.

    Celery loads a result backend at its first use. That is for the banner, before the pool starts.
    With `--quiet` it may be in a pool process, which then learns of no stop, and waits on.
    Return whether this is such a worker.
    """
    global _stopping
    if not app.use_fast_trace_task:  # Only a worker sets it.
        return False
    install_in_pool_process()
    if _stopping is not None:
        return False
    _stopping = mmap.mmap(-1, 1)
    signals.worker_ready.connect(_add_stop_step)
    _follow_shutdown()
    return True


def _add_stop_step(sender: Any, **_: object) -> None:
    sender.controller.steps.append(_StopWaiting(sender.controller))


def _follow_shutdown() -> None:
    signals.worker_shutting_down.connect(_on_stop_signal)
    signals.worker_shutdown.connect(_on_worker_shutdown)


def install_in_pool_process() -> None:
    """A forked process has inherited all that `install` did, and a spawned one nothing."""
    if _stopping is None and (path := os.environ.get(STOP_FILE)):
        with open(path, "r+b") as file:
            _install_in_process(current_app, mmap.mmap(file.fileno(), 1))
