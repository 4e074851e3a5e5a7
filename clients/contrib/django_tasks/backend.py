"""The backend. Each of Django's queues is one coterie queue, and the results are in a cache."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import datetime
from functools import partial
from typing import Any, ClassVar

from django.conf import settings  # type: ignore[import-untyped]
from django.db import transaction  # type: ignore[import-untyped]
from django.utils import timezone  # type: ignore[import-untyped]

from ...cache.cache import Cache
from ...errors import TooLarge
from .._shared.site import Site, site_at
from .._shared.urls import parse_worker_url
from .._shared.workers.waiting import Patience
from . import edits, ids, options
from .api import (
    BaseTaskBackend,
    InvalidTask,
    InvalidTaskBackend,
    TaskResultDoesNotExist,
    task_backends,
    task_enqueued,
)
from .changes import Cancel, CancelKey, Edit, Move, Plan
from .databases import Databases
from .finder import Finder, QueueNames
from .outbox import Outbox
from .records import Record, Task, TaskResult
from .sender import Sender
from .store import RESULTS, Store
from .table import Row

TASK_BYTES_MAX = 1 << 20
"""The cluster's limit for a message, and for a value."""
RESULT_BYTES = 700
"""What a small result adds to a task."""
GROUP_BYTES_MAX = 255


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
                f"into OPTIONS, which takes {', '.join(options.NAMES)}"
            )
        try:
            self.settings = options.checked(self.options, self.queues)
            """With their defaults. Django's own `options` holds only those that were given."""
        except (TypeError, ValueError) as error:
            raise InvalidTaskBackend(f"the OPTIONS of TASKS[{alias!r}]: {error}") from None
        self.supports_get_result = self.settings["RESULT_TTL"] > 0
        self._names = QueueNames(self.queues)
        self.databases = Databases(alias, self.settings["IGNORED_DATABASES"])
        namespace = parse_worker_url(self.settings["URL"]).prefix.removesuffix(".")
        self._outbox = Outbox(self.databases, namespace, lambda: self.site, self._send_row)

    @property
    def site(self) -> Site:
        """Looked up for each use, because `@task` makes the backend at import."""
        return site_at(self.settings["URL"])

    @property
    def results(self) -> Cache:
        return self.site.result_cache(RESULTS)

    @property
    def store(self) -> Store:
        return Store(self.site, self.settings["RESULT_TTL"])

    @property
    def _finder(self) -> Finder:
        return Finder(self.site, self._names, self._outbox, self.store)

    def check(self, **kwargs: Any) -> Iterator[Any]:
        yield from super().check(**kwargs)
        yield from self.databases.check()

    def validate_task(self, task: Task) -> None:
        super().validate_task(task)
        if isinstance(task, Task):
            try:
                _check_own_options(task)
            except ValueError as error:
                raise InvalidTask(str(error)) from None

    def enqueue(self, task: Task, args: Any, kwargs: Any) -> TaskResult:
        self.validate_task(task)
        transactions = self.databases.transactions()
        message_key = self._message_key(task)
        needs_row = bool(transactions) or self._has_unsent_changes(task.queue_name, message_key)
        first = transactions[0] if transactions else ""
        task_id = ids.new_id(task.queue_name, message_key, is_in_outbox=needs_row, database=first)
        record = Record.of(task, args, kwargs, task_id, self.alias)
        record.times["enqueued_at"] = timezone.now().isoformat()
        result = record.to_result(self.alias)
        self._check_sendable(record)
        self._names.remember(record.queue_name)
        if needs_row:
            self.patience.call(partial(self._outbox.add, record, transactions))
        elif (kept := Sender(self._finder).enqueue(record, self.patience)) is not record:
            return kept.to_result(self.alias)
        task_enqueued.send(type(self), task_result=result)
        return result

    def _message_key(self, task: Task) -> str:
        key = getattr(task, "key", None)
        return "" if key is None else ids.key_digest(self.alias, task.module_path, key)

    def _has_unsent_changes(self, queue_name: str, message_key: str) -> bool:
        has_rows = partial(self._outbox.has_rows, ids.queue_tag(queue_name) + message_key)
        return bool(message_key) and self.patience.call(has_rows)

    def _check_sendable(self, record: Record) -> None:
        """Raise `BadName` or `TooLarge` now, because after a commit nobody could handle them."""
        self.site.queue(record.queue_name)
        size = len(record.encode()) + (RESULT_BYTES if self.supports_get_result else 0)
        if size > TASK_BYTES_MAX:
            raise TooLarge(
                f"the task takes {size} bytes, and the limit is {TASK_BYTES_MAX}; "
                "store its arguments elsewhere, and pass a reference"
            )

    def _send_row(self, row: Row, plan: Plan) -> None:
        Sender(self._finder).send_row(row, plan)

    def send_leftovers(self, everything: bool = False, database: str | None = None) -> int:
        """Send the changes that commits have left in the outbox, and return their count.

        With `everything`, that includes the rows that are not due. The calling thread keeps its
        database connections. The errors of a database or a row are logged, not raised.
        """
        databases = [database] if database else self.databases.in_use()
        return sum(self._outbox.send_leftovers(one, self.patience, everything) for one in databases)

    def get_result(self, result_id: str) -> TaskResult:
        if not self.supports_get_result:
            raise NotImplementedError("this backend keeps no results, because RESULT_TTL is 0")
        result_id = ids.normalized(result_id)
        record = self.patience.call(lambda: self._finder.find(result_id))
        if record is None:
            raise TaskResultDoesNotExist(result_id)
        is_known = record.backend in task_backends.settings
        return record.to_result(record.backend if is_known else self.alias)

    def require_committed(self, result_id: str) -> None:
        if self._finder.is_uncommitted(result_id):
            raise transaction.TransactionManagementError(
                f"task {result_id} cannot start before this transaction commits; wait for it after "
                'the commit, or in a TestCase first run call_command("coterie_worker", "--batch")'
            )

    def cancel(self, result_id: str) -> bool:
        """Delete a waiting task and its result. In a transaction, that happens at the commit.

        Return False if it has finished, does not exist, or a worker has it. After True outside a
        transaction, the task never starts.
        """
        return self._edit(Cancel(ids.normalized(result_id)))

    def cancel_key(self, task: Task) -> bool:
        """Cancel the waiting task with the function and the key of `task`."""
        if not (message_key := self._message_key(task)):
            raise InvalidTask("cancel() needs a key; write task.using(key=…).cancel()")
        return self._edit(CancelKey(task.queue_name, message_key))

    def reschedule(self, result_id: str, run_after: datetime) -> bool:
        """Give a waiting task a new time. Return False where `cancel` would."""
        if not isinstance(run_after, datetime):
            raise TypeError(f"run_after must be a datetime, not {run_after!r:.100}")
        if settings.USE_TZ and not timezone.is_aware(run_after):
            raise InvalidTask("run_after must be an aware datetime.")
        return self._edit(Move(ids.normalized(result_id), run_after.isoformat()))

    def _edit(self, change: Edit) -> bool:
        return self.patience.call(lambda: edits.edit(self._finder, change))


def _check_own_options(task: Task) -> None:
    for name in ("retries", "time_limit"):
        options.check_number(name, getattr(task, name) or 0)
    for name in ("key", "group"):
        if (text := getattr(task, name)) is not None and not (isinstance(text, str) and text):
            raise ValueError(f"{name} must be a string that is not empty, not {text!r:.100}")
    if task.group and len(task.group.encode()) > GROUP_BYTES_MAX:
        raise ValueError(f"group must have at most {GROUP_BYTES_MAX} bytes")
    if task.if_exists not in ("keep", "replace"):
        raise ValueError(f"if_exists must be 'keep' or 'replace', not {task.if_exists!r:.100}")
