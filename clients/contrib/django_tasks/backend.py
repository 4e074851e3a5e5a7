"""The backend. Each of Django's queues is one coterie queue, and the records are in a cache."""

from __future__ import annotations

import time
import uuid
from datetime import datetime
from typing import Any, ClassVar

from django.tasks.backends.base import BaseTaskBackend  # type: ignore[import-untyped]
from django.tasks.exceptions import (  # type: ignore[import-untyped]
    InvalidTask,
    InvalidTaskBackend,
    TaskResultDoesNotExist,
)
from django.tasks.signals import task_enqueued  # type: ignore[import-untyped]
from django.utils import timezone  # type: ignore[import-untyped]
from django.utils.json import normalize_json  # type: ignore[import-untyped]

from ...cache.keys import key
from ...errors import Full
from ..workers.jobs import COPY_TTL_S, DELAY_MAX_S, Put
from ..workers.site import site_at
from ..workers.waiting import Patience
from .records import Record, Task, TaskResult

NUMBERS = {"RESULT_TTL": 86_400, "RETRIES": 0, "RETRY_DELAY": 1, "TIME_LIMIT": 0}
"""The defaults of the options besides `URL`. Times are in seconds."""
RESERVE_BYTES = 512
"""A waiting task keeps room for a small result, so that a backlog that fills the cache can run."""


def seconds_until_due(record: Record) -> float:
    due = record.run_after and datetime.fromisoformat(record.run_after).timestamp()
    return max(due - time.time(), 0) if due else 0


def _check_number(name: str, value: object) -> None:
    if not isinstance(value, int | float) or not 0 <= value <= DELAY_MAX_S:
        raise ValueError(f"{name} must be from 0 to {DELAY_MAX_S}, not {value!r}")


class CoterieBackend(BaseTaskBackend):  # type: ignore[misc]
    """A backend for `django.tasks`. Django makes one for each thread, and they share a client."""

    task_class = Task
    supports_defer = True
    supports_async_task = True
    supports_priority = True
    patience: ClassVar[Patience] = Patience()
    """A worker's process replaces it, so that its tasks' own calls wait out an outage."""

    def __init__(self, alias: str, params: dict[str, Any]) -> None:
        super().__init__(alias, params)
        if unknown := params.keys() - {"BACKEND", "OPTIONS", "QUEUES"}:
            raise InvalidTaskBackend(
                f"TASKS[{alias!r}] has the unknown key {min(unknown)!r}; remove it, or move it "
                f"into OPTIONS, which takes URL, {', '.join(NUMBERS)}"
            )
        options = {**NUMBERS, **self.options}
        try:
            self.site = site_at(options.pop("URL", "coterie://"))
            for name, value in options.items():
                if name not in NUMBERS:
                    raise ValueError(f"unknown option {name!r}; use URL, {', '.join(NUMBERS)}")
                _check_number(name, value)
        except (TypeError, ValueError) as error:
            raise InvalidTaskBackend(f"the OPTIONS of TASKS[{alias!r}]: {error}") from None
        self.numbers: dict[str, float] = options
        self.supports_get_result = options["RESULT_TTL"] > 0
        self.results = self.site.cache("tasks.results")

    def validate_task(self, task: Task) -> None:
        super().validate_task(task)
        try:
            for name in ("retries", "time_limit"):
                _check_number(name, getattr(task, name, None) or 0)
        except ValueError as error:
            raise InvalidTask(str(error)) from None

    def enqueue(self, task: Task, args: Any, kwargs: Any) -> TaskResult:
        self.validate_task(task)
        record = Record(
            id=uuid.uuid4().hex,
            path=task.module_path,
            queue_name=task.queue_name,
            priority=int(task.priority),
            run_after=task.run_after and task.run_after.isoformat(),
            args=normalize_json(args),
            kwargs=normalize_json(kwargs),
            times={"enqueued_at": timezone.now().isoformat()},
        )
        result = record.to_result(self.alias)
        record.reserved_bytes = len(record.encode()) + RESERVE_BYTES
        put = Put.of(record.encode(), seconds_until_due(record), record.priority)
        self.store(record, self.patience, is_new=True)
        try:
            self.patience.call(put.to(self.site.queue(task.queue_name), self.patience.outage))
        except Full:
            self.patience.call(lambda: self.results.delete(key(record.id)))
            raise
        task_enqueued.send(type(self), task_result=result)
        return result

    def store(
        self, record: Record, patience: Patience, delay_s: float = 0, *, is_new: bool = False
    ) -> None:
        """Store a task's record. That of an unfinished task outlasts a long backlog."""
        if not self.supports_get_result:
            return
        data, ttl_s = record.encode(), self.numbers["RESULT_TTL"]
        if record.status in ("READY", "RUNNING"):
            data = data.ljust(record.reserved_bytes)
            ttl_s += min(delay_s + seconds_until_due(record), 7 * DELAY_MAX_S) + COPY_TTL_S
        if is_new or record.status == "SUCCESSFUL":
            patience.call(lambda: self.results.set(key(record.id), data, ttl=ttl_s))
        else:
            patience.call(lambda: self._replace(record, data, ttl_s))

    def _replace(self, record: Record, data: bytes, ttl_s: float) -> None:
        """Store a state, unless this worker was paused and another has finished the task."""
        while True:
            try:
                old, version, _ = self.results.get_with_meta(key(record.id))
                status = Record.decode(old).status
            except KeyError:
                status, version = "", 0
            if status == "SUCCESSFUL" or (status == "FAILED" and record.status == "READY"):
                return
            if self.results.cas(key(record.id), data, version, ttl_s):
                return

    def find(self, result_id: str) -> Record | None:
        data = self.patience.call(lambda: self.results.get(key(str(result_id))))
        return None if data is None else Record.decode(data)

    def get_result(self, result_id: str) -> TaskResult:
        if not self.supports_get_result:
            raise NotImplementedError("this backend keeps no results, because RESULT_TTL is 0")
        if (record := self.find(result_id)) is None:
            raise TaskResultDoesNotExist(result_id)
        return record.to_result(self.alias)
