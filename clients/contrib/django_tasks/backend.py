"""The backend. Each of Django's queues is one coterie queue, and the records are in a cache."""

from __future__ import annotations

import contextlib
import secrets
import time
from datetime import datetime
from typing import Any, ClassVar

from django.utils import timezone  # type: ignore[import-untyped]

from ...cache.cache import Cache
from ...cache.keys import key
from ...errors import CoterieError, Full, TooLarge
from ..urls import parse_worker_url
from ..workers.jobs import COPY_TTL_S, DELAY_MAX_S, Put
from ..workers.site import Site, site_at
from ..workers.waiting import OUTAGE_ERRORS, Patience
from .api import (
    BaseTaskBackend,
    InvalidTask,
    InvalidTaskBackend,
    TaskResultDoesNotExist,
    normalize_json,
    task_backends,
    task_enqueued,
)
from .deaths import dead_letter_of, mark_dead, was_redriven
from .outbox import Outbox, new_id
from .records import Record, Task, TaskResult
from .table import in_transaction

NUMBERS = {"RESULT_TTL": 86_400, "RETRIES": 0, "RETRY_DELAY": 1, "TIME_LIMIT": 0}
"""The defaults of the options besides `URL`. Times are in seconds."""
RESERVE_BYTES = 512
"""A waiting task keeps room for a small result, so that a backlog that fills the cache can run."""
TASK_BYTES_MAX = 1 << 20
"""The cluster's limit for a message, and for a value."""
START_TTL_MIN_S = 3_600


def seconds_until_due(record: Record) -> float:
    due = record.run_after and datetime.fromisoformat(record.run_after).timestamp()
    return max(due - time.time(), 0) if due else 0


def _new_send_id() -> str:
    return secrets.token_hex(6)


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
        self._url = options.pop("URL", "coterie://")
        try:
            parse_worker_url(self._url)
            for name, value in options.items():
                if name not in NUMBERS:
                    raise ValueError(f"unknown option {name!r}; use URL, {', '.join(NUMBERS)}")
                _check_number(name, value)
        except (TypeError, ValueError) as error:
            raise InvalidTaskBackend(f"the OPTIONS of TASKS[{alias!r}]: {error}") from None
        self.numbers: dict[str, float] = options
        self.supports_get_result = options["RESULT_TTL"] > 0
        self._outbox = Outbox(alias, self._send_row, self._send_once)

    @property
    def site(self) -> Site:
        """Looked up for each use, because `@task` makes the backend at import."""
        return site_at(self._url)

    @property
    def results(self) -> Cache:
        return self.site.cache("tasks.results")

    @property
    def _starts(self) -> Cache:
        """For each task of the outbox that a worker has taken, the `send_id` of its message."""
        return self.site.cache("tasks.starts")

    def validate_task(self, task: Task) -> None:
        super().validate_task(task)
        try:
            for name in ("retries", "time_limit"):
                _check_number(name, getattr(task, name, None) or 0)
        except ValueError as error:
            raise InvalidTask(str(error)) from None

    def enqueue(self, task: Task, args: Any, kwargs: Any) -> TaskResult:
        self.validate_task(task)
        transactions = in_transaction()
        record = Record(
            id=new_id(is_in_outbox=bool(transactions)),
            path=task.module_path,
            queue_name=task.queue_name,
            priority=int(task.priority),
            run_after=task.run_after and task.run_after.isoformat(),
            args=normalize_json(args),
            kwargs=normalize_json(kwargs),
            times={"enqueued_at": timezone.now().isoformat()},
            backend=self.alias,
            send_id=_new_send_id() if transactions else "",
        )
        result = record.to_result(self.alias)
        record.reserved_bytes = len(record.encode()) + RESERVE_BYTES
        self._check_sendable(record)
        if transactions:
            self._outbox.add(record, transactions)
        else:
            self._send_once(record)
        task_enqueued.send(type(self), task_result=result)
        return result

    def _check_sendable(self, record: Record) -> None:
        """Raise `BadName` or `TooLarge` now, because after a commit nobody could handle them."""
        self.site.queue(record.queue_name)
        size = record.reserved_bytes if self.supports_get_result else len(record.encode())
        if size > TASK_BYTES_MAX:
            raise TooLarge(
                f"the task takes {size} bytes, and the limit is {TASK_BYTES_MAX}; "
                "store its arguments elsewhere, and pass a reference"
            )

    def _send_once(self, record: Record) -> None:
        put = Put.of(record.encode(), seconds_until_due(record), record.priority)
        self.store(record, self.patience, is_new=True)
        try:
            self.patience.call(put.to(self.site.queue(record.queue_name), self.patience.outage))
        except CoterieError as error:
            if self.supports_get_result and not isinstance(error, OUTAGE_ERRORS):
                self.patience.call(lambda: self.results.delete(key(record.id)))
            raise

    def _send_row(self, record: Record, is_first: bool) -> None:
        """Send a task of the outbox. It waits for nothing, because the row can be sent again."""
        if not is_first:
            if key(record.id) in self._starts:
                return
            record.send_id = _new_send_id()
        self.store(record, Patience(), is_new=True)
        put = Put.of(record.encode(), seconds_until_due(record), record.priority)
        self.site.queue(record.queue_name).put_nowait(
            put.body, delay=put.delay_s, priority=put.priority, dedup_id=record.id
        )

    def send_leftovers(self, everything: bool = False) -> int:
        """Send the tasks that commits have left in the outbox, and return their count.

        With `everything`, that includes the rows that are not due. The calling thread keeps its
        database connections. The errors of a database or a row are logged, not raised.
        """
        return self._outbox.send_leftovers(self.patience, everything)

    def is_duplicate(self, record: Record) -> bool:
        """Claim a task for this message, and return True if another message has claimed it.

        A queue drops a repeated `dedup_id` for five minutes only, and an outage can last longer.
        """
        if not record.send_id:
            return False
        starts, name, own = self._starts, key(record.id), record.send_id.encode()
        ttl_s = max(self.numbers["RESULT_TTL"], START_TTL_MIN_S)
        with contextlib.suppress(Full):  # A backlog that has filled the cache must run.
            if self.patience.call(lambda: starts.add(name, own, ttl=ttl_s)):
                return False
        return bool(self.patience.call(lambda: starts.get(name, own)) != own)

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
        if is_new:  # A second sender must not replace a result.
            patience.call(lambda: self.results.add(key(record.id), data, ttl=ttl_s))
        elif record.status == "SUCCESSFUL":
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

    def _notice_death(self, record: Record) -> Record:
        """Return an unfinished task's record as failed, if the task is a dead letter."""
        queue = self.site.queue(record.queue_name)
        if (letter := self.patience.call(lambda: dead_letter_of(record, queue))) is None:
            return record
        record = self.find(record.id) or record  # Its worker may have just failed it.
        if not record.is_finished:
            mark_dead(record, letter)
        return record

    def _notice_redrive(self, record: Record) -> None:
        """Make a failed task's record ready, if the task waits in its queue again."""
        queue = self.site.queue(record.queue_name)
        if self.patience.call(lambda: was_redriven(record, queue)):
            record.status = "READY"
            record.times.pop("finished_at", None)

    def get_result(self, result_id: str) -> TaskResult:
        if not self.supports_get_result:
            raise NotImplementedError("this backend keeps no results, because RESULT_TTL is 0")
        result_id = str(result_id)
        record = (
            self._outbox.find_uncommitted(result_id)
            or self.find(result_id)
            or self._outbox.find(result_id)
            or self.find(result_id)  # Its row may have been sent between those two reads.
        )
        if record is None:
            raise TaskResultDoesNotExist(result_id)
        if not record.is_finished:
            record = self._notice_death(record)
        elif record.status == "FAILED":
            self._notice_redrive(record)
        is_known = record.backend in task_backends.settings
        return record.to_result(record.backend if is_known else self.alias)
