"""The jobs as taskiq's tasks."""

import asyncio
import time

from taskiq import SmartRetryMiddleware, TaskiqMiddleware
from taskiq.kicker import AsyncKicker

from coterie.clients.contrib.taskiq import CoterieBroker, CoterieResultBackend

from support import worker_jobs
from support.worker_jobs import ASYNC_JOBS, JOBS, Options

QUEUE = "taskiq"
RESULTS = "taskiq.results"
ODD_OPTIONS = ({"priority": 10**6}, {"delay": None}, {"delay": -1})


def worker_commands(options):
    """A taskiq worker listens to one queue, so the option `queues` has no effect."""
    sizes = [f"--workers={options.processes}", f"--max-threadpool-threads={options.threads}"]
    if options.threads == 1:
        sizes.append(f"--max-async-tasks={options.tasks}")
    return [("taskiq", "worker", f"{__name__}:broker_of_worker", *sizes, "--log-level=WARNING")]


def options_for(priority=None, delay_s=None, due_at=None):
    """taskiq has no label for a time."""
    options = {"priority": priority, "delay": due_at - time.time() if due_at else delay_s}
    return {name: value for name, value in options.items() if value}


class NextStep(TaskiqMiddleware):
    """Sends from `post_save`, as taskiq-pipelines does."""

    async def post_save(self, message, result):
        if queue := message.labels.get("next_queue"):
            await AsyncKicker("count", self.broker, {"queue_name": queue}).kiq(1)


class App:
    def __init__(self, options):
        # The latest release's workers run this too, and take no schedules.
        periodic = {"schedules": options.schedules("count")} if options.every_s else {}
        self.broker = CoterieBroker(options.url, **periodic)
        if options.has_results:
            self.broker.with_result_backend(CoterieResultBackend(options.url))
        retries = SmartRetryMiddleware(options.retries + 1, default_retry_label=True)
        retries.make_delay = lambda *_: options.retry_delay_s
        self.broker.add_middlewares(retries, NextStep())
        for job in (*JOBS, *ASYNC_JOBS):
            if job.__name__ != options.lacks:
                self.broker.register_task(job, job.__name__)

    def send(self, name, calls=((),), **labels):
        return self._map(lambda args: AsyncKicker(name, self.broker, labels).kiq(*args), calls)

    def send_from_job(self, name, *args):
        asyncio.run(self.send_from_task(name, *args))

    async def send_from_task(self, name, *args):
        await AsyncKicker(name, self.broker, {}).kiq(*args)

    def send_two_steps(self, first, queue):
        self.send(first, next_queue=queue)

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

    def close(self):
        asyncio.run(self.broker.shutdown())


def broker_of_worker():
    worker_jobs.app = App(Options.of_worker())
    return worker_jobs.app.broker
