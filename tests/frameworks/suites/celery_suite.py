"""Starts the servers for Celery's integration tests, and is the pytest plugin that selects them.

It runs in Celery's unpacked source. A skip that is not listed here is a failure.
"""

import contextlib
import os
import re
import socket
import subprocess
import sys

import framework_suite
import pytest
from celery.result import allow_join_result

import coterie
import coterie.clients.contrib.celery

from support.redis_server import redis_server

READS_REDIS = {
    "test_fixture_teardown_releases_backend_connections": "counts redis-py's sockets",
    "test_connection_recovery.py": "cuts the broker's connection during a BRPOP",
    "test_redis_subscribed_channels_leak": "lists the backend's Redis channels",
    "test_ignoring_result_no_subscriptions": "lists the backend's Redis channels",
    "test_asyncresult_forget_cancels_subscription": "lists the backend's Redis channels",
    "test_asyncresult_get_cancels_subscription": "lists the backend's Redis channels",
    "test_pubsub_subscribe_churn_while_draining": "drives the backend's Redis subscription",
    "test_pubsub_reentrant_cancel_from_finalizer": "drives the backend's Redis subscription",
    "test_decode_responses_disables_compression": "reads a result with redis-py",
    "test_failure_expires": "reads TTLs with redis-py",
    "test_redis_backend.py::test_chord_expires": "reads TTLs with redis-py",
    "test_chord_on_error": "reads a chord's Redis keys",
    "test_chord_part_return_records_each_header_task_once": "writes a chord's Redis keys",
}
SKIPS_ON_REDIS_TOO = ("Broken test", "Randomly fails", "Requires memcached")


def pytest_addoption(parser):
    parser.addoption("--on-redis", action="store_true", help="run the excluded tests, or -k")


def pytest_collection_modifyitems(config, items):
    on_redis = config.option.on_redis
    if on_redis and config.option.keyword:
        return
    excluded = re.compile(rf"\b({'|'.join(map(re.escape, READS_REDIS))})\b")
    others = [item for item in items if bool(excluded.search(item.nodeid)) != on_redis]
    config.hook.pytest_deselected(items=others)
    items[:] = [item for item in items if item not in others]


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport():
    report = yield
    is_skip = report.skipped and not hasattr(report, "wasxfail")
    if is_skip and not any(reason in report.longrepr[2] for reason in SKIPS_ON_REDIS_TOO):
        report.outcome, report.longrepr = "failed", report.longrepr[2]
    return report


@pytest.fixture(autouse=True)
def allow_get():
    """A test that builds a worker would make the later ones fail in `get()`, on any broker."""
    with allow_join_result():
        yield


def rewrite(pattern, replacement):
    framework_suite.rewrite(pattern, replacement, "t/integration")


def adapt_tests(closed_port):
    # Many tests ask for the Redis backend only because they keep notes in Redis.
    rewrite(r"""(if not \S+\.startswith\()\(?(['"]redis['"])(?:, 'rpc'\))?""", r"\1(\2, 'coterie')")
    # Two are expected to fail on Redis, for reasons that hold here too. One sends a property that
    # is not JSON. In the other, Celery does not fail the group that follows a failed task.
    rewrite(r"((?:broker_url|TEST_BACKEND)\.startswith\()('redis[:/]*')", r"\1(\2, 'coterie')")
    # Three rely on reruns: one sleeps for longer than its limit, and two wait 10 ms for a log.
    rewrite(r"timeout\(20\)(?=\n.*\n.*test_revoked_by_headers_complex_canvas)", "timeout(120)")
    rewrite(r"(wait for logs from worker\n +time.sleep)\(\.01\)", r"\1(1)")
    # One waits for the first of 42 errbacks, and then expects all others at once.
    rewrite(r"timeout=TIMEOUT if i == 0 else 0", "timeout=TIMEOUT")
    # Two tests need a server that is down, and name addresses that could be somebody's.
    rewrite(r"foobar:1234\b", f"127.0.0.1:{closed_port}")
    rewrite(r"localhost:1\b", f"127.0.0.1:{closed_port}")
    # For the workers that tests start from the command line.
    for name in ("celeryconfig.py", "t/integration/serialization_config.py"):
        with open(name, "a") as settings:
            settings.write("import coterie.clients.contrib.celery\n")


def main(arguments):
    with redis_server() as redis, socket.socket() as closed, contextlib.ExitStack() as stack:
        closed.bind(("127.0.0.1", 0))
        adapt_tests(closed.getsockname()[1])
        url = redis.url
        if "--on-redis" not in arguments:
            cluster = stack.enter_context(coterie.LocalCluster(1))
            url = "coterie://" + ",".join(cluster.endpoints).replace("tcp://", "")
        # Nothing else is inherited: CELERY_BROKER_URL, for one, would name another server.
        env = {name: os.environ[name] for name in ("PATH", "PYTHONPATH")}
        env |= {"TEST_BROKER": url, "TEST_BACKEND": url, "WORKER_LOGLEVEL": "INFO"}
        env |= {"REDIS_HOST": "127.0.0.1", "REDIS_PORT": str(redis.port), "C_FORCE_ROOT": "1"}
        plugins = ["-p", "celery.contrib.pytest", "-p", "celery_suite"]
        command = [sys.executable, "-m", "pytest", *plugins, "-ra", "--timeout=300"]
        command.append("--ignore=t/integration/test_backend.py")  # tests only Azure's backend
        return subprocess.call([*command, "t/integration", *arguments], env=env)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
