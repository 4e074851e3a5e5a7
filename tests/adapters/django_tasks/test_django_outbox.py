"""The outbox and the schedules of `django.tasks`. Each test is a program with its own settings.

The programs read the queue in place of a worker, so they see each message that was sent.
"""

import subprocess
import sys
import textwrap
import uuid

import pytest

from support.clusters import new_cluster
from support.processes import clean_environment

pytestmark = pytest.mark.slow

SITE = """
import asyncio, contextlib, json, logging, os, sys, time
from datetime import timedelta
from unittest import mock

import coterie, django, pytest
from django.conf import settings

APP = "coterie.clients.contrib.django_tasks"
NAMESPACE = os.environ["NAMESPACE"]
SQLITE = {"ENGINE": "django.db.backends.sqlite3"}
BACKEND = {"BACKEND": f"{APP}.CoterieBackend", "QUEUES": []}
BACKEND["OPTIONS"] = {"URL": f"coterie:///{NAMESPACE}", "RESULT_TTL": int(os.environ["TTL"])}
settings.configure(
    SECRET_KEY="test",
    INSTALLED_APPS=[APP],
    DATABASES={alias: {**SQLITE, "NAME": alias} for alias in ("default", "other")},
    TASKS={"default": BACKEND, "second": BACKEND},
)
django.setup()

from django import test
from django.core.management import call_command
from django.db import connection, connections, transaction
from django.db.transaction import atomic
from django.utils import timezone

from coterie.clients.contrib.django_tasks import api
from coterie.clients.contrib.django_tasks.models import OutboxRow
from coterie.clients.contrib.django_tasks.records import Record
from coterie.clients.contrib.django_tasks.table import Table

backend = api.task_backends["default"]
client = coterie.Client()
queue = client.queue(f"{NAMESPACE}.default")

runs = []

@api.tasks.task
def note(label):
    runs.append(label)

def migrate():
    for database in connections:
        call_command("migrate", database=database, verbosity=0)

def records():
    return [Record.decode(one.body) for one in queue.peek(100)]

def sent():
    return [record.args[0] for record in records()]

def rows(database="default"):
    return OutboxRow.objects.using(database)

def age(**interval):
    then = timezone.now() - timedelta(**interval)
    for database in connections:
        rows(database).update(created_at=then, due_at=then)

@contextlib.contextmanager
def rolled_back(using="default"):
    with contextlib.suppress(ZeroDivisionError), atomic(using):
        yield
        1 / 0

def without_callbacks():
    return mock.patch.object(transaction, "on_commit")

def has_no_result(result):
    with pytest.raises(api.TaskResultDoesNotExist):
        result.refresh()
"""


@pytest.fixture(scope="module")
def node():
    pytest.importorskip("coterie.clients.contrib.django_tasks")
    with new_cluster(1) as cluster:
        yield cluster


@pytest.fixture
def run(node, tmp_path):
    namespace = uuid.uuid4().hex

    def run(program, result_ttl_s=60, exit_code=0):
        (tmp_path / "program.py").write_text(SITE + textwrap.dedent(program))
        own = {"NAMESPACE": namespace, "TTL": str(result_ttl_s)}
        env = clean_environment(COTERIE_ENDPOINTS=node.endpoints[0], **own)
        command = [sys.executable, "program.py"]
        done = subprocess.run(
            command, cwd=tmp_path, env=env, capture_output=True, text=True, timeout=50
        )
        assert done.returncode == exit_code, done.stderr
        return done.stderr

    return run


def test_only_what_commits_is_sent(run):
    run("""
        migrate()
        call_command("makemigrations", "--check", "--dry-run")
        with atomic():
            kept = note.enqueue("kept")
            with rolled_back():
                inner = note.enqueue("inner")
                inner.refresh()
            has_no_result(inner)
            savepoint = transaction.savepoint()
            by_hand = note.enqueue("by hand")
            transaction.savepoint_rollback(savepoint)
            has_no_result(by_hand)
            with atomic():
                note.enqueue("nested")
            from asgiref.sync import async_to_sync
            async_to_sync(note.aenqueue)("async")
            assert note.get_result(kept.id) == kept and kept.status == "READY"
            assert sent() == []
        with rolled_back():
            outer = note.enqueue("outer")
        has_no_result(outer)
        assert sent() == ["kept", "nested", "async"] and not rows()
        assert note.get_result(kept.id) == kept
    """)


def test_outside_a_transaction_no_database_is_used(run):
    run("""
        note.enqueue("sync").refresh()
        asyncio.run(note.aenqueue("async"))
        with pytest.raises(api.TaskResultDoesNotExist):
            note.get_result("0" * 32)
        assert sent() == ["sync", "async"] and not os.path.exists("default")
    """)


def test_a_request_with_atomic_requests_sends_only_if_it_succeeds(run):
    run("""
        from django.http import HttpResponse
        from django.urls import path

        def view(request, label):
            note.enqueue(label)
            assert label not in sent()
            return HttpResponse(str(1 / (label != "bad")))

        urlpatterns = [path("<label>", view)]
        migrate()
        for database in connections.all():
            database.settings_dict["ATOMIC_REQUESTS"] = True
        with test.override_settings(ROOT_URLCONF="__main__", ALLOWED_HOSTS=["*"]):
            browser = test.Client(raise_request_exception=False)
            assert [browser.get(one).status_code for one in ("/bad", "/good")] == [500, 200]
            response = asyncio.run(test.AsyncClient().get("/asgi"))
        assert sent() == ["good", "asgi"] and not rows() and not rows("other")
    """)


def test_a_worker_sends_what_a_dead_process_has_committed(run):
    dies = """
        migrate()
        with atomic():
            transaction.on_commit(lambda: os._exit(9))
            note.enqueue("first")
            note.using(backend="second").enqueue("second")
    """
    run(dies, exit_code=9)
    run("""
        first, second = rows().order_by("id").values_list("task_id", flat=True)
        assert note.get_result(first).status == "READY"
        rows().update(due_at=timezone.now() + timedelta(seconds=60))
        assert backend.send_leftovers() == 0
        age(seconds=1)
        assert backend.send_leftovers() == 1 and sent() == ["first"]
        assert api.task_backends["second"].send_leftovers() == 1 and not rows()
        assert note.get_result(second).backend == "second"
        with test.utils.CaptureQueriesContext(connection) as queries:
            assert backend.send_leftovers() == 0
        assert len(queries) == 1
    """)


def test_an_outage_costs_a_commit_one_timeout_and_no_task(run):
    run("""
        migrate()
        outage = mock.patch.object(coterie.Queue, "put", side_effect=coterie.Unavailable("down"))
        with outage as put:
            with atomic():
                results = [note.enqueue(number) for number in range(3)]
            assert put.call_count == 1
            with pytest.raises(coterie.Unavailable):
                backend.send_leftovers(everything=True)
        results[0].refresh()
        assert backend.send_leftovers(everything=True) == 3 and sent() == [0, 1, 2]
    """)


@pytest.mark.parametrize("result_ttl_s", [60, 0])
def test_a_row_that_is_sent_twice_runs_once(run, result_ttl_s):
    program = """
        migrate()
        put = coterie.Queue.put
        def after_the_window_and_a_prefetch(self, body, dedup_id, key, **options):
            return put(self, body, **options)

        with mock.patch.object(Table, "delete"):
            with atomic():
                note.enqueue("once")
            backend.send_leftovers(everything=True)
            assert sent() == ["once"]
            with mock.patch.object(coterie.Queue, "put", after_the_window_and_a_prefetch):
                backend.send_leftovers(everything=True)
                first, second = records()
                assert [backend.is_duplicate(one) for one in (second, first, second)] == [0, 1, 0]
                backend.send_leftovers(everything=True)
        assert len(sent()) == 2
        call_command("coterie_worker", "--batch")
        assert runs == ["once"] and not sent() and not rows()
    """
    run(program, result_ttl_s)


def test_a_second_sender_keeps_the_result_and_only_one_takes_a_row(run):
    run("""
        migrate()
        with without_callbacks(), atomic():
            result = note.enqueue("done")
        table = Table("default", "default")
        (row,) = table.scan(only_due=False)
        assert [table.take(row, 60), table.take(row, 60)] == [True, False]
        assert not list(table.scan(only_due=True))
        record = Record.decode(table.read(result.id)[0])
        record.status = "SUCCESSFUL"
        client.cache(f"{NAMESPACE}.tasks.results").set(coterie.key(result.id), record.encode())
        backend.send_leftovers(everything=True)
        assert note.get_result(result.id).status == "SUCCESSFUL"
    """)


def test_a_refused_row_stays_with_its_cause_and_blocks_no_other(run):
    log = run("""
        migrate()
        full = client.queue(f"{NAMESPACE}.full", max_length=1, on_full="block")
        full.put(b"other")
        with atomic():
            refused = note.using(queue_name="full").enqueue("refused")
        with without_callbacks(), atomic():
            damaged = note.enqueue("damaged")
            for number in range(101):
                note.enqueue(number)
        rows().filter(task_id=damaged.id).update(body=b"?")
        age(days=30)
        assert backend.send_leftovers() == 101
        errors = [row.error.partition(":")[0] for row in rows().order_by("id")]
        assert errors == ["Full", "JSONDecodeError"]
        full.purge()
        assert backend.send_leftovers() == 0
        age(seconds=1)
        assert backend.send_leftovers() == 1 and full.qsize() == 1
    """)
    assert "stays in the table coterie_tasks_outbox: Full" in log


def test_a_task_that_can_never_be_sent_is_refused_at_once_and_leaves_nothing(run):
    run("""
        migrate()
        for block in (contextlib.nullcontext, atomic):
            with block():
                with pytest.raises(coterie.BadName):
                    note.using(queue_name="x" * 300).enqueue("name")
                with pytest.raises(coterie.TooLarge):
                    note.enqueue("x" * 2**20)
        assert not rows() and not list(client.cache(f"{NAMESPACE}.tasks.results"))
    """)


def test_with_several_databases_all_must_commit(run):
    run("""
        migrate()
        for callbacks in (contextlib.nullcontext, without_callbacks):
            with callbacks():
                for outer, inner in [("default", "other"), ("other", "default")]:
                    with atomic(outer):
                        with atomic(inner):
                            note.enqueue("both")
                        before = sent()
                    with atomic(outer), rolled_back(inner):
                        first = note.enqueue("inner failed")
                    with rolled_back(outer), atomic(inner):
                        second = note.enqueue("outer failed")
                    has_no_result(first), has_no_result(second)
                    backend.send_leftovers(everything=True)
                    assert sent() == [*before, "both"]
        with atomic("other"):
            note.enqueue("other")
        assert len(sent()) == 5 and rows().count() == rows("other").count() == 4
        age(days=2)
        assert backend.send_leftovers() == 0 and not rows() and not rows("other")
    """)


def test_a_database_that_a_router_excludes_is_only_waited_for(run):
    run("""
        class Router:
            def allow_migrate(self, database, app_label, **hints):
                return database == "default"

        with test.override_settings(DATABASE_ROUTERS=[Router()]):
            migrate()
            with rolled_back("other"):
                note.enqueue("rolled back")
            with atomic("other"):
                note.enqueue("alone").refresh()
                with atomic():
                    note.enqueue("beside")
                assert sent() == [] and rows().count() == 1
            assert sent() == ["alone", "beside"] and backend.send_leftovers() == 0
    """)


def test_a_worker_sends_the_tasks_of_a_manual_commit(run):
    run("""
        migrate()
        connection.close()
        connection.settings_dict["AUTOCOMMIT"] = False
        for label, end in [("no", transaction.rollback), ("yes", transaction.commit)]:
            connection.cursor().execute("BEGIN")
            note.enqueue(label).refresh()
            end()
        assert sent() == []
        assert backend.send_leftovers(everything=True) == 1 and sent() == ["yes"]
        connection.close()
        assert not rows()
    """)


def test_a_missing_migration_is_named_and_the_transaction_goes_on(run):
    log = run("""
        with atomic():
            with pytest.raises(api.InvalidTaskBackend, match="manage.py migrate coterie_tasks"):
                note.enqueue("early")
            assert not transaction.get_rollback()
        for _ in range(2):
            assert backend.send_leftovers(everything=True) == 0
        migrate()
        with atomic():
            note.enqueue("late")
            with test.override_settings(INSTALLED_APPS=[]):
                with pytest.raises(api.InvalidTaskBackend, match="to INSTALLED_APPS"):
                    note.enqueue("no app")
        assert sent() == ["late"]
    """)
    assert log.count("--database=other") == 1


def test_a_receiver_of_all_models_does_not_see_the_rows(run):
    run("""
        from django.db.models import signals
        migrate()
        receiver = lambda **_: note.enqueue("audit")
        signals.post_save.connect(receiver), signals.post_delete.connect(receiver)
        with atomic():
            note.enqueue("own")
        assert sent() == ["own"]
    """)


def test_a_test_case_sends_only_what_it_asks_for(run):
    run("""
        import unittest
        migrate()

        class Shop(test.TestCase):
            def test_it(self):
                with mock.patch.object(coterie.Cache, "get", side_effect=AssertionError):
                    note.enqueue("kept back").refresh()
                with self.captureOnCommitCallbacks(execute=True):
                    result = note.enqueue("captured")
                result.refresh()
                assert sent() == ["captured"]
                assert backend.send_leftovers(everything=True) == 1
                note.enqueue("never")

        assert unittest.main(exit=False).result.wasSuccessful()
        assert sent() == ["captured", "kept back"] and not rows()
    """)


def test_the_backend_follows_the_variable_and_needs_no_key_until_it_sends(run):
    run("""
        with mock.patch.dict(os.environ, COTERIE_ENDPOINTS="127.0.0.1:1", COTERIE_KEYS="absent"):
            call_command("check")
            migrate()
            with pytest.raises(ValueError, match="cannot read the key file"):
                note.enqueue("elsewhere")
        note.enqueue("here")
        assert sent() == ["here"]
    """)


def test_a_task_is_cancelled_and_moved_before_its_commit(run):
    run("""
        migrate()
        tomorrow = timezone.now() + timedelta(days=1)
        with mock.patch.object(coterie.Cache, "get", side_effect=AssertionError), atomic():
            cancelled, restored, moved = map(note.enqueue, ["cancelled", "restored", "moved"])
            assert cancelled.cancel() and moved.reschedule(tomorrow)
            with rolled_back():
                assert restored.cancel() and moved.reschedule(timezone.now())
            assert note.get_result(moved.id).task.run_after == tomorrow
        has_no_result(cancelled)
        assert sent() == ["restored"] and not rows()
        assert queue.delayed()[0].due_at == pytest.approx(tomorrow.timestamp(), abs=10)
    """)


def test_an_unsent_task_is_cancelled_and_moved_even_while_a_worker_sends_it(run):
    run("""
        migrate()
        put = coterie.Queue.put
        tomorrow = timezone.now() + timedelta(days=1)

        def while_sending(label, edit):
            def edit_then_put(*args, **options):
                assert edit(result)
                return put(*args, **options)

            with without_callbacks(), atomic():
                result = note.enqueue(label)
            with mock.patch.object(coterie.Queue, "put", edit_then_put):
                assert backend.send_leftovers(everything=True) == 1
            return result

        cancelled = while_sending("cancelled", lambda result: result.cancel())
        has_no_result(cancelled)
        moved = while_sending("moved", lambda result: result.reschedule(tomorrow))
        with without_callbacks(), atomic():
            note.using(key="k").enqueue("by key")
        assert note.using(key="k").cancel() and not note.using(key="k").cancel() and not rows()
        call_command("coterie_worker", "--batch")
        assert runs == [] and queue.stats()["delayed"] == 1 and moved.cancel()
    """)


def test_a_worker_that_was_cut_off_does_not_send_a_task_that_was_cancelled_meanwhile(run):
    run("""
        from coterie.clients.contrib._shared.workers.waiting import WORKER

        migrate()
        put, puts = coterie.Queue.put, []

        def put_after_the_window(self, body, dedup_id, **options):
            puts.append(body)
            if len(puts) == 1:
                assert backend.send_leftovers(everything=True) == 1  # as another worker
                assert result.cancel()
                raise coterie.Unavailable("cut off")
            return put(self, body, **options)

        with without_callbacks(), atomic():
            result = note.enqueue("cancelled")
        backend.patience = WORKER
        with mock.patch.object(coterie.Queue, "put", put_after_the_window):
            backend.send_leftovers(everything=True)
        assert sent() == []
    """)


@pytest.mark.parametrize("context", ["atomic", "contextlib.nullcontext"])
def test_a_task_that_was_cancelled_while_it_was_sent_does_not_hold_its_key(run, context):
    run(f"""
        migrate()
        put, keyed = coterie.Queue.put, note.using(key="k")

        def cancel_then_put(*args, **options):
            assert keyed.cancel()
            return put(*args, **options)

        with mock.patch.object(coterie.Queue, "put", cancel_then_put), atomic():
            keyed.enqueue("cancelled")
        with {context}():
            keyed.enqueue("next")
        call_command("coterie_worker", "--batch")
        assert runs == ["next"]
    """)


def test_keys_hold_across_transactions_and_a_late_row_replaces_no_newer_task(run):
    run("""
        migrate()
        kept = note.using(key="keep").enqueue("first")
        with atomic():
            second = note.using(key="keep").enqueue("second")
        replacing = note.using(key="replace", if_exists="replace")
        with without_callbacks(), atomic():
            outdated = replacing.enqueue("outdated")
        replacing.enqueue("newest")
        call_command("coterie_worker", "--batch")
        assert runs == ["first", "newest"] and not rows()
        assert note.get_result(second.id) == note.get_result(kept.id)
        has_no_result(outdated)
    """)


def test_a_deploy_changes_schedules_once_the_old_workers_have_stopped(run):
    run("""
        from coterie.clients.contrib.django_tasks.schedules import Schedules

        def release(**hours):
            task = {"task": "__main__.note"}
            own = {name: {**task, "cron": f"0 {hours[name]} * * *"} for name in hours}
            return Schedules("default", own)

        def after_workers_of(*releases):
            for one in releases:
                one.apply(backend.site, "default")
            return {one.name: one.cron and one.cron.split()[1] for one in queue.schedules()}

        queue.schedule("default:foreign", b"", every=3_600)
        old, new = release(changed=1, removed=2), release(changed=3, added=4)
        both = {"default:foreign": None, "default:added": "4"}
        during = {**both, "default:changed": "1", "default:removed": "2"}
        assert after_workers_of(old, new) == after_workers_of(old) == during
        assert after_workers_of(new, Schedules("other", {})) == during
        backend.site.cache("tasks.schedules").clear()  # as when its keys expire
        assert after_workers_of(new) == {**both, "default:changed": "3"}
        with pytest.raises(ValueError, match=r"SCHEDULES\\['late'\\].*hour"):
            release(late=25)
    """)


def test_an_open_list_finds_the_queue_of_a_removed_schedule(run):
    run("""
        from coterie.clients.contrib.django_tasks.schedules import Schedules
        from coterie.clients.contrib.django_tasks.selection import Selection

        entry = {"task": "__main__.note", "every": 3_600, "queue_name": "reports"}
        Schedules("default", {"removed": entry}).apply(backend.site, "reports")
        Schedules("second", {"other": {**entry, "queue_name": "mail"}}).apply(backend.site, "mail")
        selection = Selection(backend, wanted=(), excluded=(), scheduled=())
        selection.discover()
        assert selection.names == ["default", "reports"]
    """)


def test_a_periodic_run_that_waits_again_can_be_moved_and_cancelled(run):
    run("""
        from coterie.clients.contrib.django_tasks import Snooze
        from coterie.clients.contrib.django_tasks.schedules import Schedules

        @api.tasks.task(takes_context=True)
        def snooze(context):
            queue.unschedule("default:often")
            runs.append(context.task_result)
            raise Snooze(3_600)

        migrate()
        entry = {"task": "__main__.snooze", "every": 0.1}
        Schedules("default", {"often": entry}).apply(backend.site, "default")
        while not runs:
            call_command("coterie_worker", "--batch")
        assert runs[0].reschedule(timezone.now() + timedelta(days=1)) and runs[0].cancel()
        has_no_result(runs[0])
    """)
