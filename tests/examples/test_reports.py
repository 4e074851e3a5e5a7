"""examples/reports: its own tests, its page, and two uvicorn processes."""

import http.client
import json
import re
import shutil
import signal
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing

import pytest
from websockets.sync.client import connect

from support.clusters import new_cluster
from support.http_client import http_request
from support.processes import DEADLINE_S, clean_environment, until


def test_the_guide_shows_the_whole_example(root):
    *service, tests = re.findall(
        r"```python\n(.*?)```", (root / "docs/fastapi.md").read_text(), re.DOTALL
    )
    example = root / "examples/reports"
    assert "\n\n".join(service) == (example / "service.py").read_text().split("\n\n", 1)[1]
    assert tests == (example / "test_service.py").read_text()


@pytest.mark.slow
def test_its_tests_pass(root, tmp_path):
    shutil.copytree(root / "examples/reports", tmp_path, dirs_exist_ok=True)
    with socket.socket() as unused:  # stands for the developer's own cluster
        unused.bind(("127.0.0.1", 0))
        endpoint = "tcp://{}:{}".format(*unused.getsockname())
        run = subprocess.run(
            [sys.executable, "-m", "pytest", "-p", "coterie.clients.contrib.pytest_plugin"],
            cwd=tmp_path,
            env=clean_environment(PYTEST_DISABLE_PLUGIN_AUTOLOAD="1", COTERIE_ENDPOINTS=endpoint),
            capture_output=True,
            text=True,
            timeout=120,
        )
    assert "2 passed" in run.stdout and run.returncode == 0, run.stdout + run.stderr


def serve(root, cluster, stack, log, *options):
    listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
    process = subprocess.Popen(
        [sys.executable, "-m", "uvicorn", "service:app", "--fd", str(listener.fileno()), *options],
        cwd=root / "examples/reports",
        env=clean_environment(COTERIE_ENDPOINTS=",".join(cluster.endpoints)),
        pass_fds=[listener.fileno()],
        stderr=stack.enter_context(log.open("w")),
    )
    stack.callback(process.wait)
    stack.callback(process.kill)
    return process, listener.getsockname()


def request(address, method, path):
    return http_request("http://{}:{}".format(*address), method, path)


def assert_clean_shutdown(log):
    lines = log.read_text().splitlines()
    assert all(line.startswith("INFO:") for line in lines), lines
    assert "Application shutdown complete" in lines[-2]


@pytest.mark.slow
def test_an_outage_gives_503_and_does_not_block_the_shutdown(root, tmp_path):
    with new_cluster(1) as cluster, cluster.client() as client, ExitStack() as stack:
        process, address = serve(root, cluster, stack, tmp_path / "log")
        assert request(address, "POST", "/invoices/2").status == 204
        lock_events = client.watch_locks()
        with client.lock("invoices/2"):
            next(lock_events)  # starts the watch
            assert request(address, "POST", "/invoices/2").status == 503

        with closing(http.client.HTTPConnection(*address, timeout=DEADLINE_S)) as connection:
            connection.request("GET", "/stream")
            with connection.getresponse() as stream:
                assert request(address, "POST", "/reports/3").status == 202
                assert stream.readline() == b'data: {"customer": 3, "total": 6090}\n'

        memoize_lock = next(event.name for event in lock_events if "invoices" not in event.name)
        assert client.lock(memoize_lock).acquire(timeout=DEADLINE_S)
        assert request(address, "POST", "/reports/3").status == 202
        until(lambda: any(lock.waiters for lock in client.locks()), "the handler to wait")
        cluster.kill(0)
        assert request(address, "POST", "/invoices/2").status == 503
        assert request(address, "GET", "/stream").status == 503
        process.terminate()
        process.wait(DEADLINE_S)


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT], ids=["SIGTERM", "SIGINT"])
def test_a_signal_ends_event_streams_and_stops_the_consumer(root, tmp_path, number):
    def begin(method, path):
        connection = http.client.HTTPConnection(*address, timeout=DEADLINE_S)
        stack.enter_context(closing(connection)).request(method, path)
        return connection

    log = tmp_path / "log"
    with new_cluster(1) as cluster, cluster.client() as client, ExitStack() as stack:
        process, address = serve(root, cluster, stack, log)
        stream = stack.enter_context(begin("GET", "/stream").getresponse())
        stack.enter_context(client.lock("invoices/2"))
        invoice = begin("POST", "/invoices/2")  # delays the end of the lifespan
        until(lambda: client.locks()[0].waiters, "the invoice to wait")

        cluster.pause(0)
        subscribing = begin("GET", "/stream")
        assert request(address, "GET", "/missing").status == 404
        process.send_signal(number)
        until(lambda: "Waiting for connections" in log.read_text(), "uvicorn to stop accepting")
        cluster.resume(0)
        jobs = client.queue("report-jobs", codec="json")
        jobs.put({"customer": 3, "year": 2030})

        assert stream.read() == b""  # a stream that is cut off raises IncompleteRead
        with subscribing.getresponse() as late:
            assert (late.status, late.read()) == (200, b"")
        with invoice.getresponse() as response:
            assert response.status == 503
        process.wait(DEADLINE_S)
        assert jobs.stats()["ready"] == 1
    assert_clean_shutdown(log)


@pytest.mark.slow
def test_two_servers_share_everything_and_stop_cleanly(root, tmp_path):
    def listen(address):
        sock = socket.create_connection(address)  # never through a proxy
        url = "ws://{}:{}/events".format(*address)
        return stack.enter_context(connect(url, sock=sock, open_timeout=DEADLINE_S))

    logs = [tmp_path / "first.log", tmp_path / "second.log"]
    with new_cluster(3) as cluster, cluster.client() as client, ExitStack() as stack:
        processes, addresses = zip(*(serve(root, cluster, stack, log) for log in logs), strict=True)
        for address in addresses:
            assert request(address, "GET", "/reports/2").json == {"customer": 2, "total": 4060}
            assert request(address, "GET", "/reports/2?year=1").status == 422
        assert client.cache("reports").size() == 1

        listeners = [listen(address) for address in addresses]
        assert request(addresses[0], "POST", "/reports/3").status == 202
        for listener in listeners:
            assert json.loads(listener.recv(DEADLINE_S)) == {"customer": 3, "total": 6090}

        cluster.kill(cluster.leader())
        statuses = [request(addresses[n % 2], "POST", "/reports/4").status for n in range(5)]
        assert statuses == [202] * 4 + [429]

        jobs = client.queue("report-jobs")
        until(lambda: jobs.stats()["acked"] > 1, "the jobs to run")
        for process in processes:
            process.terminate()
        for process in processes:
            process.wait(DEADLINE_S)
        stats = jobs.stats()
        assert (stats["acked"] + stats["ready"], stats["leased"]) == (5, 0)
        assert client.locks() == []
    for log in logs:
        assert_clean_shutdown(log)


@pytest.mark.slow
def test_three_workers_lose_no_deposit_while_the_leader_is_killed(root, tmp_path):
    def deposit(number):
        if number == 60:
            cluster.kill(cluster.leader())
        response = request(address, "POST", f"/deposits/{number % 2}?amount=1")
        assert response.status == 200
        return response.json["balance"]

    log = tmp_path / "log"
    with new_cluster(3) as cluster, cluster.client() as client, ExitStack() as stack:
        process, address = serve(root, cluster, stack, log, "--workers", "3")
        stack.callback(process.wait, DEADLINE_S)
        stack.callback(process.terminate)  # SIGKILL would leave its workers behind
        until(lambda: log.read_text().count("startup complete") >= 3, "the workers")
        with ThreadPoolExecutor(8) as callers:
            balances = list(callers.map(deposit, range(200)))
        assert sorted(balances[0::2]) == sorted(balances[1::2]) == list(range(1, 101))
        until(lambda: not client.locks(), "the last release")
