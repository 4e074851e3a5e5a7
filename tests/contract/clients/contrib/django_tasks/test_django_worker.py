"""The command `coterie_worker`. Django is set up once in a process, so each test is a program."""

import os
import signal
import subprocess
import sys
import textwrap
import uuid

import pytest

from support.processes import clean_environment, until
from support.worker_sites import DJANGO, process_group, url_of, with_tasks_package

pytestmark = pytest.mark.slow

SETTINGS = """
SECRET_KEY = "x"
INSTALLED_APPS = ["coterie.clients.contrib.django_tasks"]
DATABASES = {{"default": {{"ENGINE": "django.db.backends.sqlite3", "NAME": "db"}}}}
BACKEND = "coterie.clients.contrib.django_tasks.CoterieBackend"
OWN = {{"BACKEND": BACKEND, "QUEUES": [], "OPTIONS": {options!r}}}
TASKS = {{"default": OWN, "other": OWN}}
"""
JOBS = """
import asyncio, contextvars, decimal, os, threading
import coterie
from asgiref.sync import sync_to_async
from django.db import connection, transaction
from django.tasks import task
from django.utils import translation
from coterie.clients.contrib.django_tasks import Snooze

runs = []
tenant = contextvars.ContextVar("tenant", default=None)
shared = coterie.AsyncClient()

def where():
    return [tenant.get(), translation.get_language(), threading.get_ident()]

@task
def note(value=None):
    runs.append(value)
    with open("runs", "a") as file:
        print(value, file=file)

@task
def charge():
    runs.append("charge")
    return decimal.Decimal("19.90")

@task
def call_partner():
    os.stat("partner-is-up")

@task(takes_context=True)
def snooze(context, times, delay_s=0):
    runs.append(context.attempt)
    if len(runs) <= times:
        raise Snooze(delay_s)

@task(takes_context=True)
def tick(context, label):
    note.func(f"{label} {context.task_result.id}")

@task
def look():
    return where()

@task
async def look_async():
    return await sync_to_async(where)()

@task
async def meet(name):
    async with asyncio.timeout(20):
        await shared.queue(name).put(b"")
        while await shared.queue(name).qsize() < 2:
            await asyncio.sleep(0.01)

@task
async def hang():
    await asyncio.Event().wait()

@task
def write_and_fail(is_query):
    connection.cursor().execute("insert into orders values (%s)", [is_query])
    if is_query:
        with transaction.atomic(savepoint=False):
            connection.cursor().execute("select absent from orders")
    raise ValueError

@task
def read_and_send():
    note.enqueue(connection.cursor().execute("select n from orders").fetchone()[0])
"""
PRELUDE = """
import django
django.setup()
from django.core.management import call_command
from datetime import UTC, datetime, timedelta
from unittest import mock
from jobs import *
from coterie.clients.contrib.django_tasks import api

backend = api.task_backends["default"]
queue = coterie.Client().queue(os.environ["NAMESPACE"] + ".default")

def work(*arguments):
    call_command("coterie_worker", "--batch", *arguments)

def latest(result):
    result.refresh()
    return result

def exists(result):
    try:
        return bool(latest(result))
    except api.TaskResultDoesNotExist:
        return False

def after(**interval):
    return datetime.now(UTC) + timedelta(**interval)
"""


class Project:
    def __init__(self, cluster, directory):
        self.namespace = uuid.uuid4().hex
        self.directory = directory
        self._url = url_of(cluster, self.namespace)
        self._env = {
            "COTERIE_ENDPOINTS": ",".join(cluster.endpoints),
            "DJANGO_SETTINGS_MODULE": "settings",
            "NAMESPACE": self.namespace,
            "PYTHONUNBUFFERED": "1",
        }
        (directory / "jobs.py").write_text(with_tasks_package(JOBS))

    def run(self, program, **options):
        """Run a program whose assertions must hold, and return what it has written to stderr."""
        settings = SETTINGS.format(options={"URL": self._url, "RETRY_DELAY": 0, **options})
        (self.directory / "settings.py").write_text(settings)
        command = [sys.executable, "-c", with_tasks_package(PRELUDE + textwrap.dedent(program))]
        env = clean_environment(**self._env)
        done = subprocess.run(
            command, cwd=self.directory, env=env, capture_output=True, text=True, timeout=50
        )
        assert done.returncode == 0, done.stderr
        return done.stderr

    def worker(self, *arguments):
        return process_group(["django", "coterie_worker", *arguments], self.directory, **self._env)

    def read(self, name):
        path = self.directory / name
        return path.read_text() if path.exists() else ""


@pytest.fixture
def project(cluster, tmp_path):
    pytest.importorskip(DJANGO)
    return Project(cluster, tmp_path)


def test_a_task_whose_value_is_not_json_runs_once_and_its_failure_is_printed(project):
    program = """
        result = charge.enqueue()
        work()
        assert (latest(result).status, runs) == ("FAILED", ["charge"])
    """
    output = project.run(program, RETRIES=3)
    assert "(jobs.charge) has failed" in output and "Decimal" in output


@pytest.mark.parametrize("max_deliveries", [20, 2])
def test_a_redriven_task_keeps_its_history_and_gets_its_retries_again(project, max_deliveries):
    program = f"""
        queue.configure(max_deliveries={max_deliveries})
        result = call_partner.enqueue()
        work()
        started_at = latest(result).started_at
        queue.redrive()
        assert (latest(result).status, result.finished_at, result.attempts) == ("READY", None, 3)
        work()
        assert (latest(result).status, result.attempts, len(result.errors)) == ("FAILED", 6, 6)
        open("partner-is-up", "w").close()
        queue.redrive()
        work()
        assert (latest(result).status, result.attempts, len(result.errors)) == ("SUCCESSFUL", 7, 6)
        assert result.started_at == started_at
    """
    project.run(program, RETRIES=2)


def test_a_task_that_another_framework_gave_up_on_is_failed_until_its_redrive(project):
    project.run("""
        results = [note.enqueue(), note.enqueue()]
        queue.get(timeout=30).reject("DecodeError: not a message of this framework")
        assert [latest(one).status for one in results] == ["FAILED", "READY"]
        queue.redrive()
        assert latest(results[0]).status == "READY"
    """)


def test_tasks_that_fail_together_are_retried_apart(project):
    output = project.run(
        "[call_partner.enqueue() for _ in range(40)]; work()", RETRIES=1, RETRY_DELAY=100
    )
    delays_s = sorted(float(line.split()[-2]) for line in output.splitlines() if "again in" in line)
    assert 100 <= delays_s[0] < 110 and 115 < delays_s[-1] <= 125


def test_a_task_is_left_for_the_worker_of_its_alias(project):
    project.run("""
        result = note.using(backend="other").enqueue()
        work("--queue=default")
        assert (latest(result).status, queue.stats()["dead"]) == ("READY", 0)
        while not latest(result).is_finished:
            work("--backend=other")
        assert (result.status, result.attempts) == ("SUCCESSFUL", 1)
    """)


@pytest.mark.parametrize("limit_s", [0, 60])
def test_a_task_shares_its_thread_and_context_with_its_signals(project, limit_s):
    program = """
        from django.tasks.signals import task_finished, task_started
        seen = []

        def on_start(**_):
            tenant.set("acme")
            translation.activate("de")
            seen.append([connection.connection, where()])

        def on_finish(**_):
            seen.append(where())

        task_started.connect(on_start)
        task_finished.connect(on_finish)
        for one in (look, look_async):
            result = one.enqueue()
            connection.ensure_connection()  # It is beyond `CONN_MAX_AGE` at once.
            seen.clear()
            call_command("coterie_worker", "--max-tasks=1", "--batch")
            place = latest(result).return_value
            assert place[:2] == ["acme", "de"] and seen == [[None, place], place], (place, seen)
    """
    project.run(program, TIME_LIMIT=limit_s)


def test_async_tasks_share_a_client(project):
    project.run("""
        results = [meet.enqueue(queue.name + "-meeting") for _ in range(2)]
        call_command("coterie_worker", "--max-tasks=2")
        assert [latest(one).status for one in results] == ["SUCCESSFUL"] * 2
    """)


def test_an_async_task_is_cancelled_at_its_time_limit(project):
    program = """
        result = hang.enqueue()
        work()
        assert issubclass(latest(result).errors[0].exception_class, TimeoutError)
        assert "in hang" in result.errors[0].traceback
        assert queue.dead_letters()[0].reason.endswith("still running after 0.05 s")
    """
    project.run(program, TIME_LIMIT=0.05)


def test_queues_are_selected_by_lists_and_exclusions(project):
    project.run("""
        for name in "abcde":
            note.using(queue_name=name).enqueue(name)
        work("--queue", "a,b")
        assert sorted(runs) == ["a", "b"]
        work("--queue-name=*", "--exclude-queues=c,d")
        assert runs[2:] == ["e"]
        work("--threads=3")
        assert sorted(runs) == list("abcde")
    """)


def test_an_open_list_follows_new_queues_but_not_those_of_other_programs(project, client):
    foreign = client.queue(f"{project.namespace}.foreign")
    foreign.put(b"{}")
    project.run("")
    with project.worker():
        until(lambda: "Running" in project.read("log"), "the worker")
        project.run("note.using(queue_name='mail').enqueue('mail')")
        until(lambda: project.read("runs") == "mail\n", "the task")
    assert foreign.stats()["delivered"] == 0


def test_max_tasks_is_exact_with_many_threads(project):
    project.run("""
        for number in range(20):
            note.enqueue(number)
        call_command("coterie_worker", "--max-tasks=7")
        assert len(runs) == 7
        work()
        assert sorted(runs) == list(range(20)) and queue.stats()["failed"] == 0
    """)


def test_a_test_runs_its_tasks_in_its_transaction_and_goes_on(project):
    program = """
        import datetime, signal
        from django.db import transaction
        call_command("migrate", verbosity=0)
        handler = signal.getsignal(signal.SIGINT)
        with transaction.atomic():
            connection.cursor().execute("create table orders as select 42 as n")
            read_and_send.enqueue()
            tomorrow = datetime.datetime.now(datetime.UTC) + datetime.timedelta(days=1)
            note.using(run_after=tomorrow).enqueue("tomorrow")
            work()
            assert runs == [42]
            assert connection.cursor().execute("select n from orders").fetchone() == (42,)
        assert signal.getsignal(signal.SIGINT) is handler
    """
    assert project.run(program, TIME_LIMIT=60) == ""


def test_a_failed_query_does_not_break_a_tests_transaction(project):
    project.run("""
        call_command("migrate", verbosity=0)
        with transaction.atomic():
            connection.cursor().execute("create table orders (n)")
            write_and_fail.enqueue(1), write_and_fail.enqueue(0)
            work()
            assert connection.cursor().execute("select n from orders").fetchall() == [(0,)]
    """)


def test_a_task_is_failed_while_it_is_rejected_and_ready_in_a_worker_after_a_redrive(project):
    project.run("""
        result, seen, reject = call_partner.enqueue(), [], coterie.Message.reject
        def look_then_reject(*args):
            seen.append(latest(result).status)
            reject(*args)

        with mock.patch.object(coterie.Message, "reject", look_then_reject):
            work()
        queue.redrive()
        with queue.get(timeout=30):
            assert (seen, latest(result).status) == (["FAILED"], "READY")
    """)


def test_a_worker_that_has_never_reached_the_cluster_can_be_stopped(project):
    project.run("", URL="coterie://127.0.0.1:1")
    with project.worker() as worker:
        until(lambda: "Waiting for the cluster" in project.read("log"), "the wait")
        worker.terminate()
        assert worker.wait(30) == 0


def test_reload_runs_the_changed_code(project):
    project.run("note.enqueue('old')")
    jobs = project.directory / "jobs.py"
    with project.worker("--reload") as worker:
        until(lambda: project.read("runs"), "the first task")
        jobs.write_text(jobs.read_text().replace("print(value,", "print('new',"))
        until(lambda: jobs.touch() or project.read("log").count("Running") > 1, "the restart")
        project.run("note.enqueue('old')")
        until(lambda: project.read("runs") == "old\nnew\n", "the second task")
        os.killpg(worker.pid, signal.SIGTERM)
        assert worker.wait(30) == 0


def test_a_waiting_task_has_no_record_and_ends_with_its_message(project):
    program = """
        retrying = call_partner.enqueue()
        work()
        deferred = note.using(run_after=after(days=30)).enqueue()
        elsewhere = note.using(queue_name="mail").enqueue()
        assert len(list(backend.results)) == 1
        assert api.task_backends["other"].get_result(elsewhere.id) == elsewhere
        assert [latest(one).status for one in (retrying, deferred)] == ["READY"] * 2
        queue.purge()
        assert not exists(retrying) and not exists(deferred)
    """
    project.run(program, RETRIES=1, RETRY_DELAY=100)


@pytest.mark.parametrize("result_ttl_s", [60, 0])
def test_tasks_are_cancelled_and_moved_by_their_ids(project, result_ttl_s):
    program = """
        retrying = call_partner.enqueue()
        work()
        later = note.using(run_after=after(days=1))
        ready, deferred, sooner = note.enqueue("ready"), later.enqueue("off"), later.enqueue("on")
        far = note.using(run_after=after(days=800)).enqueue("far")
        postponed = note.enqueue("postponed")
        assert backend.cancel(ready.id) and asyncio.run(deferred.acancel()) and retrying.cancel()
        assert sooner.reschedule(after(days=0)) and far.reschedule(after(days=0))
        assert postponed.reschedule(after(hours=1))
        work()
        assert runs == ["on", "far"] and queue.stats()["delayed"] == 1
        assert not (ready.cancel() or sooner.cancel() or sooner.reschedule(after(days=1)))
        assert not backend.cancel("absent")
        if backend.supports_get_result:
            assert after(minutes=59) < latest(postponed).task.run_after < after(minutes=61)
            assert not exists(ready) and len(list(backend.results)) == 2
    """
    project.run(program, RETRIES=1, RETRY_DELAY=100, RESULT_TTL=result_ttl_s)


def test_a_task_shows_the_exact_time_that_it_was_last_given(project):
    project.run("""
        for first in (after(days=-9), after(hours=1), after(days=4_000)):
            result = note.using(run_after=first).enqueue()
            assert latest(result).task.run_after == first
            for moved in (after(hours=1, seconds=1), after(days=400), after(seconds=-1)):
                assert result.reschedule(moved) and latest(result).task.run_after == moved
            work()
            assert (latest(result).status, result.task.run_after) == ("SUCCESSFUL", moved)
        note.using(run_after=datetime.max.replace(tzinfo=UTC)).enqueue()
        assert queue.delayed()[0].due_at > after(days=99 * 365).timestamp()
    """)


def test_a_key_reaches_a_task_after_any_number_of_retries(project):
    program = """
        keyed = call_partner.using(key="k")
        for end in (keyed.cancel, keyed.using(if_exists="replace").enqueue):
            result = keyed.enqueue()
            for _ in range(12):
                assert result.reschedule(after(days=0))
                work()
            assert latest(result).attempts == 12 and end()
            assert not exists(result) and queue.stats()["delayed"] == 0
    """
    project.run(program, RETRIES=25, RETRY_DELAY=600)


def test_a_redriven_task_without_a_record_gets_its_retries_again(project):
    program = """
        result = call_partner.using(key="k").enqueue()
        work()
        backend.results.clear()
        assert latest(result).status == "FAILED"
        queue.redrive()
        work()
        assert queue.stats()["delivered"] == 6 and latest(result).status == "FAILED"
    """
    project.run(program, RETRIES=2)


def test_one_task_of_a_function_waits_for_each_key(project):
    project.run("""
        first = note.using(key="a").enqueue("first")
        assert note.using(key="a").enqueue("second") == first
        look.using(key="a").enqueue()
        replacing = note.using(key="b", if_exists="replace")
        old, new = replacing.enqueue("old"), replacing.enqueue("new")
        assert not exists(old) and not old.cancel() and latest(new).task == replacing
        note.using(key="c").enqueue("cancelled")
        assert note.using(key="c").cancel()
        work()
        assert runs == ["first", "new"] and queue.stats()["acked"] == 3
    """)


def test_a_result_is_found_behind_newer_tasks_with_its_key(project):
    project.run("""
        results, prefetched = [], []
        for _ in range(20):
            results.append(note.using(key="hot").enqueue())
            prefetched.append(queue.get(timeout=30))
        assert len({one.id for one in results}) == 20
        assert all(latest(one).status == "READY" and not one.cancel() for one in results)
    """)


def test_a_retry_is_not_swallowed_by_a_newer_task_with_its_key(project):
    program = """
        from django.tasks.signals import task_started
        keyed = call_partner.using(key="k")
        results = [keyed.enqueue()]
        def enqueue_next(**_):
            keyed.using(run_after=after(days=1)).enqueue()
        task_started.connect(enqueue_next)
        queue.configure(max_deliveries=2)
        work()
        assert (latest(results[0]).status, results[0].attempts) == ("FAILED", 3)
    """
    project.run(program, RETRIES=2)


def test_groups_take_turns_and_the_worker_sets_their_limits(project):
    program = """
        for tenant in "aaaab":
            note.using(group=tenant).enqueue(tenant)
        work()
        settings = queue.stats()["settings"]
        assert runs.index("b") <= 2, runs
        assert (settings["group_concurrency"], settings["max_rate"]) == (2, "10000/s")
    """
    project.run(program, GROUP_CONCURRENCY=2, MAX_RATE={"default": "10000/s", "mail": "1/h"})


def test_reading_a_result_creates_no_cache(project):
    project.run("""
        result = note.enqueue()
        assert latest(result).status == "READY"
        assert not backend.site.client.cache(backend.results.name).delete_settings()
    """)


def test_a_removed_limit_returns_to_its_default(project):
    program = """
        work()
        assert [queue.stats()["settings"][one] for one in ("group_concurrency", "max_rate")] == {}
    """
    project.run(program.format([4, "1/h"]), GROUP_CONCURRENCY=4, MAX_RATE="1/h")
    project.run(program.format([1, None]), MAX_RATE={"mail": "1/h"})


def test_an_id_from_a_column_for_uuids_names_its_task(project):
    project.run("""
        import uuid
        result = note.enqueue()
        stored = uuid.UUID(result.id)
        assert note.get_result(stored) == note.get_result(str(stored)) == result
        assert backend.reschedule(stored, after(days=1)) and backend.cancel(stored)
    """)


def test_a_task_whose_record_is_evicted_keeps_its_attempts(project):
    program = """
        from django.tasks.signals import task_started
        result = call_partner.enqueue()
        def evict(**_):
            backend.results.clear()
            assert not latest(result).is_finished
        task_started.connect(evict)
        work()
        assert (latest(result).status, result.attempts, len(result.errors)) == ("FAILED", 3, 3)
    """
    assert "AssertionError" not in project.run(program, RETRIES=2)


def test_a_snooze_uses_no_retry_and_no_delivery(project):
    program = """
        queue.configure(max_deliveries=2)
        result = snooze.enqueue(5)
        work()
        assert runs == [1] * 6
        assert (latest(result).status, result.attempts, result.errors) == ("SUCCESSFUL", 1, [])
        result = snooze.enqueue(99, 3_600)
        work()
        assert latest(result).status == "READY" and queue.stats()["delayed"] == 1
    """
    project.run(program, TIME_LIMIT=60)


def test_a_task_needs_one_put_and_two_writes(project):
    project.run("""
        import contextlib
        calls = []

        def counted(kind, name):
            call = getattr(kind, name)
            counting = lambda *args, **kwargs: calls.append(name) or call(*args, **kwargs)
            return mock.patch.object(kind, name, counting)

        with counted(coterie.Queue, "put"), counted(coterie.Queue, "find"):
            with contextlib.ExitStack() as stack:
                for name in ("get", "get_with_meta", "add", "cas", "set", "delete"):
                    stack.enter_context(counted(coterie.Cache, name))
                note.enqueue()
                work()
        assert calls == ["put", "cas", "set"], calls
    """)


def test_each_run_of_a_periodic_task_has_its_own_result(project):
    entry = {"task": "jobs.tick", "args": ["tick"], "every": 0.2, "queue_name": "periodic"}
    project.run("", SCHEDULES={"often": entry})
    with project.worker("--threads=1"):  # With more, a later run can overtake the first.
        until(lambda: project.read("runs").count("\n") > 3, "four runs")
    program = """
        results = [tick.get_result(line.split()[1]) for line in list(open("runs"))[:3]]
        assert [(one.status, one.attempts) for one in results] == [("SUCCESSFUL", 1)] * 3
        assert results[0].enqueued_at < results[1].enqueued_at < results[2].enqueued_at
    """
    project.run(program)
