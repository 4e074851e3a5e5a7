# mypy: disable-error-code="import-untyped"
"""Tells the declarations that a program wrote from those that Celery makes up for a bare name.

Celery makes one up for `queue="name"`, `-Q` and `add_consumer`. It has no arguments, but that says
nothing about the queue. A transport is not told which app declares. So it asks the worker's app or
the current one, and recognizes another app's declaration by the task that is being sent.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from celery import current_app

from ..declarations import being_declared

_worker_app: Any = None


def install(app: Any) -> None:
    """Call this in a worker's main process."""
    global _worker_app
    _worker_app = app


def _is_like_celerys(declared: Any, queue: str) -> bool:
    exchange = declared.exchange and declared.exchange.name
    return {declared.name, exchange, declared.routing_key} == {queue}


def is_made_up(queue: str) -> bool:
    """For a declaration without arguments."""
    app = _worker_app or current_app
    if written := app.conf.task_queues:
        if queue in (written if isinstance(written, Mapping) else (one.name for one in written)):
            return False
    elif app is _worker_app and queue == app.conf.task_default_queue:
        return False  # A sender may lack the site's settings, but a worker has them.
    # A program that uses only kombu has a current app too, but that has no broker.
    if app.conf.broker_write_url and queue in app.amqp.queues:
        return True
    return any(_is_like_celerys(declared, queue) for declared in being_declared())
