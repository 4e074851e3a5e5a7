"""Runs taskiq's tests on coterie, from its unpacked source.

taskiq has no suite for brokers. Its tests use two in-memory brokers, and this replaces both. Only
the files in `FILES` run: the others send no task through a broker, use mocks, or test the in-memory
broker itself. None of the tests names a server.
"""

import asyncio
import sys

import pytest
from framework_suite import deselect, new_url, rewrite, run
from taskiq.receiver import Receiver

import coterie
from coterie.clients.contrib.taskiq import CoterieBroker, CoterieResultBackend

FILES = """
    api depends/test_progress_tracker.py middlewares/test_task_retry.py
    receiver/test_receiver.py scheduler/test_label_based_sched.py test_exceptions_flow.py
    test_kicker.py test_requeue.py test_retry_task.py
"""
EXCLUDED = {
    "test_inmemory_broker_raises_unknown_task_error": "expects a sender to know the worker's tasks",
    "test_wait_result_no_result": "expects the in-memory backend's KeyError",
    "test_progress_tracker_validation_error": "expects an exception that JSON cannot carry",
    "test_run_task_successful_sync_preserve_contextvars": "`stop_brokers` hides its variable",
    "test_run_task_successful_async_preserve_contextvars": "`stop_brokers` hides its variable",
}

brokers = []


class QueueBroker(CoterieBroker):
    """Replaces the broker whose tests start their own receiver."""

    def __init__(self):
        url = new_url()
        super().__init__(url)
        self.with_result_backend(CoterieResultBackend(url))
        self.queue = self._sender.async_queue(self.queue_name)
        self.worker = None
        brokers.append(self)

    async def wait_tasks(self):
        await self.queue.join()

    wait_all = wait_tasks

    async def forget(self, task_id):
        assert await self._site.async_result_cache("taskiq.results").delete(coterie.key(task_id))


class WorkingBroker(QueueBroker):
    """Replaces `InMemoryBroker`, which runs the tasks itself."""

    def __init__(self, await_inplace=False, **options):
        super().__init__()
        self.await_inplace, self.options = await_inplace, options

    async def kick(self, message):
        if self.worker is None:
            receiver = Receiver(self, max_async_tasks=30, run_startup=False, **self.options)
            self.worker = asyncio.create_task(receiver.listen(asyncio.Event()))
        message.labels.pop("delay", None)  # The tests rely on `InMemoryBroker` ignoring it.
        await super().kick(message)
        if self.await_inplace:
            await self.wait_all()


def pytest_collection_modifyitems(config, items):
    deselect(config, items, EXCLUDED)


@pytest.fixture(autouse=True)
async def stop_brokers(anyio_backend):
    yield
    while brokers:
        broker = brokers.pop()
        if broker.worker is not None:
            broker.worker.cancel()
            await asyncio.wait([broker.worker])
        await broker.result_backend.shutdown()
        await broker._sender.close_async_client()


def main(arguments):
    rewrite(r"\bInMemoryBroker\(", '__import__("taskiq_suite").WorkingBroker(')
    rewrite(r"(?<!class )\bAsyncQueueBroker\(", '__import__("taskiq_suite").QueueBroker(')
    # These two touch the in-memory broker's own attributes.
    rewrite(r" +assert not broker._running_tasks\n", "")
    rewrite(r"broker.result_backend.results.pop\(", "await broker.forget(")
    return run("taskiq_suite", [*(f"tests/{name}" for name in FILES.split()), *arguments])


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
