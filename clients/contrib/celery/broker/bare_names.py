# mypy: disable-error-code="import-untyped"
"""Tells the declarations that a program wrote from those that Celery makes up for a bare name.

Celery makes one up for `queue="name"`, `-Q` and `add_consumer`. It has no arguments, but that says
nothing about the queue. A transport is not told which app declares, so there are two signs.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from celery import current_app

_worker_app: Any = None


def install(app: Any) -> None:
    """Call this in a worker's main process."""
    global _worker_app
    _worker_app = app


def is_made_up(queue: str, has_own_exchange: bool) -> bool:
    """For a declaration without arguments. Celery gives its own an exchange of the same name."""
    app = _worker_app or current_app
    if written := app.conf.task_queues:
        if queue in (written if isinstance(written, Mapping) else (one.name for one in written)):
            return False
    elif app is _worker_app and queue == app.conf.task_default_queue:
        return False  # A sender may lack the site's settings, but a worker has them.
    return has_own_exchange or queue in app.amqp.queues
