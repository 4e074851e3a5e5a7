"""The backend. Each of Django's queues is one coterie queue, and the results are in a cache."""

from __future__ import annotations

from datetime import datetime
from typing import Any, ClassVar

from django.conf import settings  # type: ignore[import-untyped]
from django.utils import timezone  # type: ignore[import-untyped]

from ...cache.cache import Cache
from ...errors import TooLarge
from .._shared.site import Site, site_at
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
from .claims import Claims
from .finder import Finder, QueueNames
from .outbox import Outbox, Sending
from .records import Record, Task, TaskResult
from .sender import Sender, new_send_id
from .store import Store
from .table import in_transaction

TASK_BYTES_MAX = 1 << 20
"""The cluster's limit for a message, and for a value."""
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
        self._outbox = Outbox(alias, Sending(self._send_row, self._send, self._move))

    @property
    def site(self) -> Site:
        """Looked up for each use, because `@task` makes the backend at import."""
        return site_at(self.settings["URL"])

    @property
    def results(self) -> Cache:
        return self.site.cache("tasks.results")

    @property
    def store(self) -> Store:
        return Store(self.results, self.settings["RESULT_TTL"])

    @property
    def _claims(self) -> Claims:
        return Claims(self.site.cache("tasks.starts"), self.settings["RESULT_TTL"])

    @property
    def _finder(self) -> Finder:
        ttl_s = self.settings["RESULT_TTL"]
        return Finder(self.site, self._names, self._outbox, self._claims, self.store, ttl_s)

    def validate_task(self, task: Task) -> None:
        super().validate_task(task)
        if isinstance(task, Task):
            try:
                _check_own_options(task)
            except ValueError as error:
                raise InvalidTask(str(error)) from None

    def enqueue(self, task: Task, args: Any, kwargs: Any) -> TaskResult:
        self.validate_task(task)
        transactions = in_transaction()
        message_key = self._message_key(task)
        task_id = ids.new_id(task.queue_name, message_key, is_in_outbox=bool(transactions))
        record = Record.of(task, args, kwargs, task_id, self.alias)
        record.times["enqueued_at"] = timezone.now().isoformat()
        record.send_id = new_send_id() if transactions else ""
        result = record.to_result(self.alias)
        record.reserve_room()
        self._check_sendable(record)
        self._names.remember(record.queue_name)
        if transactions:
            self._outbox.add(record, transactions)
        elif (kept := self._send(record)) is not record:
            return kept.to_result(self.alias)
        task_enqueued.send(type(self), task_result=result)
        return result

    def _message_key(self, task: Task) -> str:
        key = getattr(task, "key", None)
        return "" if key is None else ids.key_digest(self.alias, task.module_path, key)

    def _check_sendable(self, record: Record) -> None:
        """Raise `BadName` or `TooLarge` now, because after a commit nobody could handle them."""
        self.site.queue(record.queue_name)
        size = record.reserved_bytes if self.supports_get_result else len(record.encode())
        if size > TASK_BYTES_MAX:
            raise TooLarge(
                f"the task takes {size} bytes, and the limit is {TASK_BYTES_MAX}; "
                "store its arguments elsewhere, and pass a reference"
            )

    def _send(self, record: Record) -> Record:
        return Sender(self.site, self._claims).send(record, self.patience)

    def _send_row(self, record: Record, is_first: bool) -> None:
        Sender(self.site, self._claims).send_row(record, is_first)

    def _move(self, record: Record) -> None:
        edits.move_message(self._finder, record.id, record.run_after)

    def send_leftovers(self, everything: bool = False) -> int:
        """Send the tasks that commits have left in the outbox, and return their count.

        With `everything`, that includes the rows that are not due. The calling thread keeps its
        database connections. The errors of a database or a row are logged, not raised.
        """
        return self._outbox.send_leftovers(self.patience, everything)

    def is_duplicate(self, record: Record) -> bool:
        """Claim a task of the outbox for this message, and return True if it must not run."""
        return bool(record.send_id) and self.patience.call(
            lambda: self._claims.is_duplicate(record)
        )

    def get_result(self, result_id: str) -> TaskResult:
        if not self.supports_get_result:
            raise NotImplementedError("this backend keeps no results, because RESULT_TTL is 0")
        result_id = str(result_id)
        record = self._outbox.find_uncommitted(result_id) or self.patience.call(
            lambda: self._finder.find(result_id)
        )
        if record is None:
            raise TaskResultDoesNotExist(result_id)
        is_known = record.backend in task_backends.settings
        return record.to_result(record.backend if is_known else self.alias)

    def cancel(self, result_id: str) -> bool:
        """Delete a waiting task and its result. After True, the task never starts.

        Return False if it has finished, does not exist, or a worker has it.
        """
        return self.patience.call(lambda: edits.cancel(self._finder, str(result_id)))

    def cancel_key(self, task: Task) -> bool:
        """Cancel the waiting task with the function and the key of `task`."""
        if not (message_key := self._message_key(task)):
            raise InvalidTask("cancel() needs a key; write task.using(key=…).cancel()")
        return self.patience.call(
            lambda: edits.cancel_key(self._finder, task.queue_name, message_key)
        )

    def reschedule(self, result_id: str, run_after: datetime) -> bool:
        """Give a waiting task a new time. Return False where `cancel` would."""
        if not isinstance(run_after, datetime):
            raise TypeError(f"run_after must be a datetime, not {run_after!r:.100}")
        if settings.USE_TZ and not timezone.is_aware(run_after):
            raise InvalidTask("run_after must be an aware datetime.")
        return self.patience.call(lambda: edits.reschedule(self._finder, str(result_id), run_after))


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
