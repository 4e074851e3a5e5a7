# mypy: allow-untyped-calls, disable-error-code="import-untyped"
"""Returns the tasks that a worker has not started, as soon as it begins to shut down.

Celery keeps them until its running tasks end, though other workers may be idle. Each task asks its
channel just before it starts (starting.py), so none is both returned and run.
"""

from __future__ import annotations

import functools
from typing import Any

from celery import Task, bootsteps, signals

from ..transport import Channel
from . import starting


class Draining(bootsteps.StartStopStep):  # type: ignore[misc]
    requires = ("celery.worker.components:Pool",)

    def start(self, parent: Any) -> None:
        self._worker = parent
        starting.install(parent)
        # At the signal, because a solo or green pool keeps the main thread until a task ends.
        signals.worker_shutting_down.connect(self._on_signal)
        if hasattr(parent, "wait_for_soft_shutdown"):  # Since 5.5. It precedes that signal.
            parent.wait_for_soft_shutdown = functools.partial(
                self._drain_then, parent.wait_for_soft_shutdown
            )

    def close(self, parent: Any) -> None:
        self._drain(parent)

    def _drain(self, worker: Any) -> None:
        channel = getattr(getattr(worker.consumer, "task_consumer", None), "channel", None)
        if not isinstance(channel, Channel):
            return
        # Another strategy, such as that of celery-batches, starts its tasks without asking.
        all_ask = all(task.Strategy == Task.Strategy for task in worker.app.tasks.values())
        channel.drain(unstarted=all_ask)

    def _on_signal(self, sender: str, **_: object) -> None:
        if sender == self._worker.hostname:
            self._drain(self._worker)

    def _drain_then(self, wait: Any) -> Any:
        self.close(self._worker)
        return wait()


def install(app: Any) -> None:
    app.steps["worker"].add(Draining)
