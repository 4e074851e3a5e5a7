"""Runs Dramatiq's tests on coterie, from its unpacked source.

The source distribution lacks `conftest.py`, `common.py` and the folder `tests/middleware`. So the
fixtures are defined here, and each broker or backend that they name is coterie's.
"""

import contextlib
import os
import signal
import subprocess
import sys
from pathlib import Path

import dramatiq
import pytest
from framework_suite import deselect, new_url, rewrite, run

from coterie.clients.contrib.dramatiq import (
    CoterieBroker,
    CoterieRateLimiterBackend,
    CoterieResultBackend,
)

EXCLUDED_FILES = {
    "test_rabbitmq.py": "tests RabbitMQ's connections, channels and queues",
    "test_stub_broker.py": "tests the in-memory broker's own attributes",
    "test_pidfile.py": "starts workers on the in-memory broker",
}
EXCLUDED = {
    "test_broker_uses_rabbitmq_if_not_set": "builds RabbitMQ's broker",
    "test_can_instantiate_brokers_without_middleware": "builds RabbitMQ's broker",
    "test_redis_broker_can_connect_via_url": "connects to Redis",
    "test_redis_broker_can_connect_via_client": "connects to Redis",
    "test_redis_unacked_messages_can_be_requeued": "calls the Redis broker's scripts",
    "test_redis_join_race_condition": "calls the Redis broker's scripts",
    "test_redis_messages_can_be_dead_lettered": "reads Redis keys",
    "test_redis_dead_lettered_messages_are_cleaned_up": "reads Redis keys",
    "test_redis_messages_belonging_to_missing_actors_are_rejected": "reads Redis keys",
    "test_redis_requeues_unhandled_messages_on_shutdown": "reads Redis keys",
    "test_redis_requeues_unhandled_delay_messages_on_shutdown": "reads Redis keys",
    "test_redis_consumer_ack_can_retry_on_connection_error": "mocks the Redis broker's scripts",
    "test_redis_consumer_nack_can_retry_on_connection_error": "mocks the Redis broker's scripts",
    "test_redis_consumer_nack_does_not_raise_on_missing_id": "invents a Redis message id",
    "test_actors_results_are_backwards_compatible": "writes an old format with the private _store",
    "test_messages_belonging_to_missing_actors_are_rejected": "they wait a day for another worker",
}
COMMON = """
from dramatiq_suite import running_worker as worker

RABBITMQ_CREDENTIALS = None
skip_in_ci = skip_on_pypy = skip_on_windows = lambda test: test
"""


class InspectableBroker(CoterieBroker):
    """Adds the two helpers of Dramatiq's in-memory broker: `dead_letters`, and a `join` that raises
    the exception of a message that has failed."""

    def __init__(self, url):
        super().__init__(url)
        self.errors = []

    @property
    def dead_letters(self):
        letters = [one for queue in self.queues.values() for one in queue.dead_letters()]
        return [dramatiq.Message.decode(letter.body) for letter in letters]

    def emit_before(self, signal, *args, **kwargs):
        if signal == "nack" and args[0]._exception:
            self.errors.append(args[0]._exception)
        super().emit_before(signal, *args, **kwargs)

    def join(self, queue_name, *, timeout=None, fail_fast=True):
        super().join(queue_name, timeout=timeout)
        errors, self.errors = self.errors, []
        if fail_fast and errors:
            raise errors[0]


@contextlib.contextmanager
def running_worker(broker, **options):
    worker = dramatiq.Worker(broker, **options)
    worker.start()
    try:
        yield worker
    finally:
        worker.stop()


def pytest_configure():
    dramatiq.set_broker(CoterieBroker(new_url()))  # The default would be a local RabbitMQ.


def pytest_collection_modifyitems(config, items):
    deselect(config, items, EXCLUDED)


@pytest.fixture(autouse=True)
def stub_broker():
    broker = InspectableBroker(new_url())
    broker.emit_after("process_boot")
    dramatiq.set_broker(broker)
    return broker


@pytest.fixture
def stub_worker(stub_broker):
    with running_worker(stub_broker, worker_timeout=100, worker_threads=32) as worker:
        yield worker


@pytest.fixture
def redis_broker(stub_broker):
    return stub_broker


@pytest.fixture
def redis_worker(stub_worker):
    return stub_worker


@pytest.fixture
def result_backend():
    return CoterieResultBackend(new_url())


@pytest.fixture
def redis_result_backend(result_backend):
    return result_backend


@pytest.fixture
def rate_limiter_backend():
    return CoterieRateLimiterBackend(new_url())


@pytest.fixture
def start_cli():
    started = []

    def start(broker, *, extra_args=(), **options):
        command = [sys.executable, "-m", "dramatiq", broker, *extra_args]
        started.append(subprocess.Popen(command, start_new_session=True, **options))
        return started[-1]

    yield start
    for process in started:
        process.terminate()
        with contextlib.suppress(subprocess.TimeoutExpired):
            process.wait(30)
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()


def main(arguments):
    Path("tests/__init__.py").touch()
    Path("tests/common.py").write_text(COMMON)
    # The workers that tests start from the command line would connect to a local Redis.
    rewrite(
        r"from dramatiq.brokers.redis import RedisBroker\n",
        "from coterie.clients.contrib.dramatiq import CoterieBroker as RedisBroker\n",
    )
    rewrite(r'"/tmp/dramatiq-', f'"{Path.cwd()}/dramatiq-')
    # The in-memory broker's queues return bytes.
    rewrite(r'(stub_broker.queues\["default"\].get\(timeout=1\))', r"\1.raw")
    # One test gives a delivery 1 ms, which only the in-memory broker always meets.
    rewrite(
        r"assert (stub_worker.work_queue.qsize\(\) == 5)",
        r'from support.processes import until; until(lambda: \1, "the prefetch")',
    )
    ignored = [f"--ignore=tests/{name}" for name in EXCLUDED_FILES]
    return run("dramatiq_suite", ["-o", "addopts=", *ignored, *arguments])


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
