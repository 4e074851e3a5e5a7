"""Reads and writes the outbox's rows.

No query sends a model's signals. A receiver that enqueues a task for every save or deletion would
otherwise never end.

A row that others may contend with gets its id and time anew as its transaction commits. So ids give
one database's rows the order of their commits, and times order those of several. A lock on the
subject would do that too, but would make transactions wait and deadlock.
"""

from __future__ import annotations

from collections.abc import Iterator
from datetime import datetime, timedelta
from functools import partial
from typing import Any, NamedTuple

from django import db  # type: ignore[import-untyped]
from django.db.models import Q  # type: ignore[import-untyped]
from django.db.models.functions import Now  # type: ignore[import-untyped]

from . import changes
from .changes import Change
from .commits import before_commit
from .databases import TABLE, table_name
from .migration.outbox import earlier_rows

PAGE_ROWS = 100
TRANSACTION_MAX = timedelta(days=1)
"""A transaction that has not committed after so long counts as rolled back."""


class Row(NamedTuple):
    """A row as it was read. The fields after `table` are its columns."""

    table: Table
    id: int
    task_id: str
    subject: str | None
    databases: list[str]
    created_at: datetime
    attempts: int
    is_due: bool
    body: bytes = b""

    @property
    def change(self) -> Change:
        return changes.decode(bytes(self.body))


class Table:
    """One backend's rows in one migrated database, through the calling thread's connection."""

    def __init__(self, backend: str, namespace: str, database: str) -> None:
        from .models import model_of  # Django makes a backend before it has loaded the apps.

        self.database = database
        self._connection = db.connections[database]
        self._alias = backend
        self._backend = f"{backend}@{namespace}"
        self._name = table_name(database) or TABLE
        self._model = model_of(self._name)
        self._rows = self._model.objects.using(database).filter(database=database)

    def insert(self, task_id: str, change: Change, databases: list[str], wait_s: float) -> None:
        insert = partial(self._insert, task_id, change, databases, wait_s)
        insert()
        vendor = self._connection.vendor
        if vendor == "postgresql" or not changes.is_contended(change):  # It has a trigger for this.
            return
        # Under SERIALIZABLE, MySQL's search by `task_id` would block other inserts.
        row_id = self._ask("SELECT LAST_INSERT_ID()") if vendor == "mysql" else self.id_of(task_id)

        def insert_again() -> None:
            statement = f"DELETE FROM {self._name} WHERE id = %s AND task_id = %s"
            if self._execute(statement, row_id, task_id):
                insert()

        before_commit(self._connection, insert_again)

    def _insert(self, task_id: str, change: Change, databases: list[str], wait_s: float) -> None:
        row = self._model(
            task_id=task_id,
            subject=changes.subject_of(change),
            backend=self._backend,
            database=self.database,
            databases=databases,
            body=changes.encode(change),
            created_at=Now(),
            due_at=Now() + timedelta(seconds=wait_s),
        )
        self._rows.bulk_create([row])

    def read(self, subject: str) -> list[Row]:
        """Return a subject's rows, from the first."""
        own = Q(backend=self._backend, subject=subject)
        rows = self._rows.filter(own | earlier_rows(self._alias, subject))
        return [Row(self, *values) for values in _values(rows, Row._fields[1:])]

    def scan(self, *, only_due: bool) -> Iterator[Row]:
        """Yield all rows from the first, without their bodies. With none, that takes one query."""
        rows = self._rows.filter(Q(backend=self._backend) | earlier_rows(self._alias))
        rows = rows.filter(due_at__lte=Now()) if only_due else rows
        last = 0
        while page := _values(rows.filter(id__gt=last), Row._fields[1:-1])[:PAGE_ROWS]:
            for values in page:
                yield Row(self, *values)
                last = values[0]

    def id_of(self, task_id: str) -> int | None:
        found: int | None = self._rows.filter(task_id=task_id).values_list("id", flat=True).first()
        return found

    def take(self, row: Row, wait_s: float) -> bool:
        """Count a new sender, and keep workers from the row for a while.

        Return False if another sender has taken or deleted it since it was read.
        """
        unchanged = self._rows.filter(id=row.id, attempts=row.attempts)
        due_at = Now() + timedelta(seconds=wait_s)
        return bool(unchanged.update(attempts=row.attempts + 1, due_at=due_at))

    def has(self, row: Row, **columns: object) -> bool:
        return bool(self._rows.filter(id=row.id, **columns).exists())

    def is_locked(self, row: Row) -> bool:
        """Whether `take` would wait for a sender's transaction."""
        if not self._connection.features.has_select_for_update_skip_locked:
            return False
        with db.transaction.atomic(self.database):
            return not self._rows.select_for_update(skip_locked=True).filter(id=row.id).exists()

    def delete(self, row_id: int, attempts: int | None = None) -> bool:
        """Return False if the row has gone, or has another count of `attempts`."""
        statement = f"DELETE FROM {self._name} WHERE id = %s AND attempts = COALESCE(%s, attempts)"
        return bool(self._execute(statement, row_id, attempts))

    def note_error(self, row: Row, text: str) -> None:
        self._rows.filter(id=row.id).update(error=text)

    def has_outlived_transactions(self, row: Row) -> bool:
        return self.has(row, created_at__lt=Now() - TRANSACTION_MAX)

    def is_in_strict_transaction(self) -> bool:
        """Whether a read would be outdated, or conflict with other transactions' inserts."""
        connection = self._connection
        if not connection.in_atomic_block:
            return False
        if connection.vendor == "postgresql":
            level = self._ask("SHOW transaction_isolation")
        else:
            level = connection.settings_dict["OPTIONS"].get("isolation_level", "read committed")
        return connection.vendor != "sqlite" and not str(level).lower().startswith("read ")

    def _ask(self, query: str) -> Any:
        with self._connection.cursor() as cursor:
            cursor.execute(query)
            return cursor.fetchone()[0]

    def _execute(self, statement: str, *values: object) -> int:
        with self._connection.cursor() as cursor:
            cursor.execute(statement, values)
            return int(cursor.rowcount)


def _values(rows: Any, columns: tuple[str, ...]) -> Any:
    return rows.annotate(is_due=Q(due_at__lte=Now())).order_by("id").values_list(*columns)
