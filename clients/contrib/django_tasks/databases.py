"""Decides which databases get the rows of a change, and finds the outbox's table in each."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

from django import db  # type: ignore[import-untyped]
from django.apps import apps  # type: ignore[import-untyped]
from django.conf import settings  # type: ignore[import-untyped]
from django.core import checks  # type: ignore[import-untyped]

from .api import InvalidTaskBackend
from .apps import CoterieTasksConfig as App

TABLE = "coterie_tasks_outbox"
INSTALL = f"add {App.name!r} to INSTALLED_APPS, and run: python manage.py migrate"
_SCHEMAS = """
    SELECT nspname, current_user, (SELECT reset_val FROM pg_settings WHERE name = 'search_path')
    FROM pg_class JOIN pg_namespace ON pg_namespace.oid = relnamespace
    JOIN pg_attribute ON attrelid = pg_class.oid
    WHERE relname = %s AND attname = 'subject'
"""

_names: dict[tuple[str, str], str] = {}
"""The tables that have been found, by the alias and the name of their database."""


class Databases(NamedTuple):
    """The databases of one backend. `ignored` is its option `IGNORED_DATABASES`."""

    backend: str
    ignored: Sequence[str]

    def in_use(self) -> list[str]:
        """Return the databases that may have rows, from the main one. It connects to none."""
        found = [one for one in self._followed() if one == main() or _may_migrate(one)]
        return sorted(found, key=lambda one: one != main()) if is_installed() else []

    def transactions(self) -> list[str]:
        """Return the databases whose commits a change must wait for. Raises if it cannot."""
        if not (found := [one for one in in_transaction() if one in self._followed()]):
            return []
        if not is_installed():
            raise InvalidTaskBackend(f"a transaction's tasks need the table {TABLE}; {INSTALL}")
        in_use = self.in_use()
        # A router keeps the table out of a read-only database, whose commit changes nothing.
        for database in [one for one in found if one in in_use or _is_written(one)] or found:
            self.require_table(database)
        return [one for one in in_use if one in found]

    def require_table(self, database: str) -> None:
        if database not in self.in_use() or table_name(database) is None:
            raise InvalidTaskBackend(
                f"the database {database!r} lacks the current table {TABLE}, which holds the "
                f"tasks of its transactions; {self._to_migrate(database)}"
            )

    def check(self) -> Iterator[Any]:
        """Yield the messages of the system check. It connects to no database."""
        if self._followed() and not is_installed():
            text = "A task cannot be enqueued in a transaction."
            yield checks.Warning(text, f"To allow it, {INSTALL}", id=f"{App.label}.W001")
            return
        for database in self._followed():
            given = db.connections.settings[database]
            if not _may_migrate(database):
                text = f"A router keeps the table {TABLE} out of the database {database!r}."
                yield checks.Warning(text, self._to_migrate(database), id=f"{App.label}.W002")
            elif db.connections[database].vendor == "sqlite" and _upgrades_its_lock(given):
                text = "A transaction that reads and then enqueues can fail: database is locked."
                step = f'Add "transaction_mode": "IMMEDIATE" to DATABASES[{database!r}]["OPTIONS"].'
                yield checks.Warning(text, step, id=f"{App.label}.W003")

    def _followed(self) -> list[str]:
        return [one for one in db.connections if _is_primary(one) and one not in self.ignored]

    def _to_migrate(self, database: str) -> str:
        migrate = f"python manage.py migrate {App.label}"
        step = f"run: {migrate} --database={database}"
        if _may_migrate(database):
            return step
        return (  # Django records a migration that a router has skipped.
            f"let your router's allow_migrate accept the app {App.label} there, run: {migrate} "
            f"zero --fake --database={database}, and {step}. If tasks need not wait for its "
            f"commits, add it to the option IGNORED_DATABASES of TASKS[{self.backend!r}] instead"
        )


def main() -> str:
    """Return the database in which any task may have rows. With django-tenants, it has those."""
    return str(getattr(settings, "TENANT_DB_ALIAS", db.DEFAULT_DB_ALIAS))


def in_transaction() -> list[str]:
    """Return the databases in which this thread has a transaction. It connects to none."""
    connections = db.connections.all(initialized_only=True)
    connected = [one for one in connections if one.connection is not None]
    return [one.alias for one in connected if not one.get_autocommit()]


def is_installed() -> bool:
    return bool(apps.is_installed(App.name))


def use_autocommit(database: str) -> None:
    """Override the setting `AUTOCOMMIT`, because nobody would commit a worker's changes."""
    connection = db.connections[database]
    if not connection.settings_dict["AUTOCOMMIT"]:
        with contextlib.suppress(db.transaction.TransactionManagementError):
            connection.set_autocommit(True)


def table_name(database: str) -> str | None:
    """Return the table's name for queries, or None if the database is not migrated.

    It asks the catalog, because a query that fails would abort the caller's transaction.
    """
    connection = db.connections[database]
    known = database, str(connection.settings_dict["NAME"])
    if known not in _names:
        with connection.cursor() as cursor:
            find = _name_with_schema if connection.vendor == "postgresql" else _plain_name
            if name := find(connection, cursor):
                _names[known] = name
    return _names.get(known)


def _plain_name(connection: Any, cursor: Any) -> str | None:
    if TABLE not in connection.introspection.table_names(cursor):
        return None
    # Django's introspection would read a row, and so lock the table under SERIALIZABLE.
    cursor.execute(f"SELECT * FROM {TABLE} WHERE 1 = 0")
    return TABLE if any(one[0] == "subject" for one in cursor.description) else None


def _name_with_schema(connection: Any, cursor: Any) -> str | None:
    """Choose the same table in every process, whichever tenant's schema the caller has selected."""
    cursor.execute(_SCHEMAS, [TABLE])
    if not (found := cursor.fetchall()):
        return None
    schemas, (_, user, first_path) = [one[0] for one in found], found[0]
    path = [one.strip(' "').replace("$user", user) for one in first_path.split(",")]
    shared = getattr(settings, "PUBLIC_SCHEMA_NAME", None)  # of django-tenants
    schemas = [one for one in (shared, *path) if one in schemas][:1] or schemas
    if len(schemas) > 1:
        raise InvalidTaskBackend(
            f"several schemas of the database {connection.alias!r} have the table {TABLE}, and "
            "none is on the search_path of a new connection; with django-tenants, add "
            f"{App.name!r} to SHARED_APPS, and run: python manage.py migrate"
        )
    return f'"{schemas[0]}"."{TABLE}"'


def _may_migrate(database: str) -> bool:
    """For the main database, a router's answer may depend on the current tenant."""
    return bool(db.router.allow_migrate(database, App.label, model_name="outboxrow"))


def _is_written(database: str) -> bool:
    return any(db.router.db_for_write(model) == database for model in apps.get_models())


def _is_primary(database: str) -> bool:
    """Whether it is neither a replica nor Django's placeholder for a missing database."""
    given = db.connections.settings[database]
    return given["ENGINE"] != "django.db.backends.dummy" and not given["TEST"]["MIRROR"]


def _upgrades_its_lock(given: dict[str, Any]) -> bool:
    return str(given["OPTIONS"].get("transaction_mode")).upper() not in ("IMMEDIATE", "EXCLUSIVE")
