"""A worker that serves all queues within one limit, as the Celery adapter's does."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping

from .....clients.core.queues.records import Select, Selector, Subscription, Unsubscribe
from .....clients.errors import CoterieError, unexpected
from .....clients.queues.message import AsyncMessage
from ..violation import Violation
from .jobs import Jobs
from .process import Process

CHANGE_S = 0.5
"""The mean time between two chances to add or remove a queue."""


class SelectingWorker:
    def __init__(self, process: Process, jobs: Mapping[str, Jobs]) -> None:
        self._process = process
        self._jobs = jobs
        self._limit = process.random.choice((1, 4, 16))
        self._held = 0
        self._is_ranked = process.chance(0.5)
        self._selector = Selector(self._on_result, allowed=self._limit)
        self._subscriptions: dict[str, Subscription] = {}

    async def run(self, has_work: Callable[[], bool]) -> None:
        process = self._process
        while has_work():
            for name in self._jobs:
                if name not in self._subscriptions:
                    self._add(name)
                elif not process.finishing and process.chance(0.05):
                    self._remove(name)
            await process.rest(CHANGE_S)
        for name in list(self._subscriptions):
            self._remove(name)

    def _add(self, name: str) -> None:
        subscription = Subscription(name, self._jobs[name].queue._defaults, auto_extend=True)
        self._subscriptions[name] = subscription
        rank = self._process.random.randint(1, 3) if self._is_ranked else 0
        self._process.host.driver.submit(
            Select(selector=self._selector, ranks={subscription: rank})
        )

    def _remove(self, name: str) -> None:
        request = Unsubscribe(key=name, subscription=self._subscriptions.pop(name))
        self._process.host.driver.submit(request)

    def _on_result(self, subscription: Subscription, result: object) -> None:
        process, jobs = self._process, self._jobs[subscription.name]
        if not isinstance(result, list):
            error = unexpected(result)
            assert isinstance(error, CoterieError)
            process.on_error(error)
            self._subscriptions.pop(subscription.name, None)
            return
        self._held += len(result)
        if self._held > self._limit:
            text = f"{process.name} holds {self._held} messages, with room for {self._limit}"
            process.host.fail(Violation(text))
        for lease in result:
            message = AsyncMessage(process.host.driver, lease, {})
            process.spawn(self._work(jobs.run_selected(message)))

    async def _work(self, job: Awaitable[None]) -> None:
        await job
        self._held -= 1
        self._selector.allowed += 1
        self._process.host.driver.submit_quietly(Select(selector=self._selector))
