# mypy: disable-error-code="import-untyped"
"""`django.tasks` with results, and one worker process. Run as a module, this is that worker.

The peers are django-tasks-rq on Redis, and django-tasks-db on SQLite. RQ's worker does not fork for
each task, which it would by default.
"""

from __future__ import annotations

import time
from typing import Any

import django
from django.conf import settings
from django.core.management import call_command

from .base import POLL_S, WAIT_S, Api, Site

OURS = "coterie.clients.contrib.django_tasks"
RQ_CLASSES = "--job-class=django_tasks_rq.Job --worker-class=rq.SimpleWorker"
BACKENDS = {
    "coterie": (OURS, f"{OURS}.CoterieBackend", "coterie_worker"),
    "redis": ("django_rq", "django_tasks_rq.RQBackend", f"rqworker {RQ_CLASSES}"),
    "sqlite": (
        "django_tasks_db",
        "django_tasks_db.DatabaseBackend",
        f"db_worker --interval={POLL_S} --no-startup-delay",
    ),
}
"""The app, the backend and the worker's command of each system."""


def set_up(site: Site) -> None:
    app, backend, _ = BACKENDS[site.system]
    database = {
        "ENGINE": "django.db.backends.sqlite3",
        "NAME": f"{site.directory}/tasks.sqlite3",
        "CONN_MAX_AGE": None,
        "OPTIONS": {"init_command": "PRAGMA journal_mode=WAL; PRAGMA synchronous=FULL"},
    }
    options = {"URL": site.url} if site.is_ours else {}
    settings.configure(
        INSTALLED_APPS=[app],
        DATABASES={"default": database},
        TASKS={"default": {"BACKEND": backend, "OPTIONS": options}},
        RQ_QUEUES={"default": {"URL": site.url}},
    )
    django.setup()


class DjangoTasks(Api):
    @staticmethod
    def worker(site: Site) -> list[str]:
        set_up(site)
        call_command("migrate", verbosity=0)
        return [__name__]

    async def open(self) -> Api:
        from .django_echo import echo

        self._echo: Any = echo
        return self

    def enqueue(self, text: str) -> Any:
        return self._echo.enqueue(text)

    def result(self, sent: Any) -> Any:
        deadline = time.monotonic() + WAIT_S
        sent.refresh()
        while not sent.is_finished and time.monotonic() < deadline:
            time.sleep(POLL_S)
            sent.refresh()
        return sent.return_value


if __name__ == "__main__":
    set_up(site := Site.of_this_worker())
    call_command(*BACKENDS[site.system][2].split(), verbosity=0)
