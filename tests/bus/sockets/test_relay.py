"""A client that reaches only the node "near" uses the node "far" through it."""

import asyncio
import contextlib
import math
import socket

import pytest
import zmq

from coterie.bench.verification.chaos.balancer import Balancer
from coterie.bus.client_sockets import ClientSockets
from coterie.bus.frame import PEER_FRAME_BYTES
from coterie.bus.limits import send_limit
from coterie.bus.node_sockets import NodeSockets
from coterie.bus.relay import node_link
from coterie.bus.relay.messages import HELLO, LINK_ROUTE_END, Envelope, encode
from coterie.bus.routes import named_route
from coterie.bus.zeromq import options
from coterie.clients.config import key_files
from coterie.protocols.raft.joining.member_keys import Trusted

from support.cycles import no_cycles
from support.ports import find_free
from support.processes import eventually
from support.slow_links import Relays

pytestmark = pytest.mark.slow

FREE = "tcp://127.0.0.1:*"
NODE, ADMIN = key_files.new_cluster()
USER = ADMIN.issue("web")
MIB = bytes(1 << 20)


class Node:
    """Takes a turn whenever there is input, unless it is paused."""

    def __init__(self, rig, name, clients=FREE, peers=FREE):
        self.requests, self.changes, self.paused = [], [], False
        context, self.loop = rig.stack.enter_context(zmq.Context()), rig.loop
        self.sockets = NodeSockets(
            context, rig.loop, lambda: rig.loop.call_soon(self.turn),
            clients=clients, peers=peers, publish=FREE, name=name, keys=rig.file(NODE),
        )  # fmt: skip
        self.sockets.access.is_user = lambda key: key == USER.public
        self.sockets.track_clients(
            lambda *opened: self.changes.append(opened),
            lambda route: self.changes.append((route, False)),
        )
        rig.stack.callback(self.close)

    def turn(self):
        if not self.paused:
            assert not self.sockets.receive_peers(256)
            self.requests += self.sockets.receive_clients(256)
            self.sockets.poll()

    def close(self):
        self.paused = True
        self.sockets.close()

    def link(self, name, other):
        self.sockets.connect_peer(
            name, other.sockets.peers_endpoint, other.sockets.publish_endpoint
        )

    async def request(self):
        await eventually(lambda: self.requests, "a request")
        return self.requests.pop(0)


class Rig(node_link.NoRelays):
    def __init__(self, directory, stack, keys):
        self.directory, self.stack, self.keys = directory, stack, keys
        self.loop = asyncio.get_running_loop()
        self.context = stack.enter_context(zmq.Context())
        self.near, self.far = Node(self, "near"), Node(self, "far")
        self.near.link("far", self.far)
        self.hidden = f"tcp://127.0.0.1:{find_free(1)[0]}"
        self.entries = [self.near.sockets.clients_endpoint]
        self.received, self.events, self.probes = [], [], []
        self.left_s, self.refreshes = math.inf, 0

    def file(self, key):
        if not self.keys:
            return None
        path = self.directory / f"{len(list(self.directory.iterdir()))}.key"
        key_files.save(path, key)
        return key_files.KeyFile(path)

    def name_of(self, endpoint):
        return "far" if endpoint in (self.hidden, self.far.sockets.clients_endpoint) else None

    def relays(self):
        return self.entries

    def transfer_left_s(self, endpoint):
        return self.time_left_s(endpoint)

    def time_left_s(self, endpoint):
        return self.left_s

    def refresh(self):
        self.refreshes += 1

    def dead_backend(self):
        silent = self.stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        return f"tcp://127.0.0.1:{silent.getsockname()[1]}"

    def balance(self, *backends):
        """Make `hidden` a balancer that takes these in turn."""
        balancer = Balancer("127.0.0.1", lambda: backends)
        self.hidden = self.stack.enter_context(contextlib.closing(balancer)).endpoint

    async def direct_client(self, node):
        client = self.client()
        client.send(self.hidden, b"first")
        route, _ = await node.request()
        return client, route

    def client(self):
        def turn():
            self.received += client.receive(256)
            client.poll()

        client = ClientSockets(
            self.context, self.loop, lambda: self.loop.call_soon(turn), self.file(USER),
            on_connected=lambda endpoint: self.events.append((endpoint, True)),
            on_disconnected=lambda endpoint: self.events.append((endpoint, False)),
            directory=self, probe=self.probes.append,
        )  # fmt: skip
        self.stack.callback(client.close)
        client.name = "web-1"
        client.connect(self.hidden)
        return client

    async def relayed_client(self):
        client = self.client()
        client.send(self.hidden, b"first")
        route, frame = await self.far.request()
        assert frame == b"first"
        return client, route

    def dealer(self, route, endpoint=None):
        raw = self.context.socket(zmq.DEALER)
        self.stack.callback(raw.close, 0)
        raw.routing_id, raw.rcvhwm, raw.rcvbuf = route, 1, 1 << 16
        raw.connect(endpoint or self.near.sockets.clients_endpoint)
        return raw


def with_rig(test, keys=False):
    async def main(directory):
        with contextlib.ExitStack() as stack:
            await test(Rig(directory, stack, keys))

    return lambda tmp_path: asyncio.run(main(tmp_path))


def with_keys(test):
    return with_rig(test, keys=True)


@with_keys
async def test_the_named_node_sees_the_clients_own_key_name_and_address(rig):
    client, route = await rig.relayed_client()
    far = rig.far.sockets
    assert (far.key_of(route), far.client_name(route)) == (USER.public, "web-1")
    assert rig.far.changes == [(route, "127.0.0.1")]
    largest = bytes(PEER_FRAME_BYTES - 100)
    assert far.send_client(route, b"one", b"two") and far.send_client(route, largest)
    await eventually(lambda: len(rig.received) == 3, "the responses")
    assert rig.received == [(rig.hidden, frame) for frame in (b"one", b"two", largest)]
    assert client.relay_of == {rig.hidden: rig.entries[0]}
    assert rig.events == [(rig.hidden, True)] and not rig.near.requests


@with_rig
async def test_a_client_cannot_pose_as_a_relay(rig):
    route, message = b"to far " + LINK_ROUTE_END, encode(Envelope(b"somebody", b"request"))
    rig.dealer(route, rig.far.sockets.clients_endpoint).send(message)
    assert await rig.far.request() == (route, message)


@with_rig
async def test_a_node_serves_a_connection_that_names_itself_or_no_member(rig):
    for node, greets in ("stranger", False), ("near", True):
        raw = rig.dealer(route := named_route("", node))
        raw.send(HELLO)
        raw.send(b"request")
        assert await rig.near.request() == (route, b"request")
        rig.near.sockets.send_client(route, b"response")
        await eventually(lambda raw=raw: raw.poll(0), "a response")
        assert raw.recv() == (HELLO if greets else b"response")


@with_rig
async def test_the_last_frames_of_a_client_arrive_and_then_it_counts_as_closed(rig):
    client, route = await rig.relayed_client()
    assert rig.far.sockets.is_open(route)
    rig.near.paused = True
    client.send(rig.hidden, b"last")
    client.close()
    await eventually(lambda: (route, False) in rig.far.changes, "it closes")
    rig.near.paused = False
    rig.near.turn()
    assert await rig.far.request() == (route, b"last")
    await eventually(lambda: not rig.far.sockets.is_open(route), "it closes again")
    assert rig.far.changes[-1] == (route, False)


@with_rig
async def test_a_socket_that_libzmq_reconnects_gets_responses_again(rig):
    raw = rig.dealer(named_route("", "far"))
    raw.send(b"first")
    route, _ = await rig.far.request()
    rig.near.sockets._clients.disconnect(route)
    await eventually(lambda: not rig.far.sockets.is_open(route), "it closes")
    await eventually(lambda: raw.send(b"again") or rig.far.sockets.is_open(route), "it reopens")
    assert rig.far.sockets.send_client(route, b"response")
    await eventually(lambda: raw.poll(0), "the response")


@with_rig
async def test_a_relay_that_hangs_is_left_within_a_short_ttl(rig):
    rig.left_s = 2.0
    client, _ = await rig.relayed_client()
    client._links[rig.hidden].drop = lambda: None  # The watchdog would be too late.
    other = Node(rig, "other")
    other.link("far", rig.far)
    rig.entries.append(other.sockets.clients_endpoint)
    rig.near.paused = True
    client.send(rig.hidden, b"unanswered")
    await eventually(lambda: client.relay_of == {rig.hidden: rig.entries[1]}, "it moves")


@with_rig
async def test_a_distant_relay_has_time_for_its_handshake(rig):
    client, _ = await rig.relayed_client()
    assert client._link_context.handshake_s > 0
    client._link_context.handshake_s = 1.0
    assert client._links[rig.hidden]._attempt(False) == node_link.HANDSHAKES


@with_rig
async def test_a_slow_node_is_probed_first_and_keeps_its_connection(rig):
    rig.hidden, rig.left_s = rig.far.sockets.clients_endpoint, 1.0
    client, route = await rig.direct_client(rig.far)
    rig.far.paused, link = True, client._links[rig.hidden]
    await eventually(lambda: rig.near.changes, "a candidate")
    assert rig.probes == [rig.hidden] and link._failover.attempts > 1
    rig.far.sockets.send_client(route, b"late")
    await eventually(lambda: rig.received, "the response")
    assert not link._candidates and rig.events == [(rig.hidden, True)]


@with_rig
async def test_a_candidate_does_not_overtake_a_large_frame(rig):
    rig.hidden, rig.left_s = rig.far.sockets.clients_endpoint, 1.0
    client, _ = await rig.direct_client(rig.far)
    link = client._links[rig.hidden]
    await eventually(link.watchdog.is_silent, "silence")
    client.send(rig.hidden, MIB)
    await eventually(lambda: link._failover._timer is None, "the attempts end")
    assert not rig.near.changes


@pytest.mark.parametrize("large", ["request", "uncounted response"])
def test_the_time_for_a_large_frame_ends_before_the_deadline(large, tmp_path):
    async def test(rig):
        stuck = Node(rig, "far", clients=rig.hidden)
        client, _ = await rig.direct_client(stuck)
        watchdog = client._links[rig.hidden].watchdog
        if large == "request":
            watchdog.on_sent(1 << 30)
        else:
            watchdog._uncounted_s = 3600.0  # Earlier failovers raise it, on macOS.
        rig.left_s = 0.5
        await eventually(lambda: client.counters["silent_connection"], "a relay takes over")

    with_keys(test)(tmp_path)


@with_rig
async def test_a_balancers_endpoint_keeps_its_node_past_a_dead_backend(rig):
    stuck = Node(rig, "far")
    rig.balance(stuck.sockets.clients_endpoint, rig.dead_backend(), rig.entries[0])
    rig.entries, rig.left_s = [rig.hidden], 1.0
    client, _ = await rig.direct_client(stuck)
    stuck.paused = True
    await eventually(lambda: len(rig.events) == 3, "another connection")
    client.send(rig.hidden, b"second")
    assert (await rig.far.request())[1] == b"second"
    assert client.connected(rig.hidden) and rig.refreshes == 1


@with_rig
async def test_a_candidate_that_hangs_is_followed_by_two_of_which_one_stays(rig):
    rig.entries = [rig.dead_backend(), rig.dead_backend(), *rig.entries]
    client = rig.client()
    link = client._links[rig.hidden]
    await eventually(lambda: link._candidates, "the first")
    link._attempt(True)
    candidates = list(link._candidates)
    await eventually(lambda: client.relay_of, "a relay")
    assert [one.socket.raw.closed for one in candidates] == [True, False]


@with_rig
async def test_closed_candidates_and_express_connections_leave_no_cycles(rig):
    rig.entries = [rig.dead_backend(), *rig.entries]
    with no_cycles("coterie"):
        client = rig.client()
        link = client._links[rig.hidden]
        await eventually(lambda: link._candidates, "a candidate that hangs")
        link._attempt(is_first=False)  # replaces it
        await eventually(lambda: client.relay_of, "a relay")
        client.send_express(rig.hidden, b"express")
        await rig.far.request()
        client.express.close(rig.hidden)


@with_rig
async def test_a_first_connection_does_not_wait_for_a_dead_backend(rig):
    rig.stack.enter_context(pytest.MonkeyPatch.context()).setattr(options, "HANDSHAKE_S", 3600)
    rig.balance(rig.dead_backend(), rig.entries.pop())
    rig.left_s = 1.0
    await rig.direct_client(rig.near)
    assert rig.events == [(rig.hidden, True)]


@with_rig
async def test_a_stopped_node_that_is_not_needed_costs_the_others_no_connection(rig):
    rig.hidden = rig.far.sockets.clients_endpoint
    client, _ = await rig.direct_client(rig.far)
    rig.far.close()
    await eventually(lambda: len(rig.events) == 2, "it is disconnected")
    for _ in range(100):
        client.send(rig.hidden, b"broadcast")
    link = client._links[rig.hidden]
    await eventually(lambda: link._failover._timer is None, "the attempts end")
    assert not link._candidates and not rig.near.changes


@with_rig
async def test_an_idle_client_that_needs_a_node_replaces_its_closed_connection(rig):
    direct = Node(rig, "far", clients=rig.hidden)
    client, _ = await rig.direct_client(direct)
    rig.left_s = 1.0
    direct.close()
    await eventually(lambda: client.relay_of, "a relay")


@with_rig
async def test_a_client_moves_to_another_relay_when_its_own_dies(rig):
    client, route = await rig.relayed_client()
    other = Node(rig, "other")
    other.link("far", rig.far)
    rig.entries.append(other.sockets.clients_endpoint)
    rig.near.close()
    await eventually(lambda: len(rig.events) == 3, "it reconnects")
    assert client.relay_of == {rig.hidden: rig.entries[1]}
    assert not rig.far.sockets.is_open(route) and (route, False) in rig.far.changes


@with_rig
async def test_a_client_sees_the_named_node_restart(rig):
    client, _ = await rig.relayed_client()
    peers = rig.far.sockets.peers_endpoint
    rig.far.close()
    await eventually(lambda: (rig.hidden, False) in rig.events, "it is disconnected")
    await eventually(lambda: len(rig.near.changes) == 3, "it waits at the relay")
    assert not client.relay_of and len(rig.events) == 2
    client.send(rig.hidden, b"meanwhile")
    rig.far = Node(rig, "far", peers=peers)
    assert (await rig.far.request())[1] == b"meanwhile"
    assert rig.events[2:] == [(rig.hidden, True)]


@with_rig
async def test_a_relay_that_cannot_reach_the_node_is_replaced_while_frames_wait(rig):
    rig.left_s = 2.0
    cut_off = Node(rig, "cut-off")
    cut_off.sockets.connect_peer("far", rig.hidden, rig.hidden)
    rig.entries.insert(0, cut_off.sockets.clients_endpoint)
    client = rig.client()
    await eventually(lambda: client.send(rig.hidden, b"again") and client.relay_of, "a relay")
    assert cut_off.changes and client.relay_of == {rig.hidden: rig.entries[1]}


@with_rig
async def test_the_nodes_own_address_replaces_the_relay_and_then_gets_none_while_idle(rig):
    client, route = await rig.relayed_client()
    direct = Node(rig, "far", clients=rig.hidden)
    await eventually(lambda: not client.relay_of, "it connects")
    client.send(rig.hidden, b"direct")
    assert (await direct.request())[1] == b"direct"
    await eventually(lambda: not rig.far.sockets.is_open(route), "the relay ends")
    direct.close()
    attempts = []
    rig.stack.enter_context(pytest.MonkeyPatch.context()).setattr(
        client.credentials, "begin", lambda _, endpoint: attempts.append(endpoint)
    )
    await eventually(lambda: len(attempts) >= 3, "it retries for longer than the first wait")
    assert set(attempts) == {rig.hidden} and node_link.FIRST_WAIT_S < 0.2
    rig.left_s = 1.0
    await eventually(lambda: client.send(rig.hidden, b"again") and client.relay_of, "a relay")


@with_rig
async def test_a_node_that_is_reached_at_another_address_is_not_relayed(rig):
    client, route = await rig.relayed_client()
    client.connect(other := rig.far.sockets.clients_endpoint)
    await eventually(lambda: client.connected(other), "it connects")
    assert not client.send(rig.hidden, b"request") and not client.relay_of
    await eventually(lambda: not rig.far.sockets.is_open(route), "the relay ends")


@with_rig
async def test_a_client_that_does_not_read_costs_its_relay_a_bounded_backlog(rig):
    rig.stack.enter_context(pytest.MonkeyPatch.context()).setattr(
        send_limit, "BACKLOG_BYTES", 4 << 20
    )
    _, reader = await rig.relayed_client()
    rig.dealer(named_route("deaf", "far")).send(b"request")
    route, _ = await rig.far.request()

    def is_refused():
        rig.far.sockets.send_client(route, MIB)
        return rig.near.sockets.counters["send_full"]

    await eventually(is_refused, "the relay drops responses")
    assert rig.far.sockets.send_client(reader, b"response")
    await eventually(lambda: rig.received, "the other client is served")


@with_rig
async def test_a_node_that_does_not_read_costs_the_relay_a_bounded_backlog(rig):
    rig.stack.enter_context(pytest.MonkeyPatch.context()).setattr(
        send_limit, "BACKLOG_BYTES", 4 << 20
    )
    deaf = rig.context.socket(zmq.ROUTER)
    rig.stack.callback(deaf.close, 0)
    deaf.rcvhwm, deaf.rcvbuf = 1, 1 << 16
    deaf.bind(FREE)
    rig.near.sockets.connect_peer("far", deaf.last_endpoint.decode(), rig.hidden)
    raw, sent = rig.dealer(named_route("", "far")), []
    raw.send(b"request")
    await eventually(lambda: deaf.poll(0), "the link")

    def is_refused():
        sent.append(raw.send(MIB, copy=False))
        return rig.near.sockets.counters["send_full"]

    await eventually(is_refused, "the relay drops requests")
    assert len(sent) < 200


@with_keys
async def test_a_relay_whose_key_is_revoked_loses_its_queued_frames(rig):
    rig.far.sockets.trust(Trusted({}, (), shared=True))
    client, _ = await rig.relayed_client()
    rig.far.paused = True
    client.send(rig.hidden, b"late")
    await eventually(rig.far.sockets.pending, "the frame")
    rig.far.sockets.trust(Trusted({}, (), shared=False))
    rig.far.paused = False
    rig.far.turn()
    assert not rig.far.requests and rig.far.sockets.counters["wrong_key"] == 1


@with_rig
async def test_a_relay_does_not_pause(rig):
    client, _ = await rig.relayed_client()
    rig.near.sockets.pause_clients(3600)
    client.send(rig.hidden, b"second")
    assert (await rig.far.request())[1] == b"second"


@with_keys
async def test_a_full_link_behind_the_relay_is_no_silence_and_delays_no_express_frame(rig):
    link, far = rig.stack.enter_context(contextlib.closing(Relays(0))), rig.far.sockets
    port = link.open(int(far.peers_endpoint.rpartition(":")[2]))
    rig.near.sockets.connect_peer("far", f"tcp://127.0.0.1:{port}", far.publish_endpoint)
    client, route = await rig.relayed_client()
    link.bytes_per_s, before = 500_000, client.bytes_moved(rig.hidden)
    far.send_client(route, 4 * MIB)

    client.send_express(rig.hidden, b"keepalive")
    express, _ = await rig.far.request()
    far.send_client(express, b"alive")
    await eventually(lambda: client.receive_express(1) == [(rig.hidden, b"alive")], "the response")

    def has_progress():
        client.send(rig.hidden, b"probe")
        return client.bytes_moved(rig.hidden) > before

    await eventually(has_progress, "the relay's report")
    await eventually(client._links[rig.hidden].watchdog.is_in_transit, "its effect")
    assert not rig.received
