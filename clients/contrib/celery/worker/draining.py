# mypy: allow-untyped-calls, disable-error-code="import-untyped"
"""Returns the tasks that a worker has not started, as soon as it begins to shut down.

Celery keeps them until its running tasks end, though other workers may be idle. Each task asks its
channel just before it starts, so none is both returned and run.
"""

from __future__ import annotations

import functools
from typing import Any

from celery import Task, bootsteps, signals
from celery.concurrency import solo, thread

from ..transport import Channel


def _may_start(request: Any) -> bool:
    message = getattr(request, "message", None)
    channel = getattr(message, "channel", None)
    return not isinstance(channel, Channel) or channel.start_task(request.message.delivery_tag)


def _request_of(options: dict[str, Any]) -> Any:
    return getattr(options.get("accept_callback"), "__self__", None)


def _apply_in_child(apply: Any, /, *args: Any, **options: Any) -> Any:
    """A pool of processes gets a task only when one of them is free, and cannot give it back."""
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
        # At the signal, because a solo or green pool keeps the main thread until a task ends.
        signals.worker_shutting_down.connect(self._on_signal)
        if hasattr(parent, "wait_for_soft_shutdown"):  # Since 5.5. It precedes that signal.
            parent.wait_for_soft_shutdown = functools.partial(
                self._drain_then, parent.wait_for_soft_shutdown
            )

    def close(self, parent: Any) -> None:
        consumer = getattr(parent.consumer, "task_consumer", None)
        if isinstance(channel := getattr(consumer, "channel", None), Channel):
            # Another strategy, such as that of celery-batches, starts its tasks without asking.
            tasks = parent.app.tasks.values()
            channel.drain(unstarted=all(task.Strategy == Task.Strategy for task in tasks))

    def _on_signal(self, sender: str, **_: object) -> None:
        if sender == self._worker.hostname:
            self.close(self._worker)

    def _drain_then(self, wait: Any) -> Any:
        self.close(self._worker)
        return wait()


def install(app: Any) -> None:
    app.steps["worker"].add(Draining)
