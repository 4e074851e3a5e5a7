"""Who can connect to a node's sockets, and how much one connection can make it hold."""

import asyncio
import contextlib
import dataclasses
import itertools
import random
import socket
import sys
import time

import pytest
import zmq

from coterie.bus.client_sockets import ClientSockets
from coterie.bus.limits import send_limit
from coterie.bus.node_sockets import NodeSockets
from coterie.bus.security.credentials import DENIALS
from coterie.bus.zeromq.monitor import HANDSHAKE_FAILED, close_events, open_events, read_event
from coterie.clients.config import key_files as keys
from coterie.protocols.raft.joining.member_keys import Trusted

from support.processes import eventually

FREE = "tcp://127.0.0.1:*"
NODE, ADMIN = keys.new_cluster()
USER, STRANGER, FOREIGN = ADMIN.issue("web"), ADMIN.issue("stranger"), keys.new_cluster()[0]
MIB = bytes(1 << 20)

linux = pytest.mark.skipif(sys.platform != "linux", reason="needs TCP_INFO")


class Rig:
    """A node's sockets, and plain ZeroMQ sockets that connect to them."""

    def __init__(self, directory, stack):
        self.directory, self.stack, self.loop = directory, stack, asyncio.get_running_loop()
        self.context = stack.enter_context(zmq.Context())
        self.node = self.listen(NODE)
        self.node.access.is_user = lambda key: key == USER.public

    def file(self, key):
        path = self.directory / f"{len(list(self.directory.iterdir()))}.key"
        keys.save(path, key)
        return keys.KeyFile(path)

    def listen(self, key, name=""):
        context = self.stack.enter_context(zmq.Context())
        ports = {"clients": FREE, "peers": FREE, "publish": FREE}
        file = key and self.file(key)
        node = NodeSockets(context, self.loop, lambda: None, **ports, keys=file, name=name)
        self.stack.callback(node.close)
        return node

    def client(self, key, *endpoints):
        causes = []
        file = key and self.file(key)
        client = ClientSockets(self.context, self.loop, lambda: None, file, causes.append)
        self.stack.callback(client.close)
        for endpoint in endpoints:
            client.connect(endpoint)
        return client, causes

    async def connect(self, key, port="clients", **options):
        """Returns the socket, or None if the handshake fails."""
        raw = self.context.socket(zmq.XSUB if port == "publish" else zmq.DEALER)
        self.stack.callback(raw.close, 0)
        if key:
            raw.curve_secretkey, raw.curve_publickey = key.secret.encode(), key.public.encode()
            raw.curve_serverkey = key.cluster[0].encode()
        for name, value in {"reconnect_ivl": 1 << 30, **options}.items():
            setattr(raw, name, value)
        events = open_events(raw, HANDSHAKE_FAILED | zmq.EVENT_HANDSHAKE_SUCCEEDED)
        self.stack.callback(close_events, raw, events)
        raw.connect(getattr(self.node, f"{port}_endpoint"))
        await eventually(lambda: events.poll(0), "the end of the handshake")
        return raw if read_event(events)[0] == zmq.EVENT_HANDSHAKE_SUCCEEDED else None

    async def receive(self, count=1):
        found = []
        await eventually(
            lambda: found.extend(self.node.receive_clients(8)) or len(found) >= count, "frames"
        )
        return found

    async def checked(self, times=1):
        """Wait until the message limits have been checked."""
        for _ in range(times):
            checks = self.node.limit_checks
            checks._due_cpu_s = -1.0
            await eventually(lambda checks=checks: checks._due_cpu_s != -1.0, "a check")

    async def assert_serves(self, raw):
        raw.send(b"request")
        ((route, frame),) = await self.receive()
        assert frame == b"request" and self.node.send_client(route, b"response")
        await eventually(lambda: raw.poll(0), "the response")
        assert raw.recv() == b"response"
        return self.node.key_of(route)


def with_rig(test):
    async def main(directory):
        with contextlib.ExitStack() as stack:
            await test(Rig(directory, stack))

    def run(tmp_path):
        asyncio.run(main(tmp_path))

    return run


@with_rig
async def test_each_port_admits_only_its_keys(rig):
    for port, admitted in ("clients", [NODE, ADMIN, USER]), ("peers", [NODE]), ("publish", [NODE]):
        tried = None, FOREIGN, STRANGER, NODE, ADMIN, USER
        assert [key for key in tried if await rig.connect(key, port)] == admitted


@with_rig
async def test_a_failing_or_stalled_handler_admits_nobody(rig):
    connected = await rig.connect(USER)
    rig.node.access.is_user = lambda key: 1 / 0
    assert not await rig.connect(USER)
    assert await rig.connect(ADMIN)
    rig.loop.remove_reader(rig.node.access._raw.fileno())
    assert not await rig.connect(ADMIN, handshake_ivl=100)
    await rig.assert_serves(connected)


@with_rig
async def test_a_routing_id_gives_neither_responses_nor_identity(rig):
    first = await rig.connect(ADMIN, routing_id=b"same")
    assert await rig.assert_serves(first) == ADMIN.public
    second = await rig.connect(USER, routing_id=b"same")
    assert await rig.assert_serves(first) == ADMIN.public and not second.poll(0)
    third = await rig.connect(USER, routing_id=ADMIN.public.encode())
    assert await rig.assert_serves(third) == USER.public


@with_rig
async def test_a_withdrawn_admin_key_is_disconnected(rig):
    admin = await rig.connect(ADMIN)
    admin.send(b"unread")
    await eventually(rig.node.pending, "the frame")
    keys.save(rig.node.credentials.keys, dataclasses.replace(NODE, admins=()), replace=True)
    assert rig.node.reload_keys()
    user = await rig.connect(USER, reconnect_ivl=10) or await rig.connect(USER, reconnect_ivl=10)
    assert not await rig.connect(ADMIN)
    assert await rig.assert_serves(user) == USER.public


@with_rig
async def test_a_peer_that_reopens_its_listeners_still_has_an_old_connection(rig):
    rotating = dataclasses.replace(NODE, cluster=(*NODE.cluster, FOREIGN.public))
    peer = rig.listen(rotating, "peer")
    rig.node.connect_peer("peer", peer.peers_endpoint, peer.publish_endpoint)
    peer.connect_peer("node", rig.node.peers_endpoint, rig.node.publish_endpoint)
    await eventually(lambda: peer.send_peer("node", b"x") and rig.node.receive_peers(9), "a frame")
    await eventually(lambda: rig.node.peer_connection_age_s("peer"), "our connection")
    heard_at = time.monotonic()
    keys.save(peer.credentials.keys, NODE, replace=True)
    assert peer.reload_keys()

    def reconnected():
        silent_s = time.monotonic() - heard_at
        assert rig.node.oldest_connection_age_s("peer") >= silent_s
        return (rig.node.peer_connection_age_s("peer") or silent_s) < silent_s

    await eventually(reconnected, "a new connection")
    assert rig.node.oldest_connection_age_s("other") is None
    peer.close()
    await eventually(lambda: rig.node.oldest_connection_age_s("peer") is None, "the end of both")


@with_rig
async def test_a_node_ignores_a_peer_without_the_cluster_key(rig):
    others = rig.listen(FOREIGN), rig.listen(None)
    for name, other in zip("ab", others, strict=True):
        rig.node.connect_peer(name, other.peers_endpoint, other.publish_endpoint)

    def refused():
        for name, other in zip("ab", others, strict=True):
            other.publish(b"topic", b"invalidation")
            assert not rig.node.send_peer(name, b"entry") and not rig.node.receive_published(1)
        return len(rig.node.credentials.refusals) == 4

    await eventually(refused, "four refusals")


@with_rig
async def test_a_client_learns_why_it_is_refused(rig):
    for key, node, text in (
        (None, rig.node, "requires a key"),
        (STRANGER, rig.node, "does not accept the key"),
        (FOREIGN, rig.node, "has another cluster key"),
        (USER, rig.listen(None), "runs without keys"),
    ):
        client, causes = rig.client(key, node.clients_endpoint)
        client.send(node.clients_endpoint, b"request")
        await eventually(causes.copy, text)
        assert text in causes[0] and not node.receive_clients(1)


@with_rig
async def test_a_refusal_is_found_behind_a_name_with_a_dead_address(rig):
    unused = rig.stack.enter_context(socket.socket())
    unused.bind(("127.0.0.1", 0))
    both = itertools.cycle(
        [rig.node.clients_endpoint, f"tcp://127.0.0.1:{unused.getsockname()[1]}"]
    )
    patch = rig.stack.enter_context(pytest.MonkeyPatch.context())
    patch.setattr("coterie.bus.zeromq.resolver.addresses", lambda _: [next(both)])
    _, causes = rig.client(None, "tcp://node.invalid:1")
    await eventually(causes.copy, "the refusal")
    assert "requires a key" in causes[0]


@with_rig
async def test_outages_and_one_refusing_node_are_no_refusal(rig):
    attempts = []
    rig.node.access.is_user = attempts.append  # None: not caught up
    proxy = await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1")
    rig.stack.callback(proxy.close)
    closing = f"tcp://127.0.0.1:{proxy.sockets[0].getsockname()[1]}"
    own = rig.node.clients_endpoint
    rotating = dataclasses.replace(ADMIN, cluster=(FOREIGN.public, NODE.public))
    clients = [
        rig.client(USER, closing),
        rig.client(None, closing),
        rig.client(USER, own),
        rig.client(ADMIN, own, rig.listen(None).clients_endpoint),
        rig.client(rotating, own),
    ]
    await eventually(lambda: len(attempts) >= 5 and clients[-1][0].connected(own), "attempts")
    assert [causes for _, causes in clients] == [[]] * 5


@pytest.mark.slow
@with_rig
async def test_a_full_node_that_cannot_drop_syns_is_no_refusal(rig):
    async def greet_and_close(_, writer):
        attempts.append(
            writer.write(b"\xff" + bytes(8) + b"\x7f\x03\x01" + b"CURVE".ljust(52, b"\0"))
        )
        writer.write_eof()
        rig.stack.callback(writer.close)

    attempts = []
    full = await asyncio.start_server(greet_and_close, "127.0.0.1")
    rig.stack.callback(full.close)
    _, causes = rig.client(USER, f"tcp://127.0.0.1:{full.sockets[0].getsockname()[1]}")
    await eventually(lambda: len(attempts) >= 9 or causes, "attempts")
    assert not causes


@with_rig
async def test_recorded_traffic_is_unreadable_and_cannot_be_replayed(rig):
    address = "127.0.0.1", int(rig.node.clients_endpoint.rpartition(":")[2])
    sent, received = bytearray(), bytearray()

    async def copy(reader, writer, record):
        rig.stack.callback(writer.close)
        while data := await reader.read(4096):
            record += data
            writer.write(data)

    async def relay(reader, writer):
        back, forth = await asyncio.open_connection(*address)
        await asyncio.gather(copy(reader, forth, sent), copy(back, writer, received))

    proxy = await asyncio.start_server(relay, "127.0.0.1")
    rig.stack.callback(proxy.close)
    rig.node.clients_endpoint = f"tcp://127.0.0.1:{proxy.sockets[0].getsockname()[1]}"
    await rig.assert_serves(await rig.connect(USER))
    assert b"CURVE" in sent and b"request" not in sent and b"response" not in received
    reader, writer = await asyncio.open_connection(*address)
    writer.write(sent)
    with contextlib.closing(writer), contextlib.suppress(ConnectionError):
        await reader.read()
    assert not rig.node.receive_clients(1)


@pytest.mark.slow
@with_rig
async def test_silent_connections_and_garbage_are_dropped(rig):
    user = await rig.connect(USER)
    garbage = [b"GET / HTTP/1.1\r\n\r\n", random.Random(1).randbytes(4096), *[b""] * 50]
    for listener in rig.node._listeners:
        for data in garbage:
            address = "127.0.0.1", listener.endpoint.rpartition(":")[2]
            rig.stack.enter_context(socket.create_connection(address)).sendall(data)
    await rig.assert_serves(user)
    await eventually(
        lambda: sum(len(one.socket.monitor.connections()) for one in rig.node._listeners) == 1,
        "the handshake timeout",
    )
    await rig.assert_serves(user)


async def abort_at_end(reader, writer):
    """A writer that faces a zero window may get no reset for minutes."""
    with contextlib.suppress(ConnectionError):
        await reader.read()
    writer.transport.abort()


@linux
@with_rig
async def test_a_message_without_end_closes_only_its_connection(rig):
    rig.node = rig.listen(None)
    other = await rig.connect(None)
    parts = (b"\x01\xff" + bytes(255)) * 2048
    for listener, kind in zip(rig.node._listeners, (b"DEALER", b"DEALER", b"SUB"), strict=True):
        port = listener.endpoint.rpartition(":")[2]
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(b"\xff" + bytes(8) + b"\x7f\x03\x01" + b"NULL".ljust(52, b"\0"))
        await reader.readuntil(b"READY")
        ready = b"\x05READY\x0bSocket-Type" + len(kind).to_bytes(4) + kind
        writer.write(bytes([4, len(ready)]) + ready)
        ended = asyncio.create_task(abort_at_end(reader, writer))
        with contextlib.closing(writer), pytest.raises(ConnectionError):
            for _ in range(128):  # 64 MiB
                writer.write(parts)
                await writer.drain()
                await rig.checked()
        await ended
    assert rig.node.counters["message_too_long"] >= 3
    await rig.assert_serves(other)


@linux
@with_rig
async def test_a_client_that_does_not_read_gets_a_bounded_backlog(rig):
    rig.stack.enter_context(pytest.MonkeyPatch.context()).setattr(
        send_limit, "BACKLOG_BYTES", 2**21
    )
    rig.node = rig.listen(None)
    with rig.context.socket(zmq.DEALER) as raw:
        raw.linger, raw.rcvhwm, raw.rcvbuf = 0, 1, 2**16
        raw.connect(rig.node.clients_endpoint)
        raw.send(b"request")
        ((route, _),) = await rig.receive()
        # Two fit the reserve. More do only if the other end's I/O thread has run meanwhile.
        assert 2 <= sum(rig.node.send_client(route, MIB) for _ in range(50)) < 10
        assert rig.node.send_client(route, b"small")

        def has_room():
            if raw.poll(0):
                raw.recv()
            return rig.node.send_client(route, MIB)

        await eventually(has_room, "it has caught up")


@with_rig
async def test_the_backlog_is_bounded_and_ends_where_the_kernel_counts_no_bytes(rig):
    patch = rig.stack.enter_context(pytest.MonkeyPatch.context())
    patch.setattr(send_limit, "BACKLOG_BYTES", 2**21)
    patch.setattr(send_limit, "bytes_acked", lambda _: 0)
    rig.node = rig.listen(None)
    with rig.context.socket(zmq.DEALER) as raw:
        raw.linger, raw.rcvhwm, raw.rcvbuf, raw.rcvtimeo = 0, 1, 2**16, 10_000
        raw.connect(rig.node.clients_endpoint)
        raw.send(b"request")
        ((route, _),) = await rig.receive()
        for _ in range(20):
            assert rig.node.send_client(route, MIB) and raw.recv() == MIB
        sent = []

        def is_refused():
            sent.append(rig.node.send_client(route, MIB))
            return not sent[-1]

        await eventually(is_refused, "it is behind")
        assert len(sent) < 50
        for _ in sent[:-1]:
            raw.recv()
        assert rig.node.send_client(route, MIB)


@linux
@with_rig
async def test_responses_that_libzmq_refuses_do_not_count_as_backlog(rig):
    rig.node, routes = rig.listen(None), {}
    rig.node.track_clients(routes.__setitem__, lambda _: None)
    await rig.assert_serves(await rig.connect(None))
    (route,) = routes
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(rig.node._client_router, "send_to", lambda *_: False)  # its queue is full
        assert not any(rig.node.send_client(route, MIB) for _ in range(200))
    assert rig.node.send_client(route, MIB)


@pytest.mark.slow
@linux
@with_rig
async def test_a_backlog_of_complete_messages_is_kept(rig):
    user = await rig.connect(USER)
    for count in 3, 20, 20:
        for _ in range(count):
            user.send(MIB, copy=False)
        await rig.checked(4)
    assert len(await rig.receive(43)) == 43
    await rig.checked(2)
    await rig.assert_serves(user)


A, B = NODE.for_node("a"), NODE.for_node("b")


def own(keys):
    """A node's own key, for `Rig.connect`."""
    return dataclasses.replace(keys, secret=keys.own_secret)


def trusting(*nodes, shared=False):
    names = {node.own_public: node.name for node in nodes}
    return Trusted(names, list(names.values()), shared)


@with_rig
async def test_only_the_keys_of_members_open_a_port(rig):
    rig.node.trust(trusting(A))
    for port in "clients", "peers", "publish":
        tried = NODE, own(A), own(B)
        assert [key for key in tried if await rig.connect(key, port)] == [own(A)]


@with_rig
async def test_a_node_without_a_list_opens_only_its_peer_port_and_only_until_it_has_one(rig):
    rig.node.trust(Trusted({}, (), shared=False, awaits_list=True))
    ports = "clients", "peers", "publish"
    tried = [(key, port) for key in (NODE, own(B)) for port in ports]
    assert [one for one in tried if await rig.connect(*one)] == [(NODE, "peers")]
    assert rig.node.access.node_of(NODE.public) is None  # so it has no role, and cannot relay
    rig.node.trust(trusting(A))
    await eventually(lambda: not rig.node.connections()["peers"], "the disconnection")


@with_rig
async def test_the_cluster_key_reaches_a_single_node_only_until_it_grows(rig):
    rig.node.trust(trusting(A)._replace(hears_claims=True))
    ports = "clients", "peers", "publish"
    assert [port for port in ports if await rig.connect(NODE, port)] == ["peers"]
    assert rig.node.access.node_of(NODE.public) is None
    assert not any(rig.node.access.may_act_as(NODE.public, node) for node in "ab")
    rig.node.trust(trusting(A, B))
    await eventually(lambda: not rig.node.connections()["peers"], "the disconnection")


@with_rig
async def test_a_revoked_key_loses_its_open_connections(rig):
    rig.node.trust(trusting(A, B))
    user, staying, removed = [await rig.connect(key) for key in (USER, own(A), own(B))]
    for raw in user, staying, removed:
        await rig.assert_serves(raw)
    for key in A, B:
        (await rig.connect(own(key), "peers")).send(b"frame")
        await eventually(lambda: rig.node.receive_peers(1), "the frame")
    for port in "clients", "peers", "publish":
        assert await rig.connect(own(B), port)  # these have sent nothing
    rig.node.trust(trusting(A))
    left = {"clients": 2, "peers": 1, "publish": 0}
    await eventually(lambda: rig.node.connections() == left, "the disconnections")
    for raw in user, staying:
        await rig.assert_serves(raw)


@with_rig
async def test_a_node_uses_the_cluster_key_until_its_own_is_listed(rig):
    rig.node.trust(trusting(shared=True))
    peer = rig.listen(A, "a")
    peer.connect_peer("node", rig.node.peers_endpoint, rig.node.publish_endpoint)

    async def route():
        found = []

        def arrives():
            peer.send_peer("node", b"frame")
            found.extend(rig.node.receive_peers(99))
            return found

        await eventually(arrives, "a frame")
        return found[-1][0]

    first = await route()
    assert rig.node.key_of(first) == NODE.public and rig.node.is_from(first, "a")
    rig.node.trust(trusting(A, shared=True))
    assert not rig.node.is_from(first, "a")
    async with asyncio.timeout(30):
        while (second := await route()) == first:
            pass
    assert rig.node.access.node_of(rig.node.key_of(second)) == "a"
    rig.node.trust(trusting(A, B, shared=True))
    assert rig.node.is_from(second, "a") and not rig.node.is_from(second, "b")


@with_rig
async def test_only_a_node_that_is_current_denies_a_peer(rig):
    rig.node.trust(trusting(A))
    asked = []
    rig.node.access.is_current = lambda: asked.append(1)
    peer = rig.listen(B, "b")
    peer.connect_peer("node", rig.node.peers_endpoint, rig.node.publish_endpoint)
    await eventually(lambda: len(asked) > 2 * DENIALS, "attempts")
    assert not peer.credentials.is_denied()
    rig.node.access.is_current = lambda: True
    await eventually(peer.credentials.is_denied, "the denial")
    assert all(B.own_public in text for text in peer.credentials.refusals.values())
    peer.disconnect_peer("node")
    assert not peer.credentials.refusals
