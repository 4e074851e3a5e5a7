"""Tells the queues that a worker's settings define from those that it knows only by name.

For a name from `-Q` or `add_consumer`, Celery makes up a declaration without arguments. That says
nothing about whether the queue is temporary.
"""

from __future__ import annotations

from typing import Any

_app: Any = None


def install(app: Any) -> None:
    """Call this in a worker's main process."""
    global _app
    _app = app


def is_known_only_by_name(queue: str) -> bool:
    if _app is None or queue not in _app.amqp.queues:  # such as the queue of a custom consumer
        return False
    return queue not in _app.amqp.Queues(_app.conf.task_queues)
