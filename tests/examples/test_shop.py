"""examples/shop under four gunicorn workers and a Celery worker."""

import json
import os
import signal
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from urllib.request import HTTPCookieProcessor, ProxyHandler, Request, build_opener

import pytest

from support.clusters import new_cluster
from support.processes import DEADLINE_S, clean_environment, until

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def run(root, tmp_path_factory):
    @contextmanager
    def running(command, *fds):
        process = subprocess.Popen(
            [sys.executable, "-m", *command.split()],
            cwd=root / "examples" / "shop",
            env=clean_environment(HOME=home, COTERIE_ENDPOINTS=",".join(cluster.endpoints)),
            pass_fds=fds,
            start_new_session=True,
        )
        try:
            yield
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()

    home = str(tmp_path_factory.mktemp("home"))
    with new_cluster(1) as cluster:
        yield running


@pytest.fixture(scope="module")
def site(run):
    def request(path, method="GET", body=None):
        url = f"http://127.0.0.1:{listener.getsockname()[1]}{path}"
        with browser.open(Request(url, body, method=method), timeout=DEADLINE_S) as response:
            return json.load(response)

    browser = build_opener(ProxyHandler({}), HTTPCookieProcessor())
    with socket.create_server(("127.0.0.1", 0)) as listener:
        fd = listener.fileno()
        with run(f"gunicorn shop --workers 4 --preload --bind fd://{fd}", fd):
            yield request


def test_no_worker_returns_an_old_value(site):
    def all_workers_read():
        for response in pool.map(site, ["/banner"] * 8):
            assert response["banner"] == str(number)
            workers.add(response["worker"])
        return len(workers) == 4

    with ThreadPoolExecutor(8) as pool:
        for number in range(50):
            workers = set()
            site("/banner", "PUT", b"%d" % number)
            until(all_workers_read, "a response from each worker")


def test_a_page_is_rendered_once(site):
    first = site("/")
    with ThreadPoolExecutor(8) as pool:
        assert list(pool.map(site, "/" * 16)) == [first] * 16


def test_orders_pass_through_the_session_and_celery(run, site):
    with run("celery -A shop worker --concurrency 2 --without-mingle"):
        for _ in range(4):
            site("/orders", "POST")
        until(lambda: all(site("/orders")["orders"]), "the results")
    assert sorted(site("/orders")["orders"]) == ["sold out", "ticket 1", "ticket 2", "ticket 3"]
