"""`coterie_worker` refuses to run without one of its private hooks."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.slow

PROGRAM = """
import asgiref.sync, django, importlib
from django.conf import settings
from django.core.management import call_command

APP = "coterie.clients.contrib.django_tasks"
backend = {{"BACKEND": f"{{APP}}.CoterieBackend", "OPTIONS": {{"URL": "coterie://127.0.0.1:1"}}}}
settings.configure(INSTALLED_APPS=[APP], TASKS={{"default": backend}})
base = importlib.import_module(f"django{{'_' if django.VERSION < (6,) else '.'}}tasks.base")
{change}
django.setup()
call_command("coterie_worker")
"""
FORGETS_THE_LOOP = """
class Forgetful:
    __setattr__ = lambda *_: None
asgiref.sync.SyncToAsync.threadlocal = Forgetful()
"""


@pytest.mark.parametrize(
    ("change", "text"),
    [
        ("del base.normalize_json", "normalize_json is missing"),
        ("asgiref.sync.sync_to_async = lambda func: func", "sync_to_async no longer takes"),
        (FORGETS_THE_LOOP, "async_to_sync chooses another loop"),
    ],
)
def test_a_worker_names_the_hook_that_it_lacks(tmp_path, change, text):
    pytest.importorskip("coterie.clients.contrib.django_tasks")
    command = [sys.executable, "-c", PROGRAM.format(change=change)]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=30)
    assert done.returncode == 1 and text in done.stderr, done.stderr
