"""Runs a task framework's own worker command on a namespace of a cluster.

Each framework has a module in `worker_apps/` with:

- `QUEUE` and `RESULTS`, the names of its default queue and of its results' cache;
- `worker_commands(options)`, `options_for(priority, delay_s, due_at)` and `ODD_OPTIONS`;
- `App(options)`, with `send(name, calls, **options)`, `results(sent)` and `close()`.
"""

import contextlib
import importlib
import json
import os
import signal
import subprocess
import sys
import uuid
from pathlib import Path

import pytest

from support.processes import clean_environment, until
from support.worker_jobs import Options

DJANGO = "coterie.clients.contrib.django_tasks"
MODULES = {"celery": "celery", "dramatiq": "dramatiq", "taskiq": "taskiq", "django": DJANGO}
TESTS = Path(__file__).parents[1]


def framework_of(name):
    pytest.importorskip(MODULES[name])
    return importlib.import_module(f"support.worker_apps.{name}_app")


def with_tasks_package(program):
    """Before Django 6, a program imports the backport in place of `django.tasks`."""
    django = pytest.importorskip("django")
    is_backport = django.VERSION < (6, 0)
    return program.replace("from django.tasks", "from django_tasks") if is_backport else program


def id_of(sent):
    """The id that its framework has given a task."""
    return getattr(sent, "message_id", None) or getattr(sent, "task_id", None) or sent.id


def url_of(cluster, rest=""):
    return f"coterie://{','.join(cluster.endpoints).replace('tcp://', '')}/{rest}"


@contextlib.contextmanager
def process_group(arguments, directory, **env):
    with open(directory / "log", "a") as log:
        process = subprocess.Popen(
            [sys.executable, "-m", *arguments],
            cwd=directory,
            env=clean_environment(**env),
            stdout=log,
            stderr=log,
            start_new_session=True,
        )
    try:
        yield process
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()
        print((directory / "log").read_text()[-4_000:])


class Site:
    """A namespace with an application, its queue and the files that its jobs write."""

    def __init__(self, framework, cluster, client, directory, query, **options):
        self.namespace = uuid.uuid4().hex
        self.framework = framework
        self.options = Options(url_of(cluster, f"{self.namespace}?{query}"), **options)
        self.app = framework.App(self.options)
        self.queue = client.queue(f"{self.namespace}.{framework.QUEUE}")
        self.directory = directory

    @contextlib.contextmanager
    def worker(self, lacks=""):
        """Start the workers, and yield the first command's process."""
        options = Options(*self.options[:-1], lacks=lacks)
        path = os.pathsep.join([str(TESTS), *sys.path])
        env = {"APP_OPTIONS": json.dumps(options), "PYTHONPATH": path}
        with contextlib.ExitStack() as stack:
            commands = self.framework.worker_commands(self.options)
            groups = [process_group(one, self.directory, **env) for one in commands]
            processes = [stack.enter_context(one) for one in groups]
            yield processes[0]

    def send(self, name, *args, delay_s=None, due_at=None, **job_options):
        """Send one task. `job_options` are its `key`, `if_exists` and `group`."""
        prefix = getattr(self.framework, "OPTION_PREFIX", "coterie_")
        options = {prefix + option: value for option, value in job_options.items()}
        options |= self.framework.options_for(delay_s=delay_s, due_at=due_at)
        return self.app.send(name, [args], **options)[0]

    def lines(self, name):
        path = self.directory / name
        return path.read_text().splitlines() if path.exists() else []

    def touch(self, name):
        (self.directory / name).touch()

    def until(self, **wanted):
        until(lambda: wanted.items() <= self.queue.stats().items(), f"a queue with {wanted}", 50)


@contextlib.contextmanager
def sites(framework, directory):
    """Yield a function that makes a site on a cluster."""
    with contextlib.ExitStack() as stack:

        def site_on(cluster, query="lease=2", **options):
            client = stack.enter_context(cluster.client())
            site = Site(framework, cluster, client, directory, query, **options)
            stack.callback(site.app.close)
            return site

        yield site_on
