"""Creates the outbox's table."""

from django.db import migrations, models  # type: ignore[import-untyped]


class Migration(migrations.Migration):  # type: ignore[misc]
    initial = True

    operations = (
        migrations.CreateModel(
            name="OutboxRow",
            fields=[
                ("id", models.BigAutoField(primary_key=True, serialize=False)),
                ("task_id", models.CharField(db_index=True, max_length=32)),
                ("backend", models.CharField(max_length=255)),
                ("database", models.CharField(max_length=255)),
                ("databases", models.JSONField()),
                ("body", models.BinaryField()),
                ("created_at", models.DateTimeField()),
                ("due_at", models.DateTimeField(db_index=True)),
                ("attempts", models.IntegerField(default=0)),
                ("error", models.TextField(default="")),
            ],
            options={"db_table": "coterie_tasks_outbox", "default_permissions": ()},
        ),
    )
