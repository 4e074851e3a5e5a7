"""Connections by host name, against a fake resolver and loopback addresses."""

import asyncio
import socket
import threading

import pytest
import zmq

from coterie.bus import reconnect, resolver
from coterie.bus.client_sockets import ClientSockets

from support.processes import eventually, until


@pytest.fixture
def hosts(monkeypatch):
    """Addresses or a resolver error by name. A lookup of slow.test hangs."""
    table, done = {}, threading.Event()

    def getaddrinfo(host, port, **options):
        if host == "slow.test":
            done.wait()
        found = table.get(host, socket.EAI_NONAME)
        if isinstance(found, int):
            raise socket.gaierror(found, "no answer")
        return [(0, 0, 0, "", (address, 0)) for address in found]

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    monkeypatch.setattr(resolver, "FRESH_S", 0.02)
    monkeypatch.setattr(reconnect, "RECHECK_S", 0.02)
    yield table
    done.set()
    resolver._name.cache_clear()


def test_a_connection_follows_its_name_while_other_lookups_hang(hosts):
    async def run(context):
        old, new = context.socket(zmq.ROUTER), context.socket(zmq.ROUTER)
        port = old.bind_to_random_port("tcp://127.0.0.1")
        new.set(zmq.IPV6, 1)
        new.bind(f"tcp://[::1]:{port}")
        sockets = ClientSockets(context, asyncio.get_running_loop(), lambda: None)
        endpoint = f"tcp://node.test:{port}"
        try:
            for other in range(1, 41):  # more than a thread pool has workers
                sockets.connect(f"tcp://slow.test:{other}")
            sockets.connect(endpoint)
            sockets.send(endpoint, b"early")
            await eventually(lambda: not resolver.pending(endpoint), "the first lookup fails")
            hosts["node.test"] = ["127.0.0.1"]
            await eventually(lambda: old.poll(0), "the record appears")
            assert old.recv_multipart()[1] == b"early"
            hosts["node.test"] = ["127.0.0.2", "::1"]  # nothing listens on the first
            await eventually(lambda: [sockets.send(endpoint, b"x"), new.poll(0)][1], "it moves")
        finally:
            for each in (sockets, old, new):
                each.close()

    with zmq.Context() as context:
        asyncio.run(run(context))


def test_addresses_outlast_a_dns_outage_but_not_their_record(hosts, caplog):
    endpoint, hosts["node.test"] = "tcp://node.test:1", ["::1", "127.0.0.1"]
    until(lambda: resolver.addresses(endpoint), "it resolves")
    hosts["node.test"] = socket.EAI_AGAIN
    until(lambda: resolver.addresses(endpoint) and "node.test:1" in caplog.text, "a warning")
    assert resolver.addresses(endpoint) == ("tcp://127.0.0.1:1", "tcp://[::1]:1")
    del hosts["node.test"]
    until(lambda: not resolver.addresses(endpoint), "it is forgotten")
    assert caplog.text.count("node.test:1") == 1
