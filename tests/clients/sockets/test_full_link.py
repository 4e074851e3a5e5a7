"""A client whose own values fill its link, for longer than its session lasts."""

import contextlib
import math
from concurrent.futures import ThreadPoolExecutor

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
