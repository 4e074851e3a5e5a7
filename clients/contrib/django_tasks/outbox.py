"""Sends a task that was enqueued in a transaction, if and only if that transaction commits.

`on_commit` alone would lose the task if the process died, or could not reach the cluster, just
after the commit. So the transaction also writes the task to a table. The process sends the task on
commit and deletes the row, and workers send the rows that stay behind.

With transactions in several databases, each of them gets a row. The task counts as committed once
all its rows can be read, so the order of the commits does not matter.

A row may be sent twice, because its put and its deletion are not atomic. The backend runs only one
of those messages.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple
from weakref import WeakValueDictionary

from django import db  # type: ignore[import-untyped]
from django.db import transaction  # type: ignore[import-untyped]

from .._shared.workers.jobs import describe
from .._shared.workers.waiting import OUTAGE_ERRORS, Patience
from . import ids
from .records import Record
from .table import TABLE, Row, Table, in_transaction, is_installed, may_have_table

FIRST_WAIT_S, WAIT_MAX_S = 5.0, 300.0
"""How long workers leave a row to its last sender. The wait doubles with each attempt."""
OUTAGE_PAUSE_S = 10.0
"""How long commits leave their tasks to the workers. Otherwise each task would cost a timeout."""
DATABASE_PAUSE_S = 30.0
"""How long a worker skips a database after an error."""

logger = logging.getLogger("coterie.workers")


class Sending(NamedTuple):
    """The calls that reach the cluster."""

    row: Callable[[Record, bool], None]
    """Gets a row's task, and whether this is the first attempt to send it."""
    without_row: Callable[[Record], object]
    move: Callable[[Record], None]
    """Gives the message of a sent task that record's time."""


@dataclass
class Pending:
    """A task whose transactions are open."""

    record: Record
    databases: list[str]
    """Those that have its row."""
    uncommitted: set[str]
    is_cancelled: bool = False


_pending: WeakValueDictionary[str, Pending] = WeakValueDictionary()
"""By id. Only Django's callbacks keep an entry alive, so it ends with its transactions."""


class Outbox:
    """One backend's rows in all databases."""

    def __init__(self, backend: str, sending: Sending) -> None:
        self._backend = backend
        self._sending = sending
        self._paused_until = -math.inf
        self._skipped_until: dict[str, float] = {}

    def add(self, record: Record, transactions: list[str]) -> None:
        """Write a task's rows, and send the task once these databases have committed."""
        databases = [one for one in transactions if may_have_table(one)]
        tables = self._tables(databases)
        for table in tables:
            table.require()
        for table in tables:
            table.insert(record.id, record.encode(), databases, FIRST_WAIT_S)
        pending = _pending[record.id] = Pending(record, databases, set(transactions))
        for database in transactions:
            try:
                transaction.on_commit(partial(self._on_commit, pending, database), using=database)
            except transaction.TransactionManagementError:
                # A manual commit has no callbacks, so a worker sends the row, if there is one.
                if database not in databases:
                    self._on_commit(pending, database)

    def _on_commit(self, pending: Pending, database: str) -> None:
        pending.uncommitted.discard(database)
        if pending.uncommitted:
            return
        _pending.pop(pending.record.id, None)
        if pending.is_cancelled:
            return
        if not pending.databases:
            self._sending.without_row(pending.record)
        elif time.monotonic() >= self._paused_until:
            self._try_to_send(pending.record.id, pending.databases)

    def _try_to_send(self, task_id: str, databases: list[str]) -> None:
        """Raises nothing, because the caller's transaction has succeeded."""
        try:
            # Django keeps the callback after `savepoint_rollback`, which removes the row.
            self._send(task_id, databases, Patience(), is_first=True)
        except Exception as error:
            if isinstance(error, OUTAGE_ERRORS):
                self._paused_until = time.monotonic() + OUTAGE_PAUSE_S
            logger.warning("A worker will send task %s: %s", task_id, describe(error))

    def find_uncommitted(self, task_id: str) -> Record | None:
        """Return a task of one of this thread's open transactions."""
        pending = _pending.get(task_id)
        if pending is None or not pending.uncommitted.intersection(in_transaction()):
            return None
        if pending.databases:
            return self._read(task_id, pending.databases)
        return None if pending.is_cancelled else pending.record

    def find(self, task_id: str) -> Record | None:
        """Return a task that waits in a table. Most other ids cause no query."""
        databases = self._databases_of(task_id)
        return self._read(task_id, databases) if databases else None

    def ids_with_key(self, queue_name: str, message_key: str) -> list[str]:
        """The tasks that this thread can see in the outbox, and that have this key."""
        ending = ids.queue_tag(queue_name) + message_key
        pending = (ref() for ref in _pending.valuerefs())  # Other threads may change the dict.
        found = [one.record.id for one in pending if one and one.record.id.endswith(ending)]
        if is_installed():
            for table in self._all_tables():
                found += table.ids_ending_with(ending) if table.exists() else ()
        return list(dict.fromkeys(found))

    def remove(self, task_id: str) -> None:
        """Delete a task's rows. In a transaction, a rollback brings them back."""
        if (pending := _pending.get(task_id)) is not None and not pending.databases:
            pending.is_cancelled = True
        else:
            self._delete(task_id, self._databases_of(task_id))

    def update(self, record: Record) -> None:
        if (pending := _pending.get(record.id)) is not None and not pending.databases:
            pending.record = record
        else:
            for table in self._tables(self._databases_of(record.id)):
                table.update(record.id, record.encode())

    def _databases_of(self, task_id: str) -> list[str]:
        for table in self._all_tables() if ids.may_have_row(task_id) else ():
            if table.exists() and (found := table.read(task_id)):
                return found[1]
        return []

    def send_leftovers(self, patience: Patience, everything: bool) -> int:
        """Send the rows that are due, or all rows, and return their count."""
        count = 0
        for table in self._all_tables():
            if not everything and time.monotonic() < self._skipped_until.get(table.database, 0):
                continue
            try:
                table.use_autocommit()
                table.require()
                for row in table.scan(only_due=not everything):
                    count += self._send_row(table, row, patience)
            except OUTAGE_ERRORS:
                raise
            except Exception as error:
                self._skip(table.database, error)
            else:
                self._skipped_until.pop(table.database, None)
        return count

    def _skip(self, database: str, error: Exception) -> None:
        if database not in self._skipped_until:
            logger.warning("Cannot read the outbox of %r: %s", database, describe(error))
        self._skipped_until[database] = time.monotonic() + DATABASE_PAUSE_S
        if database not in in_transaction():
            db.connections[database].close()  # It may be broken.

    def _send_row(self, table: Table, row: Row, patience: Patience) -> bool:
        """Return whether the task was sent. If not, its row waits for the next attempt."""
        if not table.take(row, min(FIRST_WAIT_S * 2 ** min(row.attempts + 1, 10), WAIT_MAX_S)):
            return False
        try:
            for one in self._tables(row.databases):
                one.use_autocommit()
            if self._send(row.task_id, row.databases, patience, is_first=False):
                return True
            if table.has_outlived_transactions(row):
                table.delete(row.task_id)
        except OUTAGE_ERRORS:
            raise
        except Exception as error:
            logger.error("Task %s stays in the table %s: %s", row.task_id, TABLE, describe(error))
            table.note_error(row, describe(error))
        return False

    def _send(
        self, task_id: str, databases: list[str], patience: Patience, *, is_first: bool
    ) -> bool:
        """Send a task and delete its rows. Return False if it lacks one of them."""
        if (record := self._read(task_id, databases)) is None:
            return False

        def send() -> None:
            # While a worker waits out an outage, the task may be sent by another, and cancelled.
            if current := record if is_first else self._read(task_id, databases):
                self._sending.row(current, is_first)

        patience.call(send)
        # Whoever has rescheduled the row meanwhile may have found no message yet.
        if (latest := self._read(task_id, databases)) and latest.run_after != record.run_after:
            patience.call(partial(self._sending.move, latest))
        self._delete(task_id, databases)
        return True

    def _read(self, task_id: str, databases: list[str]) -> Record | None:
        """Return None unless each of the databases has the task's row."""
        first, *others = self._tables(databases)
        found = first.read(task_id)
        has_all = all(table.has(task_id) for table in others)
        return Record.decode(found[0]) if found and has_all else None

    def _delete(self, task_id: str, databases: list[str]) -> None:
        for table in self._tables(databases):
            table.delete(task_id)

    def _tables(self, databases: list[str]) -> list[Table]:
        return [Table(self._backend, database) for database in databases]

    def _all_tables(self) -> list[Table]:
        return self._tables([one for one in db.connections if may_have_table(one)])
