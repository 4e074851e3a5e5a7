"""Runs Django's tests of `django.tasks` on coterie, from its source.

The tests name Django's two backends. Each becomes coterie's, with the one trait that they rely on.
"""

import sys

import django
from django.conf import settings
from django.core.management import call_command
from framework_suite import rewrite, run

from coterie.clients.contrib.django_tasks import CoterieBackend
from coterie.clients.contrib.django_tasks.records import Record

APP = "coterie.clients.contrib.django_tasks"
DUMMY = "test_dummy_backend.py::DummyBackend"
IMMEDIATE = "test_immediate_backend.py::ImmediateBackend"
EXCLUDED = {
    "test_custom_backend.py": "tests backends of its own",
    f"{DUMMY}TestCase::test_refresh_result": "changes a result in the backend's memory",
    f"{DUMMY}TransactionTestCase": "expects no wait for the commit",
    f"{IMMEDIATE}TransactionTestCase": "expects no wait for the commit",
    f"{IMMEDIATE}TestCase::test_cannot_": "expects no results and no deferral",
    f"{IMMEDIATE}TestCase::test_throws_keyboard_interrupt": "expects the caller to run the task",
}
"""By the start of their ids."""


class DummyBackend(CoterieBackend):
    """Lists and deletes the tasks that wait."""

    @property
    def waiting(self):
        messages = self.site.queue("default").peek(100)
        return [self.get_result(Record.decode(one.body).id) for one in messages]

    def clear(self):
        self.site.queue("default").purge()
        self.results.clear()


class ImmediateBackend(CoterieBackend):
    """Runs a worker after each `enqueue`."""

    def enqueue(self, task, args, kwargs):
        self.site.queue("default").purge()
        result = super().enqueue(task, args, kwargs)
        call_command("coterie_worker", "--batch", backend=self.alias, verbosity=0)
        result.refresh()
        return result


def pytest_configure():
    backends = {"default": {"BACKEND": f"{APP}.CoterieBackend"}}
    settings.configure(INSTALLED_APPS=[APP], TASKS=backends)
    django.setup()


def main(arguments):
    rewrite(r"django\.tasks\.backends\.(dummy|immediate)", "django_suite", "tasks")
    rewrite(r"default_task_backend\.results", "default_task_backend.waiting", "tasks")
    excluded = [f"--deselect=tasks/{name}" for name in EXCLUDED]
    return run("django_suite", ["--rootdir=.", "tasks", *excluded, *arguments])


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
