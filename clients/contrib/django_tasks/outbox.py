"""Sends a change that was made in a transaction, if and only if that transaction commits.

`on_commit` alone would lose the change if the process died, or could not reach the cluster, just
after the commit. So the transaction writes it to a table. The process sends it on commit and
deletes the row, and workers send the rows that stay behind.

Whoever sends a row first sends the earlier rows of its subject. It does not wait for their senders,
which may be paused. So a row may have several senders at once, and `sender.py` makes that safe.

With transactions in several databases, each of them gets a row. The change counts as committed once
all these copies can be read. Senders take the copy in the first of these databases.

Only workers read all databases. A subject's rows are sought in the main one, in the one that its id
names, and in those that the cluster *lists* for its kind. A transaction lists any other database
before it writes a row there. So a database that has only its own plain tasks holds up no others.
"""

from __future__ import annotations

import contextlib
import heapq
import logging
import math
import secrets
import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any
from weakref import WeakValueDictionary

from django import db  # type: ignore[import-untyped]
from django.db import transaction  # type: ignore[import-untyped]

from ...cache.keys import key
from ...errors import CoterieError
from .._shared.site import Site
from .._shared.workers.jobs import describe
from .._shared.workers.waiting import OUTAGE_ERRORS, Patience, in_thread
from . import ids
from .changes import Change, Plan, is_contended, subject_of
from .databases import TABLE, Databases, in_transaction, main, table_name, use_autocommit
from .records import Record
from .store import NOTES
from .table import Row, Table

FIRST_WAIT_S, WAIT_MAX_S = 5.0, 300.0
"""How long workers leave a row to its last sender. The wait doubles with each attempt."""
OUTAGE_PAUSE_S = 10.0
"""How long commits leave their rows to the workers. Otherwise each row would cost a timeout."""
DATABASE_PAUSE_S = 30.0
"""How long a worker skips a database after an error."""

logger = logging.getLogger("coterie.workers")


@dataclass
class Pending:
    """A change whose transactions are open. Only Django's callbacks keep it alive."""

    task_id: str
    change: Change
    databases: list[str]
    uncommitted: dict[str, Any]
    """The connections, by alias."""
    of_subject: WeakValueDictionary[str, Pending]
    """The pending changes of its subject in all threads, by `task_id`."""


_pending: WeakValueDictionary[tuple[str, str], WeakValueDictionary[str, Pending]]
_pending = WeakValueDictionary()
"""By backend and subject."""


class Outbox:
    """One backend's rows in all its databases. `apply` sends a row, and deletes it."""

    def __init__(
        self,
        databases: Databases,
        namespace: str,
        site: Callable[[], Site],
        apply: Callable[[Row, Plan], None],
    ) -> None:
        self.databases = databases
        self._table = partial(Table, databases.backend, namespace)
        self._site = site
        self._apply = apply
        self._listed: set[str] = set()
        self._paused_until = -math.inf
        self._skipped_until: dict[str, float] = {}

    def add(self, change: Change, transactions: list[str]) -> None:
        """Write a change's rows, and send it once these databases have committed.

        Without a transaction, it goes behind the unsent changes of its subject at once.
        """
        if not transactions:
            self._paused_until = -math.inf  # Its caller may rely on the effect.
            with transaction.atomic(database := self._related(subject_of(change))[0]):
                return self.add(change, [database])
        if not _is_implied(subject_of(change), transactions[0]):
            self._list(subject_of(change), transactions[0])
        task_id = change.id if isinstance(change, Record) else secrets.token_hex(16)
        for database in transactions:
            self._table(database).insert(task_id, change, transactions, FIRST_WAIT_S)
        subject = self.databases.backend, subject_of(change)
        of_subject = _pending.setdefault(subject, WeakValueDictionary())
        connections = {one: db.connections[one] for one in transactions}
        of_subject[task_id] = new = Pending(task_id, change, transactions, connections, of_subject)
        for database in transactions:
            # A manual commit has no callbacks, so a worker sends the row.
            with contextlib.suppress(transaction.TransactionManagementError):
                transaction.on_commit(partial(self._on_commit, new, database), using=database)

    def _on_commit(self, pending: Pending, database: str) -> None:
        """Raises nothing, because the caller's transaction has succeeded."""
        pending.uncommitted.pop(database, None)
        if pending.uncommitted or time.monotonic() < self._paused_until:
            return
        try:
            subject, databases = subject_of(pending.change), pending.databases
            if is_contended(pending.change):
                databases = self._related(subject, databases)
            self._send(subject, databases, only_due=False)
        except Exception as error:
            if isinstance(error, OUTAGE_ERRORS):
                self._paused_until = time.monotonic() + OUTAGE_PAUSE_S
            logger.warning("A worker will send task %s: %s", pending.task_id, describe(error))

    def uncommitted(self, subject: str) -> list[Change]:
        """Return a subject's changes in this thread's open transactions. It makes no query."""
        of_subject = _pending.get((self.databases.backend, subject))
        found = [ref() for ref in of_subject.valuerefs()] if of_subject else []
        return [
            pending.change
            for pending in filter(None, found)
            if any(map(_is_open_here, list(pending.uncommitted.values())))
        ]

    def has_rows(self, subject: str) -> bool:
        try:
            return bool(self._rows(subject, self._related(subject)))
        except AssertionError:  # Django's tests raise it for a database that they have not set up.
            return False

    def plan(self, subject: str) -> Plan:
        """Return what the subject's committed rows, and this thread's own, will do."""
        own = self.uncommitted(subject)
        if any(isinstance(one, Record) for one in own):  # A test's own task needs no cluster.
            databases = [one for one in self.databases.in_use() if one in in_transaction()]
        else:
            databases = self._related(subject)
        if not any(self._table(one).is_in_strict_transaction() for one in databases):
            return Plan(_changes(self._rows(subject, databases)))

        def read_outside() -> list[Row]:
            try:
                return self._rows(subject, databases)
            finally:
                db.connections.close_all()

        return Plan([*_changes(in_thread(read_outside).result()), *own])

    def send_leftovers(self, database: str, patience: Patience, everything: bool) -> int:
        """Send a database's rows that are due, or all of them, and return their count."""
        if not everything and time.monotonic() < self._skipped_until.get(database, 0):
            return 0
        count = 0
        try:
            use_autocommit(database)
            self.databases.require_table(database)
            for row in self._table(database).scan(only_due=not everything):
                count += patience.call(partial(self._send_leftover, row, not everything))
        except OUTAGE_ERRORS:
            raise
        except Exception as error:
            if database not in self._skipped_until:
                logger.warning("Cannot read the outbox of %r: %s", database, describe(error))
            self._skipped_until[database] = time.monotonic() + DATABASE_PAUSE_S
            if database not in in_transaction():
                db.connections[database].close()  # It may be broken.
        else:
            self._skipped_until.pop(database, None)
        return count

    def _send_leftover(self, row: Row, only_due: bool) -> int:
        subject = row.subject or ids.subject(row.task_id)
        is_plain = subject == ids.subject(row.task_id) and not ids.has_key(row.task_id)
        try:
            for database in row.databases:
                use_autocommit(database)
            if self._has_all_copies(row):
                databases = row.databases if is_plain else self._related(subject, row.databases)
                for database in databases:
                    use_autocommit(database)
                return self._send(subject, databases, only_due)
            if row.table.take(row, _wait_s(row)) and row.table.has_outlived_transactions(row):
                row.table.delete(row.id)
        except OUTAGE_ERRORS:
            raise
        except Exception as error:
            logger.error("Task %s stays in the table %s: %s", row.task_id, TABLE, describe(error))
        return 0

    def _send(self, subject: str, databases: Sequence[str], only_due: bool) -> int:
        """Send a subject's rows in their order, and return their count. An error ends that."""
        count = 0
        while True:
            rows = self._rows(subject, databases)
            plan = Plan(_changes(rows))
            for row in rows:
                if only_due and (not row.is_due or (row.attempts and row.table.is_locked(row))):
                    return count
                if not row.table.take(row, _wait_s(row)):
                    break
                self._send_taken(row, plan)
                count += 1
            else:
                return count

    def _send_taken(self, row: Row, plan: Plan) -> None:
        try:
            self._apply(row, plan)
        except Exception as error:
            if not isinstance(error, (db.Error, *OUTAGE_ERRORS)):
                row.table.note_error(row, describe(error))
            raise
        for table in self._other_tables(row):
            if (copy := table.id_of(row.task_id)) is not None:
                table.delete(copy)
        # A test sends the rows of a transaction that never commits.
        if of_subject := _pending.get((self.databases.backend, row.subject or "")):
            of_subject.pop(row.task_id, None)

    def _rows(self, subject: str, databases: Sequence[str]) -> list[Row]:
        """Return one copy of each change. Only their times can order the rows of two databases."""
        ordered = [one for one in self.databases.in_use() if one in databases]
        found = [self._table(one).read(subject) for one in ordered]
        return [
            row
            for row in heapq.merge(*found, key=lambda row: row.created_at)
            if row.table.database == next(one for one in ordered if one in row.databases)
            and self._has_all_copies(row)
        ]

    def _has_all_copies(self, row: Row) -> bool:
        return all(one.id_of(row.task_id) is not None for one in self._other_tables(row))

    def _other_tables(self, row: Row) -> list[Table]:
        return [self._table(one) for one in row.databases if one != row.table.database]

    def _related(self, subject: str, known: Sequence[str] = ()) -> list[str]:
        """Return the migrated databases that may have rows of a subject."""

        def is_related(database: str) -> bool:
            if database in known or _is_implied(subject, database):
                return True
            return self._entry(subject, database) in self._site().cache(NOTES)

        return [one for one in self.databases.in_use() if is_related(one) and table_name(one)]

    def _list(self, subject: str, database: str) -> None:
        """List a database for good. A failure refuses no transaction; the next one tries again."""
        entry = self._entry(subject, database)
        if entry in self._listed or time.monotonic() < self._paused_until:
            return
        try:
            if entry not in (notes := self._site().cache(NOTES)):
                notes.set(entry, b"")
            self._listed.add(entry)
        except CoterieError as error:
            if isinstance(error, OUTAGE_ERRORS):
                self._paused_until = time.monotonic() + OUTAGE_PAUSE_S
            logger.warning("Cannot yet list the outbox of %r: %s", database, describe(error))

    def _entry(self, subject: str, database: str) -> str:
        """A subject's kind is its queue, and whether it is a key or which database it names."""
        named = [one for one in ("", *db.connections) if ids.names_database(subject, one)]
        return key("database", self.databases.backend, subject[: 7 if named else 3], database)


def _is_implied(subject: str, database: str) -> bool:
    return database == main() or ids.names_database(subject, database)


def _is_open_here(connection: Any) -> bool:
    """A change stays pending after its commit while earlier callbacks run."""
    return db.connections[connection.alias] is connection and bool(connection.in_atomic_block)


def _changes(rows: Iterable[Row]) -> Iterable[Change]:
    for row in rows:
        with contextlib.suppress(ValueError, TypeError, KeyError):  # Its sender reports that.
            yield row.change


def _wait_s(row: Row) -> float:
    return float(min(FIRST_WAIT_S * 2 ** min(row.attempts, 10), WAIT_MAX_S))
