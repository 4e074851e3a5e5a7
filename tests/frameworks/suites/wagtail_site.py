"""Checks a Wagtail site's search after edits and faults.

The site has the settings of docs/django-tasks.md. While `wagtail_editor.py` works, a node, a worker
and the web process are killed, and the web process loses the cluster. The search must then find
each page by its new title only, as it does on django-tasks-db without faults.
"""

import argparse
import contextlib
import json
import os
import re
import socket
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import psycopg

import coterie

from support.database_servers import postgresql

HERE = Path(__file__).resolve().parent
RUNS = ("coterie", "coterie-atomic", "database", "database-atomic")
OUTAGE_S = 20
WAIT_S = 900
SETTINGS = """
import os
RUN = os.environ["RUN"]
LOGGING = {"version": 1, "disable_existing_loggers": False}
LOGGING["loggers"] = {"django.tasks": {"level": "WARNING"}}
DATABASES["default"] = {
    "ENGINE": "django.db.backends.postgresql", "HOST": "127.0.0.1", "PORT": os.environ["PGPORT"],
    "USER": "postgres", "NAME": RUN, "ATOMIC_REQUESTS": RUN.endswith("atomic"),
}
INSTALLED_APPS += [one for one in ["django.contrib.postgres"] if one not in INSTALLED_APPS]
INSTALLED_APPS += ["django_tasks_db"]
if RUN.startswith("database"):
    TASKS = {"default": {"BACKEND": "django_tasks_db.DatabaseBackend"}}
"""
SEARCH = """
import json
from wagtail.models import Page
words = [f"{{age}}{{number}}x" for age in ("old", "new") for number in range({pages})]
pages = Page.objects.live()
print(json.dumps({{word: [one.slug for one in pages.search(word)] for word in words}}))
"""


@contextlib.contextmanager
def closed_port():
    with socket.socket() as bound:
        bound.bind(("127.0.0.1", 0))
        yield bound.getsockname()[1]


def until(condition):
    deadline = time.monotonic() + WAIT_S
    while not condition():
        assert time.monotonic() < deadline, "the wait has timed out"
        time.sleep(0.05)


def kill(process):
    process.kill()
    process.wait()


class Site(contextlib.ExitStack):
    """The processes of one run, which has the database of its name."""

    def __init__(self, folder, port, name, pages=0):
        super().__init__()
        self.folder, self.port, self.pages = folder, port, pages
        self.env = {"PATH": os.environ["PATH"], "PYTHONPATH": str(folder), "RUN": name}
        self.env |= {"PGPORT": str(port), "DJANGO_SETTINGS_MODULE": "shop.settings.dev"}
        (folder / "progress").write_text("")

    def start(self, *arguments, stdout=None, **env):
        command = [sys.executable, *map(str, arguments)]
        process = subprocess.Popen(command, cwd=self.folder, env=self.env | env, stdout=stdout)
        self.callback(kill, process)
        return process

    def manage(self, *arguments):
        process = self.start("manage.py", *arguments, stdout=subprocess.PIPE)
        output, _ = process.communicate()
        assert process.returncode == 0
        return output

    def sql(self, statement):
        address = {"host": "127.0.0.1", "port": self.port, "dbname": self.env["RUN"]}
        with psycopg.connect(user="postgres", autocommit=True, **address) as connection:
            cursor = connection.execute(statement)
            return cursor.description and cursor.fetchone()[0]

    def editor(self, **env):
        return self.start(HERE / "wagtail_editor.py", self.pages, **env)

    def wait_for(self, editor, share):
        """Wait until this share of the single pages' requests has succeeded."""
        progress = self.folder / "progress"
        wanted = share * 2 * self.pages
        until(lambda: len(progress.read_text()) >= wanted or editor.poll() is not None)
        assert not editor.poll()

    def search(self):
        return json.loads(self.manage("shell", "-v0", "-c", SEARCH.format(pages=self.pages)))


def edit_on_coterie(site):
    cluster = site.enter_context(coterie.LocalCluster(3))
    site.env["COTERIE_ENDPOINTS"] = ",".join(cluster.endpoints)
    worker, editor = site.start("manage.py", "coterie_worker"), site.editor()
    site.wait_for(editor, 0.2)
    cluster.kill(leader := cluster.leader())
    site.wait_for(editor, 0.3)
    cluster.restart(leader)
    site.wait_for(editor, 0.55)
    kill(worker)
    site.start("manage.py", "coterie_worker")
    site.wait_for(editor, 0.7)
    kill(editor)
    with closed_port() as port:
        editor = site.editor(COTERIE_ENDPOINTS=f"127.0.0.1:{port}")
        with contextlib.suppress(subprocess.TimeoutExpired):
            assert editor.wait(OUTAGE_S) == 0
        kill(editor)
    assert site.editor().wait(WAIT_S) == 0
    until(lambda: not site.sql("SELECT count(*) FROM coterie_tasks_outbox"))
    queue = site.enter_context(cluster.client()).queue("shop.default")
    queue.join(WAIT_S)
    return f"{queue.stats()['acked']} tasks, dead: {[one.reason for one in queue.dead_letters()]}"


def edit_on_database(site):
    site.start("manage.py", "db_worker", "--no-reload", "-v0")
    assert site.editor().wait(WAIT_S) == 0
    count = "SELECT count(*) FROM django_tasks_database_dbtaskresult"
    until(lambda: not site.sql(f"{count} WHERE status IN ('READY', 'RUNNING')"))
    return f"{site.sql(count)} tasks"


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--pages", type=int, default=200)
    parser.add_argument("--runs", nargs="+", choices=RUNS, default=RUNS)
    options = parser.parse_args()
    expected = {f"old{number}x": [] for number in range(options.pages)}
    expected |= {f"new{number}x": [f"page-{number}"] for number in range(options.pages)}
    guide = (HERE.parents[2] / "docs/django-tasks.md").read_text()
    failures = 0
    with tempfile.TemporaryDirectory() as name, postgresql() as server:
        port = server["PORT"]
        folder = Path(name)
        subprocess.run([Path(sys.executable).parent / "wagtail", "start", "shop", name], check=True)
        with (folder / "shop/settings/base.py").open("a") as file:
            file.write(re.findall(r"```python\n(.*?)```", guide, re.DOTALL)[0] + SETTINGS)
        with Site(folder, port, "postgres") as template:
            template.manage("migrate")
        for run in options.runs:
            template.sql(f'CREATE DATABASE "{run}" TEMPLATE postgres')
            with Site(folder, port, run, options.pages) as site:
                outcome = (edit_on_coterie if run.startswith("coterie") else edit_on_database)(site)
                wrong = {word: got for word, got in site.search().items() if got != expected[word]}
            print(f"{run}: {outcome}; {len(wrong)} wrong searches {wrong}", flush=True)
            failures += bool(wrong)
    return failures


if __name__ == "__main__":
    sys.exit(main())
