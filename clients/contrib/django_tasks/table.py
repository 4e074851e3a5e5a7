"""Reads and writes the outbox's rows.

No query sends a model's signals. A receiver that enqueues a task for every save or deletion would
otherwise never end.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from datetime import timedelta
from typing import Any, NamedTuple

from django import db  # type: ignore[import-untyped]
from django.apps import apps  # type: ignore[import-untyped]
from django.db.models.functions import Now  # type: ignore[import-untyped]

from .api import InvalidTaskBackend
from .apps import CoterieTasksConfig as App

TABLE = "coterie_tasks_outbox"
PAGE_ROWS = 100
TRANSACTION_MAX = timedelta(days=1)
"""A transaction that has not committed after so long counts as rolled back."""

_migrated: set[tuple[str, str]] = set()
"""The aliases and names of the databases that are known to have the table."""


class Row(NamedTuple):
    id: int
    task_id: str
    databases: list[str]
    attempts: int


COLUMNS = ("id", "task_id", "databases", "attempts")


def in_transaction() -> list[str]:
    """Return the databases in which this thread has a transaction. It connects to none."""
    connections = db.connections.all(initialized_only=True)
    connected = [one for one in connections if one.connection is not None]
    return [one.alias for one in connected if not one.get_autocommit()]


def may_have_table(database: str) -> bool:
    """Whether `migrate` would create the table there."""
    if db.connections.settings[database]["ENGINE"] == "django.db.backends.dummy":
        return False
    return bool(db.router.allow_migrate_model(database, _model()))


def is_installed() -> bool:
    return bool(apps.is_installed(App.name))


def _model() -> Any:
    if not is_installed():
        raise InvalidTaskBackend(
            f"a task that is enqueued in a transaction needs the table {TABLE}; "
            f"add {App.name!r} to INSTALLED_APPS, and run: python manage.py migrate"
        )
    return apps.get_model(App.label, "OutboxRow")


class Table:
    """One backend's rows in one database, through the calling thread's connection."""

    def __init__(self, backend: str, database: str) -> None:
        self.database = database
        self._connection = db.connections[database]
        self._backend = backend
        self._rows = _model().objects.using(database).filter(backend=backend, database=database)

    def exists(self) -> bool:
        """Ask the catalog, because a query that fails would abort the caller's transaction."""
        name = self.database, str(self._connection.settings_dict["NAME"])
        if name not in _migrated and TABLE in self._connection.introspection.table_names():
            _migrated.add(name)
        return name in _migrated

    def require(self) -> None:
        if not self.exists():
            raise InvalidTaskBackend(
                f"the database {self.database!r} lacks the table {TABLE}, which holds the tasks "
                f"of its transactions; run: python manage.py migrate {App.label} "
                f"--database={self.database}"
            )

    def insert(self, task_id: str, body: bytes, databases: list[str], wait_s: float) -> None:
        row = _model()(
            task_id=task_id,
            backend=self._backend,
            database=self.database,
            databases=databases,
            body=body,
            created_at=Now(),
            due_at=Now() + timedelta(seconds=wait_s),
        )
        self._rows.bulk_create([row])

    def has(self, task_id: str) -> bool:
        return bool(self._rows.filter(task_id=task_id).exists())

    def read(self, task_id: str) -> tuple[bytes, list[str]] | None:
        """Return a task's body and its databases."""
        for body, databases in self._rows.filter(task_id=task_id).values_list("body", "databases"):
            return bytes(body), databases
        return None

    def ids_ending_with(self, ending: str) -> list[str]:
        return list(self._rows.filter(task_id__endswith=ending).values_list("task_id", flat=True))

    def update(self, task_id: str, body: bytes) -> None:
        self._rows.filter(task_id=task_id).update(body=body)

    def delete(self, task_id: str) -> None:
        column = self._connection.ops.quote_name("database")
        with self._connection.cursor() as cursor:
            statement = f"DELETE FROM {TABLE} WHERE task_id = %s AND {column} = %s"
            cursor.execute(statement, [task_id, self.database])

    def scan(self, *, only_due: bool) -> Iterator[Row]:
        """Yield the rows from the oldest. With none, that takes one query."""
        rows = self._rows.filter(due_at__lte=Now()) if only_due else self._rows
        last = 0
        while page := rows.filter(id__gt=last).order_by("id").values_list(*COLUMNS)[:PAGE_ROWS]:
            for values in page:
                yield Row(*values)
                last = values[0]

    def take(self, row: Row, wait_s: float) -> bool:
        """Keep other workers from a row for a while. Return False if one of them was first."""
        unchanged = self._rows.filter(id=row.id, attempts=row.attempts)
        due_at = Now() + timedelta(seconds=wait_s)
        return bool(unchanged.update(attempts=row.attempts + 1, due_at=due_at))

    def note_error(self, row: Row, text: str) -> None:
        self._rows.filter(id=row.id).update(error=text)

    def has_outlived_transactions(self, row: Row) -> bool:
        return bool(self._rows.filter(id=row.id, created_at__lt=Now() - TRANSACTION_MAX).exists())

    def use_autocommit(self) -> None:
        """Override the setting `AUTOCOMMIT`, because nobody would commit a worker's changes."""
        if not self._connection.settings_dict["AUTOCOMMIT"]:
            with contextlib.suppress(db.transaction.TransactionManagementError):
                self._connection.set_autocommit(True)
