"""HTTP connections, requests and sessions end without the cycle collector."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from support.cycles import no_cycles
from support.fixtures import path_name  # noqa: F401
from support.http_client import connect, http_request, take, wait_for_waiters
from support.own_gateway import at_own_gateway
from support.ports import find_free

PACKAGES = ("coterie", "aiohttp")


def test_requests_leave_no_cycles(cluster, name):
    def use_locks(url):
        first, second = (http_request(url, "POST", "/transaction", {}).json for _ in range(2))
        assert take(url, name, **first).status == 200
        assert take(url, f"{name}2", **second).status == 200
        assert take(url, name, timeout=0.05).error == "Timeout"
        assert take(url, name, timeout=0.05, **second).error == "Timeout"
        with connect(url) as abandoned:
            head = f"POST /lock/{name} HTTP/1.1\r\nHost: localhost\r\nContent-Length: 14\r\n"
            abandoned.sendall(head.encode() + b"Content-Type: application/json\r\n\r\n")
            abandoned.sendall(b'{"timeout":20}')
            wait_for_waiters(url, name, 1)
        wait_for_waiters(url, name, 0)
        with ThreadPoolExecutor(1) as pool:
            pool.submit(take, url, f"{name}2", timeout=20, **first)
            assert take(url, name, timeout=20, **second).error == "Deadlock"
        for begun in (first, second):
            assert http_request(url, "DELETE", f"/session/{begun['session']}").status == 200

    def use_partitions(url):
        assert http_request(url, "GET", f"/cache/{name}/key").status == 404
        assert http_request(url, "PUT", f"/cache/{name}/key", b"1").status == 201
        assert http_request(url, "POST", f"/queue/{name}", b"1").status == 200
        (message,) = http_request(url, "POST", f"/queue/{name}/receive", {}).json["messages"]
        ack = f"/queue/{name}/{message['id']}/ack"
        assert http_request(url, "POST", ack, {"token": message["token"] + 1}).status == 409
        assert http_request(url, "POST", ack, {"token": message["token"]}).status == 200

    def test(url):
        http_request(url, "GET", "/lock")
        with no_cycles(*PACKAGES):
            use_locks(url)
            use_partitions(url)

    at_own_gateway(cluster.endpoints, test)


@pytest.mark.slow
def test_requests_in_an_outage_leave_no_cycles():
    requests = [("POST", "/session", {}), ("PUT", "/cache/c/k", b"1"), ("POST", "/queue/q", b"1")]

    def test(url):
        with no_cycles(*PACKAGES), ThreadPoolExecutor() as pool:
            statuses = pool.map(lambda request: http_request(url, *request).status, requests)
            assert set(statuses) == {503}

    at_own_gateway([f"tcp://127.0.0.1:{find_free(1)[0]}"], test)
