# mypy: allow-untyped-calls, disable-error-code="import-untyped"
"""Makes each task ask its channel, at the last moment, whether it may start.

Celery prefetches tasks and starts them much later. By then a task may have gone back to its queue,
its queue may be paused, or its lease may have ended.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import partial
from types import SimpleNamespace
from typing import Any

from celery.concurrency import prefork, solo, thread
from celery.exceptions import TaskRevokedError
from celery.worker import state, strategy
from celery.worker.request import Request
from kombu.message import Message

from ....errors import CoterieError
from ..._shared.hooks import MissingHook, require, require_use
from ..retries import WorkerStopping
from ..transport import Channel
from . import outcomes


def _channel_of(request: Any) -> Channel | None:
    channel = getattr(getattr(request, "message", None), "channel", None)
    return channel if isinstance(channel, Channel) else None


def _request_of(options: dict[str, Any]) -> Any:
    """A pool is not told the request, but its callbacks are the request's methods."""
    for value in options.values():
        if isinstance(owner := getattr(value, "__self__", None), Request):
            return owner
    return None


def _may_start(request: Any) -> bool:
    """Celery forgets a task that may not."""
    channel = _channel_of(request)
    if channel is None:
        return True
    if channel.start_task(tag := request.message.delivery_tag):
        try:
            if not outcomes.end_if_lost(request, channel):
                return True
        except (CoterieError, WorkerStopping):
            channel.release(tag)
    _forget(request)
    return False


def _forget(request: Any) -> None:
    """Celery lists requests by task id, and the task may have been delivered to it again."""
    state.reserved_requests.discard(request)
    if state.requests.get(request.id) is request:
        del state.requests[request.id]


def _unless_returned(handle: Any, request: Any) -> None:
    """After a wait for an ETA or a rate limit, Celery would record an expired task as revoked."""
    channel = _channel_of(request)
    if channel is not None and channel.forget_returned(request.message.delivery_tag):
        _forget(request)
    else:
        handle(request)


def _apply_here(apply: Any, target: Any, /, *args: Any, **options: Any) -> Any:
    """The task may wait in the pool, for a thread or a greenlet."""
    if (channel := _channel_of(request := _request_of(options))) is None:
        return apply(target, *args, **options)
    is_returned = False
    outcomes.watch(request, channel, options)
    on_accepted = options["accept_callback"]

    def unless_returned(function: Any) -> Any:
        return lambda *args, **kwargs: None if is_returned else function(*args, **kwargs)

    def accept(*args: Any) -> None:
        nonlocal is_returned
        if is_returned := not _may_start(request):
            return
        on_accepted(*args)
        # Celery leaves an early ack to its event loop, which the task may block until it ends.
        if request.acknowledged:
            channel.ack_now(request.message.delivery_tag)

    options["accept_callback"] = accept
    if callback := options.get("callback"):
        options["callback"] = unless_returned(callback)
    return apply(unless_returned(target), *args, **options)


def _apply_elsewhere(apply: Any, /, *args: Any, **options: Any) -> Any:
    """The pool may begin the task at any time from now on."""
    if not _may_start(request := _request_of(options)):
        return None
    if (channel := _channel_of(request)) is not None:
        outcomes.watch(request, channel, options)
    return apply(*args, **options)


class _Children:
    """Gives a prefork pool a task only when it has a free process, as no child can ask.

    Celery's semaphore has the same aim, but lets further tasks through once the pool has grown.
    It runs on the worker's event loop.
    """

    def __init__(self, worker: Any) -> None:
        self._worker = worker
        self._apply, self._grow = worker.pool.apply_async, worker.pool.grow
        self._waiting: deque[Any] = deque()
        self._running: set[Any] = set()
        self._next: Any = None

    def apply(self, *args: Any, **options: Any) -> Any:
        if (channel := _channel_of(request := _request_of(options))) is None:
            return self._apply(*args, **options)
        if request is not self._next:
            self._start_waiting()
            if not self._has_free_process():
                self._waiting.append(request)
                return None
        if not _may_start(request):
            self._release_semaphore()
            return None
        self._running.add(request)
        outcomes.watch(request, channel, options)
        for name in ("callback", "error_callback"):
            options[name] = partial(self._on_end, request, options[name])
        return self._apply(*args, **options)

    def grow(self, *args: Any, **options: Any) -> None:
        self._grow(*args, **options)
        self._start_waiting()

    def _has_free_process(self) -> bool:
        if not self._worker.pool.active:  # The worker is stopping.
            return False
        if len(self._running) >= self._worker.pool.num_processes:
            # A pool that drops a task, as at a reconnect, calls nothing.
            self._running = {one for one in self._running if one in state.reserved_requests}
        return bool(len(self._running) < self._worker.pool.num_processes)

    def _on_end(self, request: Any, callback: Callable[[Any], None], outcome: Any) -> None:
        self._running.discard(request)
        try:
            self._start_waiting()
        finally:
            callback(outcome)

    def _start_waiting(self) -> None:
        while self._waiting and self._has_free_process():
            self._next = self._waiting.popleft()
            try:
                self._next.execute_using_pool(self._worker.pool)
            except TaskRevokedError:
                self._release_semaphore()
            finally:
                self._next = None

    def _release_semaphore(self) -> None:
        """Not at once, because each release starts the next task, which may release it too."""
        self._worker.hub.call_soon(self._worker.semaphore.release)


def check(app: Any) -> None:
    """Raise `MissingHook` unless Celery hands a task to its pool in the way that this file expects.

    Otherwise tasks would start without asking, also after they have gone back to their queue.
    """
    require_use("celery.worker.strategy", "on_task_request", "create_request_cls")
    require_use("celery.worker.components:Pool", "semaphore")
    require("celery.worker.state:requests")
    require("celery.worker.state:reserved_requests")
    given: dict[str, Any] = {}
    pool = SimpleNamespace(apply_async=lambda *_, **options: given.update(options))
    task = next(iter(app.tasks.values()))
    path = "celery.worker.request:Request.execute_using_pool"
    try:
        kind = strategy.create_request_cls(Request, task, pool, "", None, app=app)
        message = Message(headers={"id": "", "task": task.name})
        request = kind(message, app=app, task=task, body=((), {}, {}), decoded=True)
        request.execute_using_pool(pool)
    except Exception as error:
        raise MissingHook(path, f"has changed ({error!r})") from error
    for name in ("accept_callback", "callback", "error_callback"):
        if _request_of({name: given.get(name)}) is not request:
            raise MissingHook(path, f"no longer gives the pool its own method as {name}")


def install(worker: Any) -> None:
    """Call this once the worker's pool has started."""
    pool, consumer = worker.pool, worker.consumer
    if pool.is_green or isinstance(pool, solo.TaskPool | thread.TaskPool):
        pool.apply_async = partial(_apply_here, pool.apply_async)
    elif isinstance(pool, prefork.TaskPool) and worker.use_eventloop:
        children = _Children(worker)
        pool.apply_async, pool.grow = children.apply, children.grow
    else:
        pool.apply_async = partial(_apply_elsewhere, pool.apply_async)
    consumer.on_task_request = partial(_unless_returned, consumer.on_task_request)
