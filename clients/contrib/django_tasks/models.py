"""The outbox's table."""

import functools
from typing import Any

from django.apps.registry import Apps  # type: ignore[import-untyped]
from django.db import models  # type: ignore[import-untyped]


class Columns(models.Model):  # type: ignore[misc]
    """A change to a task that was made in a transaction, until the cluster has it."""

    id = models.BigAutoField(primary_key=True)
    """Gives the rows of one subject the order of their commits."""
    task_id = models.CharField(max_length=32, db_index=True)
    """The id of a new task. The row of any other change has a random one."""
    subject = models.CharField(max_length=32, db_index=True, null=True)
    """The key or the task that it changes. Release 0.9 writes none."""
    backend = models.CharField(max_length=255)
    """The alias in `TASKS`, an "@" and the namespace."""
    database = models.CharField(max_length=255)
    """The alias that wrote this row. A replica shows the row too, under another alias."""
    databases = models.JSONField()
    """The aliases of all databases that got a row for this change."""
    body = models.BinaryField()
    created_at = models.DateTimeField()
    due_at = models.DateTimeField(db_index=True)
    """When a worker may send it, by the database's clock."""
    attempts = models.IntegerField(default=0)
    """How many senders have taken it."""
    error = models.TextField(default="")
    """Why the latest attempt failed."""

    class Meta:
        abstract = True


class OutboxRow(Columns):
    class Meta:
        db_table = "coterie_tasks_outbox"
        default_permissions = ()


@functools.cache
def model_of(db_table: str) -> Any:
    """Return a model of the table with this name, which the site's migrations do not see."""
    meta = type("Meta", (), {"db_table": db_table, "app_label": "coterie_tasks", "apps": Apps()})
    return type("OutboxRow", (Columns,), {"Meta": meta, "__module__": __name__})
