# mypy: allow-untyped-calls, disable-error-code="import-untyped"
"""Records a task as revoked once its queue has deleted it, because it was cancelled or replaced."""

from __future__ import annotations

import contextlib
from functools import partial
from typing import Any

from celery import signals
from celery.worker.request import Request
from celery.worker.strategy import proto1_to_proto2
from kombu.utils import json

from ....queues.queue import Queue
from ....queues.views import PeekedMessage
from ..._shared.workers.cancellations import Cancellations, Cause
from ..._shared.workers.job_options import KEY_OPTION
from ..broker.writes import task_id_of
from ..large_messages import PartsMissing, key_of, preview
from ..results.unrun import end_as_revoked


class CancelledTasks:
    """Follows the queues of a worker's connection. `worker` is Celery's `Consumer`."""

    def __init__(self, worker: Any) -> None:
        self._worker, self._consumer = worker, worker.task_consumer
        self._transport = self._consumer.channel.connection
        self._queues: dict[str, Cancellations] = {}

    def start(self) -> None:
        """Follow the queues that it does not follow yet."""
        site = self._transport.cluster
        for name in {queue.name for queue in self._consumer.queues} - self._queues.keys():
            self._queues[name] = Cancellations(site, name, partial(self._end, site.queue(name)))
            self._queues[name].start()

    def stop(self) -> None:
        for one in self._queues.values():
            one.stop()

    def _end(self, queue: Queue, message: PeekedMessage, cause: Cause) -> None:
        if (task_id := task_id_of(message)) is None:
            return
        request = self._request_of(stored := json.loads(message.body))
        # A task that was sent twice with one id has replaced itself, and keeps its result.
        key = request.message.headers.get(KEY_OPTION) if cause == "replaced" else None
        newest = queue.find(key=key, started=True) if key else None
        if newest is None or task_id_of(newest) != task_id:
            self._record(request, cause)
        if large := key_of(stored):
            self._transport.large_messages.free(large)

    def _record(self, request: Any, cause: Cause) -> None:
        context, task = request._context, request.task
        if end_as_revoked(task.backend, context, cause, request.store_errors):
            how = {"terminated": False, "signum": None, "expired": False}
            request.send_event("task-revoked", **how)
            signals.task_revoked.send(task, request=context, **how)

    def _request_of(self, stored: Any) -> Any:
        if key := key_of(stored):
            with contextlib.suppress(PartsMissing):  # The stub still has the task's id.
                stored = json.loads(self._transport.large_messages.read(key))
        app, channel = self._worker.app, self._consumer.channel
        message = channel.Message(preview(stored), channel=channel, accept=self._consumer.accept)
        headers = message.headers
        body: Any = (), {}, {}
        with contextlib.suppress(Exception):  # The headers suffice for the task itself.
            body = message.payload
        if isinstance(body, dict):
            body, headers, *_ = proto1_to_proto2(message, body)
        # This worker may not know the task. A built-in one has the app's backend.
        task = app.tasks.get(headers["task"]) or app.tasks["celery.accumulate"]
        events = self._worker.event_dispatcher
        return Request(
            message, app=app, task=task, eventer=events, body=body, headers=headers, decoded=True
        )
