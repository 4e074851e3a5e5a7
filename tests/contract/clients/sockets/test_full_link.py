"""A client whose own values fill its link, for longer than its session lasts."""

import contextlib
import math
import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest

import coterie

from support import processes
from support.ports import find_free
from support.slow_links import Relays

pytestmark = pytest.mark.slow

VALUE = bytes(200_000)
KEYS = [str(number) for number in range(10)]
TTL_S, TRANSFER_S = 4, 7

LOADS = {
    "get": lambda client, key: client.cache("pages", near=0)[key],
    "near": lambda client, key: client.cache("pages", near=100)[key],
    "get_many": lambda client, key: client.cache("pages", near=0).get_many([key])[key],
    "set": lambda client, key: client.cache("pages", near=0).set(key, VALUE),
    "put": lambda client, key: client.queue("jobs").put(VALUE),
}


@pytest.fixture(scope="module")
def behind_link(tmp_path_factory):
    """One node, so that all bulk shares the connection of the session."""
    ports, directory = find_free(3), tmp_path_factory.mktemp("full_link")
    with contextlib.closing(Relays(0)) as link:
        address, peers = f"127.0.0.1:{link.open(ports[0])}", "n=127.0.0.1:{}:{}:{}".format(*ports)
        options = ("--name", "n", "--peers", peers, "--advertise", address, "--http-port", 0)
        with processes.running("node", *options, cwd=directory):
            processes.coterie("member", "wait", cwd=directory, COTERIE_ENDPOINTS=address)
            yield link, address


@pytest.mark.parametrize("load", LOADS)
def test_values_cross_the_link_once_and_the_lock_is_kept(behind_link, load):
    link, address = behind_link
    link.bytes_per_s, total = math.inf, len(KEYS) * len(VALUE)
    with coterie.Client(address) as writer:
        writer.cache("pages").set_many(dict.fromkeys(KEYS, VALUE))
    with coterie.Client(address, session_ttl=TTL_S) as client, client.lock(load) as lock:
        link.bytes_per_s, link.carried = total / TRANSFER_S, 0
        with ThreadPoolExecutor(len(KEYS)) as pool:
            list(pool.map(lambda key: LOADS[load](client, key), KEYS))
        assert not lock.lost
    assert total < link.carried < 1.25 * total


def test_a_message_stays_leased_while_its_handler_fills_the_link(behind_link):
    link, address = behind_link
    link.bytes_per_s, deliveries, uploaded = math.inf, [], threading.Event()

    def upload(client, message):
        deliveries.append(message.deliveries)
        if message.deliveries == 1:
            link.bytes_per_s = len(KEYS) * len(VALUE) / TRANSFER_S
            client.cache("pages", near=0).set_many(dict.fromkeys(KEYS, VALUE))
            uploaded.set()

    with contextlib.ExitStack() as stack:
        for _ in range(2):
            client = stack.enter_context(coterie.Client(address))
            queue = client.queue("uploads", visibility=TTL_S)
            stack.enter_context(queue.consume(partial(upload, client)))
        queue.put(b"job")
        assert uploaded.wait(4 * TRANSFER_S)
    assert deliveries == [1]


def test_messages_whose_leases_end_in_the_link_cross_it_once(behind_link):
    link, address = behind_link
    link.bytes_per_s, count, handled = math.inf, 2 * len(KEYS), threading.Semaphore(0)
    with coterie.Client(address) as client:
        queue = client.queue("downloads", visibility=3)
        for _ in range(count):
            queue.put(VALUE * 2)
        total = count * 2 * len(VALUE)
        link.bytes_per_s, link.carried = total / (1.5 * TRANSFER_S), 0
        with queue.consume(lambda _: handled.release(), concurrency=len(KEYS)):
            assert all(handled.acquire(timeout=2 * TRANSFER_S) for _ in range(count))
    assert link.carried < 1.25 * total
