"""Nodes whose clients use up their file descriptors."""

import contextlib
import errno
import os
import resource
import socket
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from urllib.parse import urlsplit

import pytest

import coterie
from coterie.nodes import descriptors
from coterie.nodes.files import replace_file
from coterie.nodes.storage.disk import FileDisk, NoDescriptor, disk_error

from support.clusters import new_cluster
from support.http_client import http_request
from support.processes import clean_environment, until

LIMIT = 192
GREETING = b"\xff" + bytes(8) + b"\x7f\x03\x01" + b"NULL".ljust(52, b"\0")

linux = pytest.mark.skipif(sys.platform != "linux", reason="needs prlimit and /proc")


def open_files(pid):
    return len(os.listdir(f"/proc/{pid}/fd"))


def leak(stack, port, first_bytes, count=2 * LIMIT):
    """Open connections all at once, without waiting for the node to accept them."""
    connections = [stack.enter_context(socket.socket()) for _ in range(count)]
    for connection in connections:
        connection.setblocking(False)
        connection.connect_ex(("127.0.0.1", port))
    for connection in connections:
        with contextlib.suppress(OSError):
            connection.send(first_bytes)


def handshake(kind):
    ready = b"\x05READY\x0bSocket-Type" + len(kind).to_bytes(4) + kind
    return GREETING + bytes([4, len(ready)]) + ready


@pytest.fixture
def node():
    with new_cluster(1) as cluster:
        resource.prlimit(cluster.pid(0), resource.RLIMIT_NOFILE, (LIMIT, LIMIT))
        yield cluster


def ports(node):
    with node.client(timeout=20) as client:
        client.locks()
        nodes = client._driver.core.nodes
        [publish] = nodes.publishers
    return {
        "clients": (urlsplit(node.endpoints[0]).port, handshake(b"DEALER")),
        "publish": (urlsplit(publish).port, handshake(b"SUB")),
        "http": (urlsplit(node.http[0]).port, b""),
    }


@linux
@pytest.mark.slow
@pytest.mark.parametrize("port", ["clients", "publish", "http"])
def test_a_burst_of_connections_leaves_storage_and_health_working(node, port):
    url, pid, target = node.http[0], node.pid(0), ports(node)[port]
    until(lambda: http_request(url, "GET", "/health").status == 200, "the gateway is loaded")
    with node.client(timeout=20) as client, client.lock("held") as grant:
        with contextlib.ExitStack() as stack:
            node.pause(0)  # so that all are accepted before the node can react
            leak(stack, *target)
            node.resume(0)
            for _ in range(80):  # more than a WAL segment
                client.queue("jobs").put(bytes(256 * 1024))
            assert not grant.lost
            until(lambda: open_files(pid) < LIMIT - 16, "a reserve is free")
            assert http_request(url, "GET", "/health").status == 200
            metrics = http_request(url, "GET", "/metrics").json
            if port == "http":
                assert metrics["http"]["connections_evicted"]
            else:
                assert metrics["dropped"]["connection_refused"]
                assert metrics["connections"]["descriptor_limit"] == LIMIT
                assert "refusing connections" in (node.data_dir / "node1.log").read_text()
        with node.client(timeout=20) as fresh:
            assert fresh.queue("jobs").qsize() == 80
    until(
        lambda: not http_request(url, "GET", "/metrics").json["connections"]["refusing"], "recovery"
    )
    assert node.pid(0) == pid


@linux
@pytest.mark.slow
def test_a_client_that_is_refused_is_not_told_that_its_key_is_wrong():
    with new_cluster(1, keys=True) as node, node.client(timeout=20) as client:
        client.locks()
        pid = node.pid(0)
        lowest_free = min(set(range(LIMIT)) - set(map(int, os.listdir(f"/proc/{pid}/fd"))))
        resource.prlimit(pid, resource.RLIMIT_NOFILE, (lowest_free + 8, LIMIT))
        log = node.data_dir / "node1.log"
        until(lambda: "refusing connections" in log.read_text(), "the node is full")
        with node.client(timeout=3) as late, pytest.raises(coterie.Unavailable):
            late.locks()
        assert "connection_refused" not in log.read_text()  # it never got that far


@linux
@pytest.mark.slow
def test_a_node_that_needs_more_than_its_reserve_disconnects_clients(node):
    pid, (port, first_bytes) = node.pid(0), ports(node)["clients"]
    with node.client(timeout=20) as client, contextlib.ExitStack() as stack:
        client.locks()
        before = open_files(pid)
        leak(stack, port, first_bytes, 40)
        until(lambda: open_files(pid) >= before + 38, "the connections are accepted")
        resource.prlimit(pid, resource.RLIMIT_NOFILE, (before + 20, LIMIT))
        for _ in range(80):
            client.queue("jobs").put(bytes(256 * 1024))


@pytest.fixture
def exhausted(monkeypatch):
    """While this event is set, nothing can be opened."""
    event = threading.Event()

    def failing(function):
        def call(*args, **kwargs):
            if event.is_set():
                raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))
            return function(*args, **kwargs)

        return call

    for name in ("os.open", "os.listdir", "io.open", "builtins.open"):
        module, _, attribute = name.partition(".")
        monkeypatch.setattr(name, failing(getattr(sys.modules[module], attribute)))
    yield event
    event.clear()


def test_every_file_operation_waits_for_a_descriptor(tmp_path, exhausted):
    freed = []
    steps = [
        lambda: disk.create("a", 4),
        lambda: disk.rename("a", "b"),
        lambda: disk.write("b", 0, b"data"),
        lambda: (disk.read_at("b", 0, 4) == b"data") or pytest.fail("read_at"),
        lambda: (disk.read("b") == b"data") or pytest.fail("read"),
        lambda: (disk.names() == ["b"]) or pytest.fail("names"),
        lambda: disk.remove("b"),
        lambda: disk.release_reserve(),
        lambda: disk.restore_reserve(),
        lambda: replace_file(tmp_path / "small", "text"),
    ]
    with (
        contextlib.closing(FileDisk(tmp_path, reserve_bytes=4096)) as disk,
        descriptors.freed_by(lambda: freed.append(exhausted.clear())),
    ):
        for step in steps:
            exhausted.set()
            step()
    assert len(freed) == len(steps)


def test_another_thread_leaves_the_freeing_to_the_loop():
    attempts = []

    def open_file():
        attempts.append(None)
        if len(attempts) < 3:
            raise OSError(errno.ENFILE, "")

    with descriptors.freed_by(pytest.fail), ThreadPoolExecutor() as pool:
        pool.submit(descriptors.with_descriptors, open_file).result()
    assert len(attempts) == 3


def test_outside_a_node_a_lack_of_descriptors_is_an_error_but_no_broken_disk(tmp_path, exhausted):
    with contextlib.closing(FileDisk(tmp_path, reserve_bytes=0)) as disk:
        exhausted.set()
        with pytest.raises(OSError) as caught:
            disk.names()
        exhausted.clear()
    error = disk_error("list", caught.value)
    assert type(error) is NoDescriptor and "ulimit -n" in str(error)


FEW_DESCRIPTORS = """
import os, resource, zmq
from coterie.bus.zeromq.descriptors import lowest_free, new_context
base, hard = lowest_free(), resource.getrlimit(resource.RLIMIT_NOFILE)[1]
for free in range(20):
    resource.setrlimit(resource.RLIMIT_NOFILE, (base + free, hard))
    try:
        with new_context() as context:
            context.socket(zmq.DEALER).close()
        print("started")
    except zmq.ZMQError:
        print("refused")
"""


def test_starting_a_context_with_few_descriptors_does_not_abort():
    command = [sys.executable, "-P", "-c", FEW_DESCRIPTORS]
    ran = subprocess.run(command, env=clean_environment(), capture_output=True, text=True)
    assert set(ran.stdout.split()) == {"started", "refused"} and ran.returncode == 0, ran.stderr
