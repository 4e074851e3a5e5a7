# mypy: disable-error-code="import-untyped"
"""Celery with results, and a prefork worker of two processes. Run as a module, this is that
worker."""

from __future__ import annotations

from typing import Any

import celery

from .....clients.contrib import celery as adapter  # noqa: F401  (registers the URL scheme)
from .base import WAIT_S, Api, Site


def application(url: str) -> Any:
    def echo(value: Any) -> Any:
        return value

    app = celery.Celery(broker=url, backend=url)
    app.task(name="echo", shared=False)(echo)
    return app


class Celery(Api):
    @staticmethod
    def worker(site: Site) -> list[str]:
        return [__name__]

    async def open(self) -> Api:
        self._echo = self.stack.enter_context(application(self.site.url)).tasks["echo"]
        return self

    def enqueue(self, text: str) -> Any:
        return self._echo.delay(text)

    def result(self, sent: Any) -> Any:
        return sent.get(timeout=WAIT_S)

    def chord(self, texts: list[str]) -> Any:
        return self.result(celery.chord(map(self._echo.s, texts))(self._echo.s()))


if __name__ == "__main__":
    arguments = ["--quiet", "worker", "--concurrency=2", "--without-mingle"]
    application(Site.of_this_worker().url).worker_main(arguments)
