"""The outbox's table."""

from django.db import models  # type: ignore[import-untyped]


class OutboxRow(models.Model):  # type: ignore[misc]
    """A task that was enqueued in a transaction, until the cluster has it."""

    id = models.BigAutoField(primary_key=True)
    task_id = models.CharField(max_length=32, db_index=True)
    backend = models.CharField(max_length=255)
    """The alias in `TASKS`."""
    database = models.CharField(max_length=255)
    """The alias that wrote this row. A replica shows the row too, under another alias."""
    databases = models.JSONField()
    """The aliases of all databases that got a row for this task."""
    body = models.BinaryField()
    created_at = models.DateTimeField()
    due_at = models.DateTimeField(db_index=True)
    """When a worker may send it, by the database's clock."""
    attempts = models.IntegerField(default=0)
    error = models.TextField(default="")
    """Why a worker's latest attempt failed."""

    class Meta:
        db_table = "coterie_tasks_outbox"
        default_permissions = ()
