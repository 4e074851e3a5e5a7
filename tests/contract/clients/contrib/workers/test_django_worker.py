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
from django.db import connection
from django.tasks import task
from django.utils import translation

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
def read_and_send():
    note.enqueue(connection.cursor().execute("select n from orders").fetchone()[0])
"""
PRELUDE = """
import django
django.setup()
from django.core.management import call_command
from jobs import *

queue = coterie.Client().queue(os.environ["NAMESPACE"] + ".default")

def work(*arguments):
    call_command("coterie_worker", "--batch", *arguments)

def latest(result):
    result.refresh()
    return result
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


def test_a_redriven_task_keeps_its_history_and_gets_its_retries_again(project):
    program = """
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


def test_a_task_that_no_worker_took_for_a_day_is_failed(project):
    project.run("""
        import time
        from unittest import mock
        results = [note.enqueue(), note.enqueue()]
        queue.get(timeout=30).reject("DecodeError: not a message of this framework")
        with mock.patch("time.time", return_value=time.time() + 86_401):
            assert [latest(one).status for one in results] == ["FAILED", "READY"]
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


def test_reload_runs_the_changed_code(project):
    project.run("note.enqueue('old')")
    jobs = project.directory / "jobs.py"
    with project.worker("--reload") as worker:
        until(lambda: project.read("runs"), "the first task")
        jobs.write_text(JOBS.replace("print(value,", "print('new',"))
        until(lambda: jobs.touch() or project.read("log").count("Running") > 1, "the restart")
        project.run("note.enqueue('old')")
        until(lambda: project.read("runs") == "old\nnew\n", "the second task")
        os.killpg(worker.pid, signal.SIGTERM)
        assert worker.wait(30) == 0
