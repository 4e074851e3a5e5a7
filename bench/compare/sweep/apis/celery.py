# mypy: disable-error-code="import-untyped"
"""Celery, with a prefork worker of two processes. Run as a module, this is that worker."""

from __future__ import annotations

from typing import Any

import celery

from .....clients.contrib import celery as adapter  # noqa: F401  (registers the URL scheme)
from .base import WAIT_S, Api, Site


def application(site: Site) -> Any:
    app = celery.Celery(broker=site.url, backend=None if site.backlog else site.url)
    app.conf.update(task_default_queue=site.queue, task_ignore_result=bool(site.backlog))
    app.task(name="task", shared=False)(site.task())
    return app


class Celery(Api):
    @staticmethod
    def worker(site: Site) -> list[str]:
        return [__name__]

    async def open(self) -> Api:
        self._task = self.stack.enter_context(application(self.site)).tasks["task"]
        return self

    def enqueue(self, *arguments: str) -> Any:
        return self._task.delay(*arguments)

    def enqueue_with(self, options: dict[str, str], *arguments: str) -> Any:
        return self._task.apply_async(arguments, **options)

    def result(self, sent: Any) -> Any:
        return sent.get(timeout=WAIT_S)

    def chord(self, texts: list[str]) -> Any:
        return self.result(celery.chord(map(self._task.s, texts))(self._task.s()))


if __name__ == "__main__":
    arguments = ["--quiet", "worker", "--concurrency=2", "--without-mingle"]
    application(Site.of_this_worker()).worker_main(arguments)
