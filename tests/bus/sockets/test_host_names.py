"""Connections by host name, against a fake resolver and loopback addresses."""

import asyncio
import multiprocessing
import socket
import threading

import pytest
import zmq

from coterie.bus.client_sockets import ClientSockets
from coterie.bus.connections import reconnect
from coterie.bus.node_sockets import NodeSockets
from coterie.bus.zeromq import resolver
from coterie.nodes.admin.probe import NodeProbe
from coterie.protocols.session.messages import Locate

from support.processes import eventually, until


@pytest.fixture
def hosts(monkeypatch):
    """Addresses or a resolver error by name. A lookup of slow.test hangs."""
    table, done = {}, threading.Event()

    def getaddrinfo(host, port, **options):
        if host == "slow.test" or table.get(host) == "hangs":
            done.wait()
        if host == "late.test":
            done.wait(0.2)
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


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_fork_during_a_dns_outage_keeps_the_addresses_and_looks_up_again(hosts):
    endpoint, hosts["node.test"] = "tcp://node.test:1", ["127.0.0.1"]
    until(lambda: resolver.addresses(endpoint) and not resolver.pending(endpoint), "it resolves")
    hosts["node.test"] = "hangs"
    until(lambda: resolver.addresses(endpoint) and resolver.pending(endpoint), "a lookup hangs")

    def in_child():
        hosts["node.test"] = socket.EAI_AGAIN
        assert resolver.addresses(endpoint) == ("tcp://127.0.0.1:1",)
        hosts["node.test"] = ["127.0.0.2"]
        until(lambda: resolver.addresses(endpoint) == ("tcp://127.0.0.2:1",), "DNS is back")

    child = multiprocessing.get_context("fork").Process(target=in_child)
    child.start()
    child.join()
    hosts["node.test"] = ["127.0.0.1"]
    assert child.exitcode == 0


@pytest.mark.slow
def test_a_command_waits_for_its_first_address(hosts):
    hosts["late.test"] = ["127.0.0.1"]
    with NodeProbe() as probe, socket.create_server(("127.0.0.1", 0)) as server:
        late = f"tcp://late.test:{server.getsockname()[1]}"
        probe.request(["tcp://slow.test:1", late], Locate(), timeout_s=0.01)
        assert resolver.addresses(late)


def test_frames_for_another_node_are_dropped(hosts):
    hosts["b.test"] = hosts["c.test"] = ["127.0.0.1"]

    async def run(context):
        loop = asyncio.get_running_loop()
        ports = dict.fromkeys(("clients", "peers", "publish"), "tcp://127.0.0.1:*")
        a, c = (NodeSockets(context, loop, lambda: None, name=name, **ports) for name in "ac")
        received = set()

        def both_arrived():
            for name in "bc":
                a.send_peer(name, name.encode())
            received.update(frame for _, frame in c.receive_peers(100))
            return b"b" in received or (received and c.counters["wrong_node"])

        try:
            for name in "bc":
                endpoint = c.peers_endpoint.replace("127.0.0.1", f"{name}.test")
                a.connect_peer(name, endpoint, c.publish_endpoint)
            await eventually(both_arrived, "frames arrive on both connections")
            assert received == {b"c"}
        finally:
            a.close()
            c.close()

    with zmq.Context() as context:
        asyncio.run(run(context))
