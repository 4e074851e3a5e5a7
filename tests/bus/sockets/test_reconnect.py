"""Every socket recovers from a faulty other end. A regression may abort: run `pytest -s`."""

import asyncio
import contextlib
import errno
import select
import socket
import struct
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
import zmq

from coterie.bus import node_sockets
from coterie.bus.client_sockets import ClientSockets
from coterie.bus.connections import reconnect
from coterie.bus.node_sockets import NodeSockets
from coterie.bus.zeromq import descriptors
from coterie.nodes.admin import probe as probes
from coterie.protocols.session.messages import Locate

from support.processes import DEADLINE_S, eventually

FREE = "tcp://127.0.0.1:*"
MESSAGE, PART, PING = b"\0\x01t", b"\x01\x01t", b"\x04\x07\x04PING\0\0"
OUTGOING = ["client dealer", "client sub", "peer dealer", "peer sub"]
INCOMING = ["clients", "peers", "publish"]

pytestmark = pytest.mark.skipif(not hasattr(select, "epoll"), reason="needs Linux TCP behaviour")


def listen():
    server = socket.create_server(("127.0.0.1", 0))
    server.settimeout(DEADLINE_S)
    return server, f"tcp://127.0.0.1:{server.getsockname()[1]}"


def handshake(connection, kind):
    """ZMTP 3.1 with the NULL mechanism."""
    connection.settimeout(DEADLINE_S)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    connection.sendall(b"\xff" + bytes(8) + b"\x7f\x03\x01" + b"NULL".ljust(52, b"\0"))
    read_until(connection, b"READY")
    ready = b"\x05READY\x0bSocket-Type" + struct.pack(">I", len(kind)) + kind
    connection.sendall(bytes([4, len(ready)]) + ready)


def read_until(connection, marker):
    data = b""
    while marker not in data:
        chunk = connection.recv(4096)
        assert chunk
        data += chunk


def deliver(connection, data, then=b""):
    """Send, and wait until libzmq has queued `data`."""
    connection.sendall(data + PING + then)
    read_until(connection, b"PONG")


def reset(connection):
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    connection.close()


class Rig:
    """One of our sockets, and plain TCP connections as its other end."""

    def __init__(self, role, stack):
        self.role, self.stack = role, stack
        self.server, self.endpoint = listen()
        unused, silent = listen()
        context = zmq.Context()
        for resource in (self.server, unused, context):
            stack.enter_context(resource)
        common = context, asyncio.get_running_loop(), lambda: None
        if role.startswith("client "):
            self.sockets = sockets = ClientSockets(*common)
        else:
            self.sockets = sockets = NodeSockets(*common, clients=FREE, peers=FREE, publish=FREE)
        stack.callback(sockets.close)
        if role == "client dealer":
            sockets.connect(self.endpoint)
        elif role == "client sub":
            sockets.listen({self.endpoint: None}, {b"t": None})
        elif role == "peer dealer":
            sockets.connect_peer("other", self.endpoint, silent)
            sockets._peers["other"].express._endpoint = silent  # The rig accepts one at a time.
        elif role == "peer sub":
            sockets.connect_peer("other", silent, self.endpoint)
        else:
            self.endpoint = getattr(sockets, f"{role}_endpoint")
        (self.link,) = (s for s in sockets._sockets if self.serves(s))

    def serves(self, link):
        return link.raw.last_endpoint == self.endpoint.encode()

    async def connection(self, kind=None):
        if self.role in OUTGOING:
            await eventually(lambda: select.select([self.server], [], [], 0)[0], "a connection")
            connection = self.server.accept()[0]
        else:
            await eventually(lambda: self.serves(self.link), "the port bound")
            connection = socket.create_connection(("127.0.0.1", self.endpoint.split(":")[2]))
        matching = {zmq.SUB: b"PUB", zmq.XPUB: b"SUB"}.get(self.link.raw.type, b"DEALER")
        handshake(self.stack.enter_context(connection), kind or matching)
        return connection

    async def assert_works(self, connection=None):
        connection = connection or await self.connection()
        if self.role == "publish":
            deliver(connection, b"\0\x01\x01")

            def published():
                self.link.poll()
                assert self.sockets.publish(b"t", b"works")
                return select.select([connection], [], [], 0)[0]

            # The PONG can leave before the socket has the subscription, and until then it drops.
            await eventually(published, "a publication")
            read_until(connection, b"works")
        elif self.role == "peer dealer":
            await eventually(lambda: self.sockets.send_peer("other", b"works"), "a send")
            read_until(connection, b"works")
        else:
            connection.sendall(PART + b"\0\x05works")
            await eventually(lambda: b"works" in dict(self.link.receive(9999)).values(), "input")


def run(role, test):
    failures = []

    async def main():
        asyncio.get_running_loop().set_exception_handler(lambda _, error: failures.append(error))
        with contextlib.ExitStack() as stack:
            await test(Rig(role, stack))

    asyncio.run(main())
    assert not failures


@pytest.mark.parametrize("role", OUTGOING)
def test_reconnects_after_protocol_errors(role):
    async def test(rig):
        await rig.connection(b"PUSH")
        # A failed handshake is followed by a request for the greeting, to find the cause.
        await eventually(lambda: select.select([rig.server], [], [], 0)[0], "that request")
        rig.server.accept()[0].close()
        (await rig.connection()).sendall(b"\x02" + struct.pack(">Q", 1 << 40))  # oversized
        await rig.assert_works()

    run(role, test)


@pytest.mark.parametrize("role", OUTGOING + INCOMING)
def test_survives_a_reset_with_messages_half_read_and_half_sent(role):
    async def test(rig):
        connection = await rig.connection()
        deliver(connection, PART * 300 + MESSAGE + PART)
        await eventually(lambda: rig.link.receive(1) or rig.sockets.counters, "the first part")
        reset(connection)
        await rig.assert_works()

    run(role, test)


@pytest.mark.parametrize("role", [*OUTGOING, "clients", "peers"])
def test_survives_a_reset_with_a_heartbeat_behind_a_full_queue(role):
    async def test(rig):
        connection, raw = await rig.connection(), rig.link.raw
        deliver(connection, MESSAGE * (raw.rcvhwm - 1))
        deliver(connection, b"", then=MESSAGE * 10 + PING)
        reset(connection)
        while time.monotonic() < rig.link.monitor.check_at:
            time.sleep(0.002)  # noqa: ASYNC251 (the loop stays blocked until the next check)
        rig.link.needs_poll = True
        assert rig.link.receive(20_000) == []
        await eventually(lambda: raw.closed, "the socket replaced")
        await rig.assert_works()
        assert rig.sockets.counters["socket_replaced"] == 1

    run(role, test)


def test_publisher_survives_a_reset_with_a_heartbeat_behind_many_messages():
    async def test(rig):
        connection = await rig.connection()
        deliver(connection, MESSAGE * 2000)
        reset(connection)
        await rig.assert_works()

    run("publish", test)


def test_ordinary_resets_leave_other_connections_open(monkeypatch):
    monkeypatch.setattr("coterie.bus.zeromq.monitor.STUCK_S", DEADLINE_S)

    async def test(rig):
        bystander = await rig.connection()
        for _ in range(50):
            reset(await rig.connection())
            assert rig.link.monitor.check()
        await rig.assert_works(bystander)

    run("clients", test)


def test_reconnects_once_descriptors_are_free_again(monkeypatch):
    def exhausted(*_):
        raise zmq.ZMQError(errno.EMFILE)

    async def test(rig):
        reset(await rig.connection())
        monkeypatch.setattr(zmq.Context, "socket", exhausted)
        await eventually(lambda: rig.sockets.counters["no_descriptor"], "a failed attempt")
        monkeypatch.undo()
        await rig.assert_works()

    run("client dealer", test)


def test_probe_hangs_up_on_a_multipart_response():
    server, endpoint = listen()
    with server, probes.NodeProbe() as probe, ThreadPoolExecutor() as pool:
        requested = pool.submit(probe.request, [endpoint], Locate(), timeout_s=2 * DEADLINE_S)
        with server.accept()[0] as connection:
            handshake(connection, b"ROUTER")
            connection.sendall(PART * 300 + MESSAGE)
            assert requested.result(DEADLINE_S) == {}


@pytest.mark.slow
def test_probe_recreates_a_socket_after_a_protocol_error():
    server, endpoint = listen()
    with server, probes.NodeProbe() as probe:
        first = probe._socket(endpoint)
        with server.accept()[0] as connection:
            handshake(connection, b"PUB")
            asyncio.run(eventually(lambda: probe._socket(endpoint) is not first, "a new socket"))
        server.accept()[0].close()


def test_the_clients_of_a_process_take_turns_at_a_dead_node(monkeypatch):
    monkeypatch.setattr(reconnect, "monotonic", lambda: 1_000.0)  # the first turn never ends
    monkeypatch.setattr(reconnect, "_unreachable", reconnect._Unreachable())
    retries, attempts = [], []
    for name, calls in (("_retry", retries), ("_reconnect", attempts)):

        def spy(connector, calls=calls, method=getattr(reconnect.Connector, name)):  # noqa: B008
            calls.append(connector.endpoint)
            method(connector)

        monkeypatch.setattr(reconnect.Connector, name, spy)

    async def test(rig):
        dead = rig.stack.enter_context(socket.socket())
        dead.bind(("127.0.0.1", 0))
        endpoint = f"tcp://127.0.0.1:{dead.getsockname()[1]}"
        for _ in range(5):
            client = ClientSockets(rig.sockets._context, rig.sockets.loop, lambda: None)
            rig.stack.callback(client.close)
            client.connect(endpoint)
        await eventually(lambda: retries.count(endpoint) >= 10, "retries")
        assert attempts.count(endpoint) == 1

    run("client dealer", test)


def test_turns_at_a_dead_node_become_rarer(monkeypatch):
    unreachable, turns = reconnect._Unreachable(), []
    for now in (step / 100 for step in range(1_000)):
        monkeypatch.setattr(reconnect, "monotonic", lambda now=now: now)
        unreachable.record("dead", reached=False)
        turns += [now] * unreachable.take_turn("dead")
    assert turns[1] < reconnect.RETRY_MIN_S and sum(turn >= 5 for turn in turns) in (38, 39, 40)
    # A restarted node must hear from its peers as soon as ever.
    assert unreachable.PAUSE_MAX_S < 0.75 * node_sockets.PEER_RETRY_MAX_S


def test_a_client_that_is_short_of_descriptors_does_not_subscribe(monkeypatch):
    async def test(rig):
        monkeypatch.setattr(descriptors, "lowest_free", lambda: descriptors.limit() * 3 // 4)
        rig.sockets.listen({rig.endpoint: None}, {b"t": None})
        assert rig.sockets._sockets == [rig.link]

    run("client dealer", test)
