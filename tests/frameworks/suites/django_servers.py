"""The outbox of `django.tasks` under concurrent transactions, which SQLite does not have."""

import pytest

from support.clusters import new_cluster
from support.django_programs import SERVER, runner

IS_MYSQL = "mysql" in SERVER["ENGINE"]
STRICT = ["repeatable read", "serializable"]
TENANTS = """
    DATABASES.pop("other")
    DATABASES["default"]["ENGINE"] = "django_tenants.postgresql_backend"
    SITE["SHARED_APPS"] = ["django_tenants", "django.contrib.contenttypes", *{shared}]
    SITE["TENANT_APPS"] = ["django.contrib.contenttypes", *{own}]
    SITE["INSTALLED_APPS"] = ["django_tenants", "django.contrib.contenttypes", APP]
    SITE["DATABASE_ROUTERS"] = ["django_tenants.routers.TenantSyncRouter"]
    SITE["TENANT_MODEL"] = "contenttypes.ContentType"  # It is never queried.

    def migrate_schemas():
        from django.core.management.commands.migrate import Command
        from django.db.migrations.recorder import MigrationRecorder
        connection.cursor().execute("CREATE SCHEMA shop; CREATE SCHEMA bank")
        for schema in ("shop", "bank", "public"):
            connection.set_schema(schema, include_public=False)
            MigrationRecorder(connection).ensure_schema()
            call_command(Command(), verbosity=0, skip_checks=True)
        connection.set_schema_to_public()
"""


@pytest.fixture(scope="module")
def node():
    with new_cluster(1) as cluster:
        yield cluster


@pytest.fixture
def run(node, tmp_path):
    return runner(node, tmp_path)


@pytest.mark.parametrize("second", ["keyed.enqueue('second')", "keyed.cancel()"])
@pytest.mark.parametrize("if_exists", ["keep", "replace"])
def test_overlapping_transactions_count_in_the_order_of_their_commits(run, if_exists, second):
    run(f"""
        migrate()
        keyed = note.using(key="k", if_exists={if_exists!r})

        def overtake():
            with atomic():
                {second}

        with without_callbacks(), atomic():
            keyed.enqueue("first")
            elsewhere(overtake).result(30)
        backend.send_leftovers(everything=True)
        is_kept_out = {if_exists!r} == "keep" and "enqueue" in {second!r}
        assert sent() == ["second" if is_kept_out else "first"] and not rows()
    """)


def test_transactions_with_the_same_keys_neither_wait_nor_deadlock(run):
    run("""
        migrate()
        together = threading.Barrier(4, timeout=20)

        def request(keys, block):
            with block():
                for key in keys:
                    note.using(key=key).enqueue(key)
                    together.wait()

        cases = [("ab", rolled_back), ("ab", atomic), ("ba", atomic), ("ba", atomic)]
        for one in [elsewhere(lambda case=case: request(*case)) for case in cases]:
            one.result()
        assert sorted(sent()) == ["a", "b"] and not rows()
    """)


def test_the_last_commit_wins_among_many_threads(run):
    run("""
        migrate()
        connection.cursor().execute("CREATE TABLE page AS SELECT 0 AS revision")

        def edit(thread):
            for revision in range(thread * 100, thread * 100 + 15):
                with atomic():
                    note.using(key="k", if_exists="replace").enqueue(revision)
                    connection.cursor().execute("UPDATE page SET revision = %s", [revision])

        for _ in range(3):
            for one in [elsewhere(lambda number=number: edit(number)) for number in range(4)]:
                one.result()
            call_command("coterie_worker", "--batch")
            with connection.cursor() as cursor:
                cursor.execute("SELECT revision FROM page")
                assert runs == [cursor.fetchone()[0]] and not rows(), runs
            runs.clear()
    """)


@pytest.mark.parametrize("level", STRICT)
def test_strict_transactions_with_different_keys_neither_fail_nor_wait(run, level):
    value = repr(level) if IS_MYSQL else 3 + STRICT.index(level)
    program = """
        migrate()
        together = threading.Barrier(4, timeout=20)

        def change(thread):
            for number in range(5):
                keyed = note.using(key=f"{thread}.{number}")
                with atomic():
                    assert not keyed.cancel()
                    together.wait()
                    first = keyed.enqueue("cancelled")
                    together.wait()
                    assert first.cancel()
                    keyed.enqueue("kept")
                    together.wait()

        threads = [elsewhere(lambda number=number: change(number)) for number in range(4)]
        assert not any(errors := [one.exception() for one in threads]), errors
        assert sent() == ["kept"] * 20 and not rows()
        with without_callbacks(), atomic():
            unsent = note.enqueue("unsent")
        with atomic():
            assert unsent.cancel()
        assert len(sent()) == 20 and not rows()
    """
    run(program, settings=f'DATABASES["default"]["OPTIONS"] = {{"isolation_level": {value}}}')


def test_a_sender_that_pauses_in_a_move_holds_up_no_worker_and_undoes_no_later_move(run):
    run("""
        from concurrent.futures import wait
        migrate()
        result, reschedule, later = note.enqueue("moved"), coterie.Queue.reschedule, []

        def work():
            with without_callbacks(), atomic():
                note.enqueue("other")
            while not backend.send_leftovers():  # The paused sender's row is due first.
                time.sleep(0.1)

        def pause_once(*args, **options):
            if not later:
                later.append(elsewhere(work))
                later[0].result(30)
                later.append(elsewhere(lambda: result.reschedule(in_days(2))))
                wait(later, 1)
            return reschedule(*args, **options)

        with mock.patch.object(coterie.Queue, "reschedule", pause_once), atomic():
            assert result.reschedule(in_days(1))
        assert later[1].result() and waiting() == {"moved": 2} and sent() == ["other"]
    """)


@pytest.mark.parametrize("own", ["[]", "[APP]"])
def test_with_tenants_every_schema_uses_the_shared_table(run, own):
    settings = TENANTS.format(shared="[APP]", own=own)
    run("migrate_schemas()", settings=settings)
    program = """
        from django_tenants.utils import schema_context
        with atomic(), schema_context("shop"):
            note.enqueue("switched back")
            cancelled = note.using(key="k").enqueue("cancelled")
        with schema_context("bank"):
            with without_callbacks(), atomic():
                note.enqueue("crashed")
                assert cancelled.cancel()
    """
    run(program, settings=settings)
    program = """
        assert backend.send_leftovers(everything=True) == 2 and not list(backend.check())
        assert sent() == ["switched back", "crashed"]
    """
    run(program, settings=settings)


def test_with_tenants_and_no_shared_table_an_enqueue_raises(run):
    program = """
        migrate_schemas()
        assert [one.id for one in backend.check()] == ["coterie_tasks.W002"]
        connection.set_schema("shop")
        with atomic(), pytest.raises(api.InvalidTaskBackend, match="SHARED_APPS"):
            note.enqueue("lost")
    """
    run(program, settings=TENANTS.format(shared="[]", own="[APP]"))
