"""Runs programs that use `django.tasks`, each with its own settings.

The programs read the queue in place of a worker, so they see each message that was sent. Their
databases are SQLite's, unless `TASKS_DATABASE` has the settings of a server, as JSON.
"""

import json
import os
import subprocess
import sys
import textwrap
import uuid

from support.processes import clean_environment

SERVER = json.loads(os.environ.get("TASKS_DATABASE", "{}"))
SETTINGS = """
import asyncio, contextlib, json, logging, os, random, sys, threading, time
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from unittest import mock

import coterie, django, pytest
from django.conf import settings

APP = "coterie.clients.contrib.django_tasks"
NAMESPACE = os.environ["NAMESPACE"]
SERVER = json.loads(os.environ.get("TASKS_DATABASE", "{}"))
SQLITE = {"ENGINE": "django.db.backends.sqlite3"}
if "mysql" in SERVER.get("ENGINE", ""):
    __import__("pymysql").install_as_MySQLdb()
OPTIONS = {"URL": f"coterie:///{NAMESPACE}", "RESULT_TTL": int(os.environ["TTL"])}
BACKEND = {"BACKEND": f"{APP}.CoterieBackend", "QUEUES": [], "OPTIONS": OPTIONS}
DATABASES = {one: {**SQLITE, **SERVER, "NAME": one + NAMESPACE} for one in ("default", "other")}
SITE = {"SECRET_KEY": "test", "INSTALLED_APPS": [APP], "DATABASES": DATABASES}
SITE["TASKS"] = {"default": BACKEND, "second": BACKEND}
"""
HELPERS = """
settings.configure(**SITE)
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

def in_days(days):
    return timezone.now() + timedelta(days=days)

def waiting():
    # The days until each delayed task is due, by its label.
    found = [(Record.decode(one.body).args[0], one.due_at - time.time()) for one in queue.delayed()]
    assert len(dict(found)) == len(found), found
    return {label: round(delay_s / 86_400) for label, delay_s in found}

def elsewhere(function):
    # Starts a function on another thread, which has its own connections.
    def run():
        try:
            return function()
        finally:
            connections.close_all()
    return ThreadPoolExecutor(1).submit(run)
"""


def runner(cluster, directory):
    """Return a function that runs programs on one new namespace, and returns their stderr."""
    namespace = uuid.uuid4().hex
    if SERVER:
        _create_databases(namespace)

    def run(program, result_ttl_s=60, exit_code=0, settings="", **variables):
        parts = SETTINGS, textwrap.dedent(settings), HELPERS, textwrap.dedent(program)
        (directory / "program.py").write_text("\n".join(parts))
        own = {"NAMESPACE": namespace, "TTL": str(result_ttl_s), **variables}
        env = clean_environment(COTERIE_ENDPOINTS=cluster.endpoints[0], **own)
        command = [sys.executable, "program.py"]
        done = subprocess.run(
            command, cwd=directory, env=env, capture_output=True, text=True, timeout=120
        )
        assert done.returncode == exit_code, done.stderr
        return done.stderr

    return run


def _create_databases(namespace):
    driver = __import__("pymysql" if "mysql" in SERVER["ENGINE"] else "psycopg")
    address = {name.lower(): SERVER[name] for name in ("HOST", "PORT", "USER")}
    with driver.connect(autocommit=True, **address) as connection:
        for alias in ("default", "other"):
            connection.cursor().execute(f"CREATE DATABASE {alias}{namespace}")
