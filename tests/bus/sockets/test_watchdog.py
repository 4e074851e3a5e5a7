"""Connections through a proxy that accepts bytes and forwards none, or forwards them slowly."""

import asyncio
import contextlib
from functools import partial
from unittest import mock

import pytest
import zmq

import coterie
from coterie.bus.client_sockets import ClientSockets
from coterie.bus.liveness import failover, peer_link, watchdog
from coterie.bus.node_sockets import NodeSockets

from support.clusters import new_cluster
from support.processes import eventually

pytestmark = pytest.mark.slow

FREE = "tcp://127.0.0.1:*"
LIMIT_S = 0.4


@pytest.fixture(autouse=True)
def short_limits(monkeypatch):
    monkeypatch.setattr(watchdog, "CHECK_S", LIMIT_S / 30)
    monkeypatch.setattr(failover, "TICK_S", LIMIT_S / 30)
    monkeypatch.setattr(watchdog, "PROBE_S", LIMIT_S / 5)
    monkeypatch.setattr(watchdog, "SILENCE_S", LIMIT_S)
    monkeypatch.setattr(peer_link, "ACK_S", LIMIT_S / 10)


class Proxy:
    def __init__(self, target):
        self.port = int(target.rpartition(":")[2])
        self.connections = self.stuck = self.bytes = 0
        self.tasks = []  # the loop holds them only weakly
        self.slow = False
        """Whether it forwards only 1,000 bytes per 8 ms."""

    def stick(self):
        """Existing connections forward nothing more, not even their end."""
        self.stuck = self.connections

    async def serve(self, reader, writer):
        self.tasks.append(asyncio.current_task())
        self.connections = number = self.connections + 1
        from_target, to_target = await asyncio.open_connection("127.0.0.1", self.port)
        pump = partial(self.pump, number)
        with contextlib.suppress(asyncio.CancelledError, OSError):
            await asyncio.gather(pump(reader, to_target), pump(from_target, writer))
        writer.close(), to_target.close()

    async def pump(self, number, reader, writer):
        while data := await reader.read(1_000):
            self.bytes += len(data)
            if number > self.stuck:
                writer.write(data)
            if self.slow:
                await asyncio.sleep(0.008)


class Rig:
    def __init__(self, stack):
        self.stack, self.loop = stack, asyncio.get_running_loop()
        self.requests, self.responses, self.published, self.probes = [], [], [], []
        self.lost = []
        self.respond = lambda request: request

    async def proxy(self, target):
        proxy = Proxy(target)
        server = await asyncio.start_server(proxy.serve, "127.0.0.1", 0)
        self.stack.callback(server.close)
        proxy.endpoint = f"tcp://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        return proxy

    def start(self, kind, turn, **options):
        context = self.stack.enter_context(zmq.Context())
        sockets = kind(context, self.loop, lambda: self.loop.call_soon(turn, sockets), **options)
        self.stack.callback(sockets.close)
        return sockets

    def node(self):
        def turn(node):
            self.requests += [frame for _, frame in node.receive_peers(999)]
            self.published += [one[1:] for one in node.receive_published(999)]
            for route, request in node.receive_clients(999):
                if response := self.respond(request):
                    node.send_client(route, response)

        endpoints = {"clients": FREE, "peers": FREE, "publish": FREE}
        return self.start(NodeSockets, turn, on_peer_lost=self.lost.append, **endpoints)

    async def client_and_node(self):
        def turn(client):
            self.responses += [frame for _, frame in client.receive(999)]
            self.published += client.receive_published(999)

        def probe(endpoint):
            self.probes.append(endpoint)
            client.send(endpoint, b"probe")

        node, client = self.node(), self.start(ClientSockets, turn, probe=probe)
        self.dealer = await self.proxy(node.clients_endpoint)
        self.sub = await self.proxy(node.publish_endpoint)
        client.connect(self.dealer.endpoint)
        client.listen({self.sub.endpoint: None}, {b"t": None})
        self.send = partial(client.send, self.dealer.endpoint)
        await self.works(node, self.responses, b"first")
        return client, node

    async def peers(self):
        sender, receiver = self.node(), self.node()
        self.dealer = await self.proxy(receiver.peers_endpoint)
        self.sub = await self.proxy(receiver.publish_endpoint)
        sender.connect_peer("receiver", self.dealer.endpoint, self.sub.endpoint)
        self.send = partial(sender.send_peer, "receiver")
        await self.works(receiver, self.requests, b"first")
        return sender, receiver

    async def acknowledged(self, link):
        """Keep sending, as a node does: a link may not read its input until it sends again."""
        with mock.patch.object(link._dealer, "expects", wraps=link._dealer.expects) as on_frame:
            await eventually(lambda: self.send(b"beat") and on_frame.called, "an acknowledgement")

    async def works(self, node, arrived, frame):
        def delivered():
            self.send(frame), node.publish(b"t", frame)
            return frame in arrived and (b"t", frame) in self.published

        await eventually(delivered, f"{frame} arrives on both connections")


def with_rig(test):
    async def main():
        with contextlib.ExitStack() as stack:
            await test(Rig(stack))

    def run():
        asyncio.run(main())

    return run


@with_rig
async def test_a_client_replaces_stuck_connections_every_time(rig):
    client, node = await rig.client_and_node()
    for frame in (b"second", b"third"):
        rig.dealer.stick(), rig.sub.stick()
        await rig.works(node, rig.responses, frame)
    assert client.counters["silent_connection"] >= 2


@with_rig
async def test_stuck_connections_are_replaced_together_and_a_sound_one_stays(rig):
    client, node = await rig.client_and_node()
    also_stuck, sound = [await rig.proxy(node.clients_endpoint) for _ in range(2)]
    for proxy in (also_stuck, sound):
        client.connect(proxy.endpoint)
        client.send(proxy.endpoint, proxy.endpoint.encode())
        await eventually(lambda proxy=proxy: proxy.endpoint.encode() in rig.responses, "an echo")
    rig.dealer.stick(), also_stuck.stick()
    rig.send(b"lost")
    await eventually(lambda: rig.probes, "a probe")
    client.send(also_stuck.endpoint, b"lost")
    await eventually(lambda: rig.dealer.connections == also_stuck.connections == 2, "new ones")
    assert client.counters["silent_connection"] == sound.connections == 1


@with_rig
async def test_a_large_frame_in_transit_is_not_dropped_with_a_stuck_connection(rig):
    client, node = await rig.client_and_node()
    busy = await rig.proxy(node.clients_endpoint)
    client.connect(busy.endpoint)
    client.send(busy.endpoint, b"small")
    await eventually(lambda: b"small" in rig.responses, "an echo")
    rig.dealer.stick(), busy.stick()
    client.send(busy.endpoint, bytes(1_000_000))
    monitor = client._links[busy.endpoint].socket.monitor
    rig.send(b"lost")
    await eventually(lambda: rig.dealer.connections == 2, "a new connection")
    assert client._links[busy.endpoint].socket.monitor is monitor
    assert busy.connections == 1


@with_rig
async def test_an_idle_client_sends_nothing_and_one_ignored_request_only_causes_a_probe(rig):
    client, _ = await rig.client_and_node()
    rig.respond = lambda request: request != b"ignored" and request
    rig.send(b"ignored"), rig.send(b"last")
    await eventually(lambda: b"last" in rig.responses, "earlier responses")
    rig.send(b"ignored")
    await eventually(lambda: b"probe" in rig.responses, "a probe")
    before, watched = rig.dealer.bytes, client._links[rig.dealer.endpoint].watchdog
    await eventually(lambda: watched._timer is None, "nothing is watched")
    assert (rig.dealer.connections, rig.dealer.bytes) == (1, before)


@pytest.mark.parametrize("large", ["request", "response"])
def test_a_large_frame_on_a_slow_link_is_not_cut_off(large):
    async def test(rig):
        await rig.client_and_node()
        rig.dealer.slow = True
        sizes = {"request": 1, "response": 1, large: 100_000}
        request, response = b"?" * sizes["request"], b"!" * sizes["response"]
        rig.respond = {b"earlier": b"answered", request: response}.get
        rig.send(b"earlier"), rig.send(request)
        await eventually(lambda: rig.send(b"keepalive") and response in rig.responses, large)
        assert rig.dealer.connections == 1

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(watchdog, "SLOWEST_BYTES_PER_S", 10_000)
        with_rig(test)()


def test_a_large_response_arrives_where_the_kernel_counts_no_bytes(monkeypatch):
    async def test(rig):
        client, _ = await rig.client_and_node()
        rig.dealer.slow = True
        response = bytes(100_000)
        rig.respond = {b"request": response}.get
        rig.send(b"request")

        def arrived():
            if rig.dealer.connections not in asked:  # as a client retries after a reconnect
                asked.add(rig.dealer.connections), rig.send(b"request")
            return rig.send(b"keepalive") and response in rig.responses

        asked = {1}
        await eventually(arrived, "the response")
        assert client.counters["silent_connection"]

    monkeypatch.setattr(watchdog, "bytes_read", lambda _: 0)
    with_rig(test)()


@with_rig
async def test_a_node_replaces_stuck_connections_to_a_peer(rig):
    sender, receiver = await rig.peers()
    for frame in (b"second", b"third"):
        await rig.acknowledged(sender._peers["receiver"])
        rig.dealer.stick(), rig.sub.stick()
        await rig.works(receiver, rig.requests, frame)


@with_rig
async def test_an_acknowledgement_stops_the_timer_of_a_peer_link(rig):
    sender, _ = await rig.peers()
    link = sender._peers["receiver"]
    await rig.acknowledged(link)
    rig.send(b"heartbeat")
    assert link._watchdog._timer is not None
    link._on_frame(peer_link.ACK)
    assert link._watchdog._timer is None


@with_rig
async def test_a_node_learns_at_once_that_a_peer_has_closed(rig):
    sender, receiver = rig.node(), rig.node()
    sender.connect_peer("receiver", receiver.peers_endpoint, receiver.publish_endpoint)
    await eventually(lambda: sender.peer_connection_age_s("receiver"), "a connection")
    assert rig.lost == []
    receiver.close()
    await eventually(lambda: rig.lost[:1] == ["receiver"], "the report")


@with_rig
async def test_a_frame_dropped_while_connecting_needs_no_acknowledgement(rig):
    sender, receiver = await rig.peers()
    link = sender._peers["receiver"]
    await rig.acknowledged(link)
    await eventually(lambda: not (receiver._acknowledger._timer or link._watchdog._timer), "quiet")
    link._dealer.set_connected(False)  # as during the handshake
    assert not rig.send(b"vote")
    link._dealer.set_connected(True)
    await eventually(lambda: link._watchdog._timer is None, "nothing is watched")
    assert not sender.counters["silent_connection"]


@with_rig
async def test_peers_keep_a_working_connection(rig):
    sender, _ = await rig.peers()
    # At 5 ms each, these take over twice the limit.
    await eventually(lambda: rig.send(b"beat") and rig.requests.count(b"beat") > 160, "beats")
    assert rig.dealer.connections == 2 and not sender.counters["unsolicited"]


@with_rig
async def test_each_connection_that_is_never_acknowledged_is_replaced(rig):
    sender, receiver = await rig.peers()
    receiver._acknowledger._send = lambda *_: None

    def replaced_thrice():
        rig.send(b"heartbeat")
        return sender.counters["silent_connection"] >= 3

    await eventually(replaced_thrice, "three new connections")


@with_rig
async def test_a_sync_client_recovers_its_direct_and_its_main_connection(rig):
    cluster = rig.stack.enter_context(new_cluster(1))
    proxy = await rig.proxy(cluster.endpoints[0])

    def use():
        with coterie.Client(proxy.endpoint, timeout=30, session_ttl=60) as client:
            cache, count, driver = client.cache("c"), 0, client._driver
            with client.lock("held") as grant:
                while not client._thread._direct._sockets.open:
                    count = cache.incr("n")
                proxy.stick()
                assert cache.incr("n") == count + 1 and not grant.lost
            assert driver._connections.sockets.counters["silent_connection"]

    await asyncio.to_thread(use)


@with_rig
async def test_an_express_connection_is_open_before_any_bulk_and_is_replaced_when_stuck(rig):
    sender, _ = await rig.peers()
    express = sender._peers["receiver"].express
    await eventually(lambda: express._socket.connected, "a second connection")
    rig.dealer.stick()
    send = partial(sender.send_express, "receiver", b"beat")
    await eventually(lambda: send() and b"beat" in rig.requests, "a new connection")


@with_rig
async def test_a_one_way_connection_is_replaced_unless_a_large_frame_is_in_transit(rig):
    client, node = await rig.client_and_node()
    client.on_one_way(rig.dealer.endpoint)
    assert not client.connected(rig.dealer.endpoint)
    await rig.works(node, rig.responses, b"second")
    rig.send(bytes(500_000))
    client.on_one_way(rig.dealer.endpoint)
    assert client.connected(rig.dealer.endpoint)
