"""A task's record, which is both the body of its message and its stored result."""

from __future__ import annotations

import dataclasses
import json
import traceback
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any

from asgiref.sync import sync_to_async
from django.utils.module_loading import import_string  # type: ignore[import-untyped]

from .api import BaseTask, TaskError, tasks

TIMES = ("enqueued_at", "started_at", "last_attempted_at", "finished_at")
TRACEBACKS_MAX = 10
TRACEBACK_CHARACTERS = 10_000
RECORD_BYTES_MAX = 1 << 20


@dataclass(frozen=True, slots=True, kw_only=True)
class Task(BaseTask):  # type: ignore[misc]
    """Adds the arguments of `@task` that override the backend's `RETRIES` and `TIME_LIMIT`."""

    retries: int | None = None
    time_limit: float | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class TaskResult(tasks.TaskResult):  # type: ignore[misc]
    """Carries the return value, for which Django's own class has only a private field."""

    value: Any = None

    @property
    def return_value(self) -> Any:
        tasks.TaskResult.return_value.fget(self)  # raises unless the task has succeeded
        return self.value

    def refresh(self) -> None:
        latest = self.task.get_backend().get_result(self.id)
        for name in ("status", "errors", "worker_ids", "value", *TIMES):
            object.__setattr__(self, name, getattr(latest, name))

    async def arefresh(self) -> None:
        await sync_to_async(self.refresh)()


@dataclass(kw_only=True)
class Record:
    """Times are in ISO 8601. Each error is the path of its class, and its traceback."""

    id: str
    path: str
    queue_name: str
    priority: int
    run_after: str | None
    args: list[Any]
    kwargs: dict[str, Any]
    status: str = "READY"
    times: dict[str, str] = field(default_factory=dict)
    errors: list[tuple[str, str]] = field(default_factory=list)
    worker_ids: list[str] = field(default_factory=list)
    value: Any = None
    reserved_bytes: int = 0
    """The least size in the cache while the task is unfinished."""
    backend: str = ""
    """The alias in `TASKS`. A task without one belongs to any alias."""
    send_id: str = ""
    """Differs between the messages of a task that the outbox has sent twice."""
    message_id: str = ""
    deliveries: int = 0
    """The latest attempt's message, and how often that had been delivered."""
    uncounted_errors: int = 0
    """How many errors use up no retry, such as those from before a redrive."""

    @classmethod
    def decode(cls, data: bytes) -> Record:
        """Ignores the fields that a later release may add."""
        known = {one.name for one in dataclasses.fields(cls)}
        return cls(**{name: value for name, value in json.loads(data).items() if name in known})

    @classmethod
    def decode_if_task(cls, data: bytes) -> Record | None:
        """Return None for another program's message."""
        try:
            return cls.decode(data)
        except (ValueError, TypeError, AttributeError, RecursionError):
            return None

    def encode(self) -> bytes:
        return json.dumps(vars(self), ensure_ascii=False).encode(errors="surrogatepass")

    def is_for(self, backend: str) -> bool:
        return self.backend in ("", backend)

    @property
    def is_finished(self) -> bool:
        return self.status in ("SUCCESSFUL", "FAILED")

    @property
    def failures(self) -> int:
        """The errors that count towards the task's retries."""
        return len(self.errors) - self.uncounted_errors

    def take_history(self, stored: Record) -> None:
        """Add the attempts that a message's body lacks, as after a crash or a redrive.

        The body may also be ahead, if a full cache has refused a write.
        """
        failures = self.failures
        self.errors = max(stored.errors, self.errors, key=len)
        self.uncounted_errors = len(self.errors) - failures
        self.worker_ids = max(stored.worker_ids, self.worker_ids, key=len)
        self.times |= stored.times
        self.times.pop("finished_at", None)

    def add_error(self, error: BaseException) -> None:
        text = "".join(traceback.format_exception(error))[-TRACEBACK_CHARACTERS:]
        self.errors.append((f"{type(error).__module__}.{type(error).__qualname__}", text))
        self.drop_tracebacks(kept=TRACEBACKS_MAX)
        if len(self.encode()) > RECORD_BYTES_MAX:
            self.drop_tracebacks()

    def drop_tracebacks(self, kept: int = 0) -> None:
        """Keep only the latest errors' tracebacks."""
        end = max(len(self.errors) - kept, 0)
        self.errors[:end] = [(path, "") for path, _ in self.errors[:end]]

    def to_result(self, backend: str) -> TaskResult:
        """Raises ImportError if this process lacks the task."""
        task = import_string(self.path)
        if not isinstance(task, BaseTask):
            raise ImportError(f"{self.path} is not a task")
        run_after = _parse(self.run_after)
        task = task.using(
            priority=self.priority, queue_name=self.queue_name, run_after=run_after, backend=backend
        )
        errors = [TaskError(exception_class_path=one, traceback=text) for one, text in self.errors]
        fields = {name: _parse(self.times.get(name)) for name in TIMES}
        return TaskResult(
            task=task,
            id=self.id,
            status=tasks.TaskResultStatus(self.status),
            args=self.args,
            kwargs=self.kwargs,
            backend=backend,
            errors=errors,
            worker_ids=list(self.worker_ids),
            value=self.value,
            **fields,
        )


def _parse(time: str | None) -> datetime | None:
    return None if time is None else datetime.fromisoformat(time)
