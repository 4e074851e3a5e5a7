"""A taskiq application with the interface that `test_workers.py` expects."""

import asyncio
import os

from taskiq import SmartRetryMiddleware
from taskiq.kicker import AsyncKicker

from coterie.clients.contrib.taskiq import CoterieBroker, CoterieResultBackend

from support.worker_jobs import JOBS, RETRIES

QUEUE = "taskiq"
WORKER = ("taskiq", "worker", f"{__name__}:broker_of_worker", "--workers=2", "--log-level=WARNING")


class App:
    def __init__(self, url, retry_delay_s=0.01):
        self.broker = CoterieBroker(url).with_result_backend(CoterieResultBackend(url))
        retries = SmartRetryMiddleware(RETRIES + 1, default_retry_label=True)
        retries.make_delay = lambda message, _: float(message.labels["retry_delay_s"])
        self.broker.add_middlewares(retries)
        self.labels = {"retry_delay_s": retry_delay_s}
        for job in JOBS:
            self.broker.register_task(job, job.__name__)

    def send(self, name, calls=((),)):
        return self._map(lambda args: AsyncKicker(name, self.broker, self.labels).kiq(*args), calls)

    def results(self, tasks):
        """Each job's value, or the name of its error."""
        found = self._map(lambda task: task.wait_result(0.02, timeout=30), tasks)
        return [type(one.error).__name__ if one.is_err else one.return_value for one in found]

    def _map(self, function, items):
        async def run():
            results = []
            try:
                for start in range(0, len(items), 200):
                    results += await asyncio.gather(*map(function, items[start : start + 200]))
            finally:
                await self.broker.shutdown()
            return results

        return asyncio.run(run())


def broker_of_worker():
    return App(os.environ["URL"]).broker
