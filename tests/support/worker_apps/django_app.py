"""The jobs as tasks of `django.tasks`."""

import os
import time
import types
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime

from django.apps import apps
from django.conf import settings
from django.test import override_settings

from coterie.clients.contrib.django_tasks.api import TaskResultDoesNotExist, tasks

from support import worker_jobs
from support.processes import until
from support.worker_apps import django_settings
from support.worker_jobs import ASYNC_JOBS, JOBS

QUEUE = "default"
RESULTS = "tasks.results"
ODD_OPTIONS = ({"priority": 100.0}, {"run_after": datetime(2000, 1, 1, tzinfo=UTC)})
"""Django itself refuses other values."""
OPTION_PREFIX = ""

if "APP_OPTIONS" not in os.environ and not settings.configured:
    settings.configure()


def as_task(job):
    """A task is found by its path, so each job gets a copy in this module."""
    copy = types.FunctionType(job.__code__, job.__globals__, None, job.__defaults__)
    copy.__module__ = __name__
    return tasks.task(copy)


# taskiq changes the `__name__` of a function that it has registered in this process.
globals().update({job.__code__.co_name: as_task(job) for job in (*JOBS, *ASYNC_JOBS)})


def worker_commands(options):
    own = f"--settings={django_settings.__name__}", f"--threads={options.threads}"
    return [("django", "coterie_worker", *own)] * options.processes


def options_for(priority=None, delay_s=None, due_at=None):
    due_at = time.time() + delay_s if delay_s else due_at
    return {"priority": priority, "run_after": due_at and datetime.fromtimestamp(due_at, UTC)}


class App:
    def __init__(self, options):
        self._settings = override_settings(TASKS=django_settings.tasks_of(options))
        self._settings.enable()
        apps.populate(settings.INSTALLED_APPS)  # A task with a key looks for the outbox.

    def send(self, name, calls=((),), **options):
        """The task is made again, because only one of this backend has a key and a group."""
        task = tasks.task(globals()[name].func).using(**options)
        with ThreadPoolExecutor(32) as pool:
            return list(pool.map(lambda args: task.enqueue(*args), calls))

    @staticmethod
    def send_from_job(name, *args):
        globals()[name].enqueue(*args)

    @staticmethod
    async def send_from_task(name, *args):
        await globals()[name].aenqueue(*args)

    def results(self, sent):
        """Each job's value, or the name of its error."""

        def result(one):
            try:
                until(lambda: one.refresh() or one.is_finished, "the task's end")
            except TaskResultDoesNotExist:
                return "TaskResultDoesNotExist"
            if one.status == "FAILED":
                return one.errors[-1].exception_class.__name__
            return one.return_value

        with ThreadPoolExecutor(32) as pool:
            return list(pool.map(result, sent))

    def close(self):
        self._settings.disable()


if "APP_OPTIONS" in os.environ:
    worker_jobs.app = App
    globals().pop(worker_jobs.Options.of_worker().lacks, None)
