# mypy: allow-untyped-calls, disable-error-code="import-untyped"
"""Returns the tasks that a worker has not started, as soon as it begins to shut down.

Celery keeps them until its running tasks end, though other workers may be idle. Each task asks its
channel just before it starts, so none is both returned and run.
"""

from __future__ import annotations

import functools
from typing import Any

from celery import Task, bootsteps, signals
from celery.concurrency import prefork, solo, thread
from celery.worker import state

from ..transport import Channel


def _channel_of(request: Any) -> Channel | None:
    channel = getattr(getattr(request, "message", None), "channel", None)
    return channel if isinstance(channel, Channel) else None


def _may_start(request: Any) -> bool:
    channel = _channel_of(request)
    return channel is None or channel.start_task(request.message.delivery_tag)


def _unless_returned(handle: Any, request: Any) -> None:
    """After a wait for an ETA or a rate limit, Celery would record an expired task as revoked."""
    channel = _channel_of(request)
    if channel is None or not channel.has_returned(request.message.delivery_tag):
        handle(request)


def _request_of(options: dict[str, Any]) -> Any:
    return getattr(options.get("accept_callback"), "__self__", None)


def _apply_in_child(apply: Any, /, *args: Any, **options: Any) -> Any:
    """A child process may begin the task at any time from now on."""
    return apply(*args, **options) if _may_start(_request_of(options)) else None


def _apply_here(apply: Any, target: Any, /, *args: Any, **options: Any) -> Any:
    """The task may wait in the pool, for a thread or a greenlet."""
    if (request := _request_of(options)) is None:
        return apply(target, *args, **options)
    is_returned = False
    on_accepted = options["accept_callback"]

    def unless_returned(function: Any) -> Any:
        return lambda *args, **kwargs: None if is_returned else function(*args, **kwargs)

    def accept(*args: Any) -> None:
        nonlocal is_returned
        is_returned = not _may_start(request)
        unless_returned(on_accepted)(*args)

    options["accept_callback"] = accept
    if callback := options.get("callback"):
        options["callback"] = unless_returned(callback)
    return apply(unless_returned(target), *args, **options)


class Draining(bootsteps.StartStopStep):  # type: ignore[misc]
    requires = ("celery.worker.components:Pool",)

    def start(self, parent: Any) -> None:
        self._worker, pool = parent, parent.pool
        is_here = pool.is_green or isinstance(pool, solo.TaskPool | thread.TaskPool)
        gate = _apply_here if is_here else _apply_in_child
        pool.apply_async = functools.partial(gate, pool.apply_async)
        consumer = parent.consumer
        consumer.on_task_request = functools.partial(_unless_returned, consumer.on_task_request)
        # At the signal, because a solo or green pool keeps the main thread until a task ends.
        signals.worker_shutting_down.connect(self._on_signal)
        if hasattr(parent, "wait_for_soft_shutdown"):  # Since 5.5. It precedes that signal.
            parent.wait_for_soft_shutdown = functools.partial(
                self._drain_then, parent.wait_for_soft_shutdown
            )

    def close(self, parent: Any) -> None:
        """The event loop hands no further task to a child."""
        if self._drain(parent) and _has_no_free_process(parent):
            for request in set(state.reserved_requests) - set(state.active_requests):
                if request.hostname == parent.hostname and (channel := _channel_of(request)):
                    channel.return_task(request.message.delivery_tag)

    def _drain(self, worker: Any) -> bool:
        """Return whether delivered tasks can be returned."""
        channel = getattr(getattr(worker.consumer, "task_consumer", None), "channel", None)
        if not isinstance(channel, Channel):
            return False
        # Another strategy, such as that of celery-batches, starts its tasks without asking.
        all_ask = all(task.Strategy == Task.Strategy for task in worker.app.tasks.values())
        channel.drain(unstarted=all_ask)
        return all_ask

    def _on_signal(self, sender: str, **_: object) -> None:
        if sender == self._worker.hostname:
            self._drain(self._worker)

    def _drain_then(self, wait: Any) -> Any:
        self.close(self._worker)
        return wait()


def _has_no_free_process(worker: Any) -> bool:
    """Then a task that waits in the pool has reached no child. Autoscaling sends it such tasks."""
    pool, is_fair = worker.pool, worker.optimization not in ("fast", "fcfs")
    if not (isinstance(pool, prefork.TaskPool) and is_fair and worker.use_eventloop):
        return False
    running = [one for one in state.active_requests if one.hostname == worker.hostname]
    try:
        return bool(len(running) >= pool.num_processes)
    except AttributeError:  # A cold shutdown has already stopped the pool.
        return False


def install(app: Any) -> None:
    app.steps["worker"].add(Draining)
