"""Gives each row its subject, and on PostgreSQL its place in the order of the commits.

Processes of release 0.9 go on using the table: the column may be null, and the trigger skips their
rows.
"""

from typing import Any

from django.db import migrations, models  # type: ignore[import-untyped]

# A deferred trigger runs at the commit. Under SERIALIZABLE, a scan of the table or of an index
# would conflict with every other insert, so it finds the row by its address.
CREATE = (
    """
    CREATE OR REPLACE FUNCTION coterie_tasks_renumber() RETURNS trigger
    LANGUAGE plpgsql SET enable_seqscan = off AS $$
    BEGIN
        EXECUTE 'UPDATE ' || TG_RELID::regclass
            || ' SET id = DEFAULT, created_at = clock_timestamp() WHERE ctid = $1'
        USING NEW.ctid;
        RETURN NULL;
    END $$
    """,
    """
    CREATE CONSTRAINT TRIGGER coterie_tasks_renumber AFTER INSERT ON coterie_tasks_outbox
    DEFERRABLE INITIALLY DEFERRED FOR EACH ROW WHEN (NEW.subject IS NOT NULL)
    EXECUTE FUNCTION coterie_tasks_renumber()
    """,
)
DROP = ("DROP TRIGGER IF EXISTS coterie_tasks_renumber ON coterie_tasks_outbox",)


def on_postgresql(statements: tuple[str, ...]) -> Any:
    def run(_: object, editor: Any) -> None:
        if editor.connection.vendor == "postgresql":
            for statement in statements:
                editor.execute(statement, None)

    return run


class Migration(migrations.Migration):  # type: ignore[misc]
    dependencies = (("coterie_tasks", "0001_initial"),)

    operations = (
        migrations.AddField(
            model_name="outboxrow",
            name="subject",
            field=models.CharField(db_index=True, max_length=32, null=True),
        ),
        migrations.RunPython(
            on_postgresql(CREATE), on_postgresql(DROP), hints={"model_name": "outboxrow"}
        ),
    )
