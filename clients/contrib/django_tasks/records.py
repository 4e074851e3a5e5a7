"""A task's record, which is both the body of its message and its stored result."""

from __future__ import annotations

import dataclasses
import json
import time
import traceback
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Any, Literal

from asgiref.sync import sync_to_async
from django.conf import settings  # type: ignore[import-untyped]
from django.utils.module_loading import import_string  # type: ignore[import-untyped]

from .api import BaseTask, InvalidTask, TaskError, normalize_json, tasks

COPIES = "tasks.retries"
"""The cache in which release 0.9 has left the bodies of retries."""
TIMES = ("enqueued_at", "started_at", "last_attempted_at", "finished_at")
TRACEBACKS_MAX = 10
TRACEBACK_CHARACTERS = 10_000
RECORD_BYTES_MAX = 1 << 20
_ALWAYS = ("id", "priority", "run_after", "args", "kwargs", "value")
"""The fields whose empty values are no defaults."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Task(BaseTask):  # type: ignore[misc]
    """Adds keys and groups, and overrides of the backend's `RETRIES` and `TIME_LIMIT`."""

    retries: int | None = None
    time_limit: float | None = None
    key: str | None = None
    if_exists: Literal["keep", "replace"] = "keep"
    group: str | None = None

    def using(
        self,
        *,
        key: str | None = None,
        if_exists: Literal["keep", "replace"] | None = None,
        group: str | None = None,
        **djangos: Any,
    ) -> Task:
        """Return a task with other options. It takes those of Django, and these:

        Args:
            key: At most one task of this function with this key waits for its first run.
            if_exists: If one waits, "keep" enqueues nothing, and "replace" lets no older task with
                the key start.
            group: Groups take turns, and each runs up to `GROUP_CONCURRENCY` tasks at once.
        """
        task: Task = BaseTask.using(self, **djangos)
        own = {"key": key, "if_exists": if_exists, "group": group}
        changes: dict[str, Any] = {name: one for name, one in own.items() if one is not None}
        return dataclasses.replace(task, **changes) if changes else task

    def cancel(self) -> bool:
        """Cancel the waiting task with this function and key. Return False if there is none."""
        return bool(self.get_backend().cancel_key(self))

    async def acancel(self) -> bool:
        return await sync_to_async(self.cancel)()


@dataclass(frozen=True, slots=True, kw_only=True)
class TaskResult(tasks.TaskResult):  # type: ignore[misc]
    """Carries the return value, for which Django's own class has only a private field."""

    value: Any = None

    @property
    def return_value(self) -> Any:
        tasks.TaskResult.return_value.fget(self)  # raises unless the task has succeeded
        return self.value

    def refresh(self) -> None:
        """Raises if the task waits for the caller's own commit, as a loop would never end."""
        backend = self.task.get_backend()
        latest = backend.get_result(self.id)
        backend.require_committed(self.id)
        for name in ("task", "status", "errors", "worker_ids", "value", *TIMES):
            object.__setattr__(self, name, getattr(latest, name))

    async def arefresh(self) -> None:
        await sync_to_async(self.refresh)()

    def cancel(self) -> bool:
        """Delete the task and this result. Return False if the task no longer waits."""
        return bool(self.task.get_backend().cancel(self.id))

    async def acancel(self) -> bool:
        return await sync_to_async(self.cancel)()

    def reschedule(self, run_after: datetime) -> bool:
        """Give the task a new time. Return False if it no longer waits."""
        return bool(self.task.get_backend().reschedule(self.id, run_after))

    async def areschedule(self, run_after: datetime) -> bool:
        return await sync_to_async(self.reschedule)(run_after)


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
    backend: str = ""
    """The alias in `TASKS`. A task without one belongs to any alias."""
    message_id: str = ""
    token: int = 0
    """The latest attempt's message, and its lease."""
    uncounted_errors: int = 0
    """How many errors use up no retry, such as those from before a redrive."""
    is_rejected: bool = False
    """Whether a failed task's message has been dead. Until then, its lease is no redrive."""
    key: str = ""
    replaces: bool = False
    group: str = ""
    send_id: str = ""
    """Only the task of a row that release 0.9 wrote has one; see `migration/claims.py`."""

    @classmethod
    def of(cls, task: Any, args: Any, kwargs: Any, task_id: str, backend: str) -> Record:
        """The record of a call. A task that was defined for another backend has fewer options."""
        key, replaces = getattr(task, "key", None), getattr(task, "if_exists", "") == "replace"
        if replaces and not key:
            raise InvalidTask("if_exists='replace' needs a key; pass one to using()")
        return cls(
            id=task_id,
            path=task.module_path,
            queue_name=task.queue_name,
            priority=int(task.priority),
            run_after=task.run_after and task.run_after.isoformat(),
            args=normalize_json(args),
            kwargs=normalize_json(kwargs),
            backend=backend,
            key=key or "",
            replaces=replaces,
            group=getattr(task, "group", None) or "",
        )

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
        """Omits the fields that have their defaults, to keep a backlog small."""
        values = {name: one for name, one in vars(self).items() if one or name in _ALWAYS}
        text = json.dumps(values, ensure_ascii=False, separators=(",", ":"))
        return text.encode(errors="surrogatepass")

    def seconds_until_due(self) -> float:
        return max(timestamp(self.run_after) - time.time(), 0) if self.run_after else 0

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

        The body may also be ahead, if the cache has evicted a record.
        """
        failures = 0 if stored.status == "FAILED" else self.failures  # A redrive starts anew.
        self.errors = max(stored.errors, self.errors, key=len)
        self.uncounted_errors = max(len(self.errors) - failures, stored.uncounted_errors)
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
        if isinstance(task, Task) and (self.key or self.group):
            if_exists: Any = "replace" if self.replaces else "keep"
            task = task.using(key=self.key or None, if_exists=if_exists, group=self.group or None)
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


def time_text(timestamp: float) -> str:
    """A Unix time as `timezone.now()` would give it."""
    return datetime.fromtimestamp(timestamp, UTC if settings.USE_TZ else None).isoformat()


def timestamp(text: str) -> float:
    return datetime.fromisoformat(text).timestamp()


def _parse(text: str | None) -> datetime | None:
    return None if text is None else datetime.fromisoformat(text)
