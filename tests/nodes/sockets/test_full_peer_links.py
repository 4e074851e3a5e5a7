"""Puts fill the link that all connections between the nodes share."""

import contextlib
from concurrent.futures import ThreadPoolExecutor

import pytest

import coterie

from support import processes
from support.ports import find_free
from support.slow_links import Relays

pytestmark = pytest.mark.slow

VALUE, WRITERS, PUTS = bytes(200_000), 8, 3


@pytest.fixture
def behind_link(tmp_path):
    ports = find_free(9)
    nodes = {f"n{first}": ports[first : first + 3] for first in (0, 3, 6)}
    with contextlib.closing(Relays(0)) as link, contextlib.ExitStack() as stack:
        peers = ",".join(
            f"{name}=127.0.0.1:{client}:{link.open(peer)}:{publish}"
            for name, (client, peer, publish) in nodes.items()
        )
        processes.coterie("init", "--peers", peers, "--out", "keys", cwd=tmp_path)
        for name, own in nodes.items():
            options = ("--name", name, "--bind", "127.0.0.1:{}:{}:{}".format(*own))
            options += ("--keys", tmp_path / "keys" / name / "node.key")
            shared = ("--peers", peers, "--bootstrap", "all", "--http-port", 0)
            stack.enter_context(processes.running("node", *options, *shared, cwd=tmp_path))
        endpoints = ",".join(f"127.0.0.1:{port}" for port in ports[::3])
        keys = str(tmp_path / "keys" / "admin.key")
        processes.coterie(
            "member", "wait", cwd=tmp_path, COTERIE_ENDPOINTS=endpoints, COTERIE_KEYS=keys
        )
        yield link, endpoints, keys


def test_no_put_fails_and_the_lock_is_kept(behind_link):
    link, endpoints, keys = behind_link
    with coterie.Client(endpoints, keys=keys) as client, client.lock("held") as lock:
        queues = [client.queue(f"q{number}") for number in range(WRITERS)]
        for queue in queues:
            queue.put(b"")
        link.bytes_per_s, link.carried = 800_000, 0
        with ThreadPoolExecutor(WRITERS) as pool:
            list(pool.map(lambda queue: [queue.put(VALUE) for _ in range(PUTS)], queues))
        assert not lock.lost
    assert link.carried < 1.25 * 2 * WRITERS * PUTS * len(VALUE)
