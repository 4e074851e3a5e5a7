"""The bus over real TCP on loopback, on an asyncio loop.

What is tested: nothing hangs, nobody disturbs another, and whatever comes in is dropped and
counted at worst. Sockets are closed and contexts ended even when a test dies. Where libzmq aborts
the process (see `bus/zeromq/options.py`), `pytest -s` shows its assertion.
"""

from __future__ import annotations

import asyncio
import errno
import os
import resource
import select
import socket
import struct
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from typing import Any

import pytest
import zmq

from coterie.bus import client_sockets
from coterie.bus.client_sockets import ClientSockets
from coterie.bus.connections import reconnect
from coterie.bus.connections.loop_socket import (
    MESSAGE_BYTES_MAX,
    MESSAGE_FRAMES_MAX,
    AddressInUse,
    BindFailed,
    NotLoopback,
    is_loopback,
    messages,
)
from coterie.bus.frame import CLIENT_FRAME_BYTES
from coterie.bus.limits import message_limit, publish_limit
from coterie.bus.node_sockets import IO_THREADS, NodeSockets
from coterie.bus.relay.node_link import OUTBOX_MESSAGES
from coterie.bus.zeromq.descriptors import borrowed
from coterie.protocols.allowances import Allowance
from coterie.protocols.raft.settings import Settings

from support.processes import DEADLINE_S, eventually
from support.zmq_contexts import end_contexts, new_context, run  # noqa: F401

FREE = "tcp://127.0.0.1:*"
TURN = 256


class Node:
    """Echoes clients, keeps what peers send and publish; works in turns, as a node does."""

    def __init__(self, clients: str = FREE, peers: str = FREE, publish: str = FREE) -> None:
        self.loop = asyncio.get_running_loop()
        self.context = new_context(IO_THREADS)
        self.turns = 0
        self.from_peers: list[bytes] = []
        self.published: list[tuple[bytes, bytes]] = []
        self.routes: dict[bytes, int] = {}
        self.echo = True
        self.scheduled = False
        self.publications = Allowance()
        try:
            self.sockets = NodeSockets(
                self.context,
                self.loop,
                self.schedule,
                clients=clients,
                peers=peers,
                publish=publish,
                published=self.publications,
            )
        except BaseException:
            self.context.term()
            raise

    def schedule(self) -> None:
        if not self.scheduled:
            self.scheduled = True
            self.loop.call_soon(self.turn)

    def turn(self) -> None:
        self.scheduled = False
        self.turns += 1
        self.from_peers += [frame for _, frame in self.sockets.receive_peers(TURN)]
        self.published += [one[1:] for one in self.sockets.receive_published(TURN)]
        for route, frame in self.sockets.receive_clients(TURN):
            self.routes[route] = self.routes.get(route, 0) + 1
            if self.echo:
                self.sockets.send_client(route, frame)
        if self.sockets.pending():
            self.schedule()

    def close(self) -> None:
        self.sockets.close()
        self.context.term()


class Caller:
    """A client that keeps whatever comes back."""

    def __init__(self) -> None:
        self.context = new_context()
        self.received: list[tuple[str, bytes]] = []
        self.sockets = ClientSockets(self.context, asyncio.get_running_loop(), self.turn)

    def turn(self) -> None:
        self.received += self.sockets.receive(TURN)

    def close(self) -> None:
        self.sockets.close()
        self.context.term()


class SlowCaller(Caller):
    """A client that reads only when the test does."""

    def turn(self) -> None:
        pass


@asynccontextmanager
async def closing(*things: Any) -> AsyncIterator[None]:
    try:
        yield
    finally:
        for thing in things:
            thing.close()


async def settled(node: Node) -> None:
    """Wait until a node has nothing to do: no turn comes and no descriptor is readable."""
    quiet, turns = 0, node.turns

    def still() -> bool:
        nonlocal quiet, turns
        descriptors = [int(link.raw.get(zmq.FD)) for link in node.sockets._sockets]
        busy = node.turns != turns or select.select(descriptors, [], [], 0)[0]
        quiet, turns = (0 if busy else quiet + 1), node.turns
        return quiet == 5

    await eventually(still, "an idle node")
    assert not node.sockets.pending()


def port(endpoint: str) -> int:
    return int(endpoint.rpartition(":")[2])


@pytest.fixture
def foreign() -> Iterator[zmq.Context[Any]]:
    """A context for sockets that do what ours never would."""
    yield new_context()


async def responds(caller: Caller, endpoint: str, frame: bytes = b"are you there?") -> None:
    """Wait until an endpoint echoes a frame sent now (repeated, as clients do)."""
    before = len(caller.received)
    loop = asyncio.get_running_loop()
    sent_at = -1.0

    def responded() -> bool:
        nonlocal sent_at
        if loop.time() > sent_at + 0.5:
            sent_at = loop.time()
            caller.sockets.send(endpoint, frame)
        return (endpoint, frame) in caller.received[before:]

    await eventually(responded, f"an answer from {endpoint}")


def test_requests_that_come_during_a_pause_share_one_turn_after_it() -> None:
    async def test() -> None:
        node, caller = Node(), Caller()
        async with closing(caller, node):
            endpoint = node.sockets.clients_endpoint
            caller.sockets.connect(endpoint)
            await responds(caller, endpoint)
            await settled(node)
            turns, paused_at = node.turns, node.loop.time()
            node.sockets.pause_clients(0.3)
            [route] = node.routes
            for frame in b"1", b"2", b"3":
                assert caller.sockets.send(endpoint, frame)
                node.sockets.send_client(route, b"pushed")
                await asyncio.sleep(0)
            await eventually(lambda: (endpoint, b"3") in caller.received, "the last answer")
            assert node.loop.time() >= paused_at + 0.3 and node.turns == turns + 1
            await responds(caller, endpoint)

    run(test)


def test_first_frame_needs_no_retry() -> None:
    async def test() -> None:
        node, caller = Node(), Caller()
        async with closing(caller, node):
            endpoint = node.sockets.clients_endpoint
            caller.sockets.connect(endpoint)
            assert caller.sockets.send(endpoint, b"first")
            assert caller.sockets.send(endpoint, b"second")
            await eventually(lambda: len(caller.received) == 2, "both answers")
            assert caller.received == [(endpoint, b"first"), (endpoint, b"second")]
            assert caller.sockets.connected(endpoint)

    run(test)


def test_peers_send_and_publish() -> None:
    async def test() -> None:
        one, two = Node(), Node()
        async with closing(one, two):
            one.sockets.connect_peer(
                "two", two.sockets.peers_endpoint, two.sockets.publish_endpoint
            )
            two.sockets.connect_peer(
                "one", one.sockets.peers_endpoint, one.sockets.publish_endpoint
            )
            await eventually(lambda: one.sockets.send_peer("two", b"hello"), "a connection")
            await eventually(lambda: b"hello" in two.from_peers, "the frame")

            def received() -> bool:
                two.sockets.publish(b"topic", b"news")
                return (b"topic", b"news") in one.published

            await eventually(received, "a subscription")
            assert not one.sockets.send_peer("three", b"x")
            one.sockets.disconnect_peer("two")
            one.sockets.disconnect_peer("two")
            assert not one.sockets.send_peer("two", b"x")
            assert one.sockets.counters["send_unreachable"] == 2

    run(test)


@contextmanager
def first_io_thread_blocked(node: Node) -> Iterator[None]:
    """libzmq's thread waits until the event of this connection has a receiver."""
    with node.context.socket(zmq.DEALER) as raw, node.context.socket(zmq.PAIR) as events:
        raw.set(zmq.AFFINITY, 1)
        raw.monitor("inproc://blocked", zmq.EVENT_CONNECT_DELAYED | zmq.EVENT_CONNECTED)
        raw.connect(node.sockets.clients_endpoint)
        try:
            yield
        finally:
            events.connect("inproc://blocked")
            raw.monitor(None, 0)


def test_peer_frames_do_not_wait_for_the_thread_that_serves_clients() -> None:
    async def test() -> None:
        one, two, caller = Node(), Node(), Caller()
        async with closing(one, two, caller):
            with first_io_thread_blocked(one), first_io_thread_blocked(two):
                caller.sockets.connect(two.sockets.clients_endpoint)
                endpoints = two.sockets.peers_endpoint, two.sockets.publish_endpoint
                one.sockets.connect_peer("two", *endpoints)
                await eventually(lambda: one.sockets.send_peer("two", b"beat"), "a connection")
                await eventually(lambda: b"beat" in two.from_peers, "the frame")
                assert two.sockets.connections()["clients"] == 0
            await responds(caller, two.sockets.clients_endpoint)

    run(test)


@pytest.mark.skipif(not hasattr(select, "epoll"), reason="needs Linux TCP behaviour")
def test_many_connections_are_checked_a_few_at_a_time(monkeypatch, foreign) -> None:
    checked = []
    monkeypatch.setattr(message_limit, "CONNECTIONS_PER_CHECK", 4)
    monkeypatch.setattr(message_limit, "bytes_read", lambda found: checked.append(found) or 0)

    async def test() -> None:
        node, dealers = Node(), [foreign.socket(zmq.DEALER) for _ in range(10)]
        node.echo = False
        node.sockets.limit_checks.close()
        async with closing(node, *dealers):
            for dealer in dealers:
                dealer.connect(node.sockets.clients_endpoint)
                dealer.send(b"request")
            await eventually(
                lambda: len(node.routes) == node.sockets.connections()["clients"] == 10, "requests"
            )
            limit = node.sockets._limits[0]
            checks = [(limit.check(), limit.urgent) for _ in range(4)]
            assert checks == [(4, True), (4, True), (2, False), (0, False)]
            assert len(set(checked)) == 10

    run(test)


def test_a_signal_does_not_make_an_endpoint_count_as_invalid(monkeypatch) -> None:
    monitor, interrupted = zmq.Socket.monitor, set()

    def interrupt_once(raw, address, events):
        if address is not None and address not in interrupted:
            interrupted.add(address)
            raise zmq.error.InterruptedSystemCall(errno.EINTR)
        monitor(raw, address, events)

    async def test() -> None:
        one, two, caller = Node(), Node(), Caller()
        async with closing(one, two, caller):
            endpoints = two.sockets.peers_endpoint, two.sockets.publish_endpoint
            one.sockets.connect_peer("two", *endpoints)
            await eventually(lambda: one.sockets.send_peer("two", b"hello"), "a connection")
            caller.sockets.connect(one.sockets.clients_endpoint)
            await responds(caller, one.sockets.clients_endpoint)

    monkeypatch.setattr(zmq.Socket, "monitor", interrupt_once)
    run(test)
    assert interrupted


def test_a_peer_whose_endpoints_are_none_is_one_that_does_not_respond() -> None:
    """They stand in the configuration of the cluster: to fail would end every node."""

    async def test() -> None:
        one = Node()
        async with closing(one):
            one.sockets.connect_peer("two", "tcp://_:1", "tcp://127.0.0.1:2")
            one.sockets.connect_peer("three", "tcp://127.0.0.1:1", "nonsense")
            assert not one.sockets.send_peer("two", b"x")
            assert one.sockets.counters["no_endpoint"] == 2

    run(test)


def test_a_peer_for_which_no_descriptor_is_left_is_connected_later() -> None:
    async def test() -> None:
        one, two = Node(), Node()
        async with closing(one, two):
            endpoints = two.sockets.peers_endpoint, two.sockets.publish_endpoint
            soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
            lowest_free = os.dup(0)
            os.close(lowest_free)
            resource.setrlimit(resource.RLIMIT_NOFILE, (lowest_free, hard))
            try:
                assert not one.sockets.connect_peer("two", *endpoints)
            finally:
                resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
            assert not one.sockets.send_peer("two", b"x")
            assert one.sockets.counters["no_descriptor"] == 1
            assert one.sockets.connect_peer("two", *endpoints)
            await eventually(lambda: one.sockets.send_peer("two", b"hello"), "a connection")

    run(test)


def test_nothing_hangs_in_ten_thousand_frames_both_ways() -> None:
    """Sends interleave with receives, so edges are eaten all the time; all must still come."""
    count, window = 10_000, 100

    async def test() -> None:
        one, two, caller = Node(), Node(), Caller()
        async with closing(caller, one, two):
            endpoint = one.sockets.clients_endpoint
            caller.sockets.connect(endpoint)
            await responds(caller, endpoint)
            caller.received.clear()
            for a, b, name in ((one, two, "two"), (two, one, "one")):
                a.sockets.connect_peer(name, b.sockets.peers_endpoint, b.sockets.publish_endpoint)
            await eventually(lambda: one.sockets.send_peer("two", b"x"), "a connection")
            await eventually(lambda: two.sockets.send_peer("one", b"x"), "a connection back")
            sent = {"caller": 0, "one": 1, "two": 1}
            while sent["caller"] < count:
                for _ in range(window):
                    assert caller.sockets.send(endpoint, b"%d" % sent["caller"])
                    sent["caller"] += 1
                    sent["one"] += one.sockets.send_peer("two", b"x")
                    sent["two"] += two.sockets.send_peer("one", b"x")
                await eventually(lambda: len(caller.received) == sent["caller"], "every answer")
                await eventually(lambda: len(two.from_peers) == sent["one"], "every frame of one")
                await eventually(lambda: len(one.from_peers) == sent["two"], "every frame of two")
            assert [frame for _, frame in caller.received] == [b"%d" % n for n in range(count)]

    run(test)


@pytest.mark.slow
def test_a_callers_own_sends_do_not_hide_a_response() -> None:
    """The answer comes while the client only sends: the send eats the edge of the descriptor."""

    async def test() -> None:
        node, caller = Node(), Caller()
        async with closing(caller, node):
            endpoint = node.sockets.clients_endpoint
            caller.sockets.connect(endpoint)
            await responds(caller, endpoint)
            for number in range(200):
                before = len(caller.received)
                caller.sockets.send(endpoint, b"ask")
                link = caller.sockets._links[endpoint].direct.socket
                while not link.poll():  # by this look the edge is gone
                    if node.sockets._client_router.poll():
                        node.turn()
                caller.sockets.send(endpoint, b"more")
                await eventually(lambda n=before: len(caller.received) >= n + 2, f"answer {number}")  # type: ignore[misc]

    run(test)


def test_a_nodes_own_sends_do_not_hide_a_request() -> None:
    """The request is there, its edge not yet seen by the loop, and a notification to the client
    eats it."""

    async def test() -> None:
        node, caller = Node(), Caller()
        async with closing(caller, node):
            endpoint = node.sockets.clients_endpoint
            caller.sockets.connect(endpoint)
            await responds(caller, endpoint)
            (route,) = node.routes
            await settled(node)
            descriptor = int(node.sockets._client_router.raw.get(zmq.FD))
            caller.sockets.send(endpoint, b"ask")
            assert select.select([descriptor], [], [], DEADLINE_S)[0]
            while select.select([descriptor], [], [], 0)[0]:
                node.sockets.send_client(route, b"hint")
            await eventually(lambda: (endpoint, b"ask") in caller.received, "the answer")

    run(test)


def test_idle_sockets_do_not_spin() -> None:
    async def test() -> None:
        one, two = Node(), Node()
        async with closing(one, two):
            one.sockets.connect_peer(
                "two", two.sockets.peers_endpoint, two.sockets.publish_endpoint
            )
            await eventually(lambda: one.sockets.send_peer("two", b"hello"), "a connection")
            await eventually(lambda: two.sockets.counters["subscriptions"] == 1, "the subscription")
            for node in (one, two):
                await settled(node)

    run(test)


def test_oversize_frame_closes_only_its_sender(foreign: zmq.Context[Any]) -> None:
    async def test() -> None:
        node, caller = Node(), Caller()
        async with closing(caller, node):
            endpoint = node.sockets.clients_endpoint
            caller.sockets.connect(endpoint)
            await responds(caller, endpoint)
            big = foreign.socket(zmq.DEALER)
            big.linger = 0
            monitor = big.get_monitor_socket(zmq.EVENT_DISCONNECTED)
            big.connect(endpoint)
            big.send(b"x" * (CLIENT_FRAME_BYTES + 1))
            await eventually(lambda: bool(monitor.poll(0)), "the sender disconnected")
            big.disable_monitor()
            await responds(caller, endpoint, b"x" * CLIENT_FRAME_BYTES)
            assert not any(len(frame) > CLIENT_FRAME_BYTES for _, frame in caller.received)

    run(test)


def test_frames_sent_together_arrive_in_order() -> None:
    async def test() -> None:
        node, other, caller = Node(), Node(), Caller()
        async with closing(caller, node, other):
            endpoint = node.sockets.clients_endpoint
            caller.sockets.connect(endpoint)
            many = [b"%d" % number for number in range(3 * TURN)]
            assert caller.sockets.send(endpoint, *many)  # also before it is connected
            await eventually(lambda: len(caller.received) == len(many), "all of them back")
            assert [frame for _, frame in caller.received] == many
            (route,) = node.routes
            assert node.sockets.send_client(route, *many)
            await eventually(lambda: len(caller.received) == 2 * len(many), "the answers")
            assert [frame for _, frame in caller.received[len(many) :]] == many
            node.sockets.connect_peer(
                "other", other.sockets.peers_endpoint, other.sockets.publish_endpoint
            )
            await eventually(lambda: node.sockets.send_peer("other", *many), "a connection")
            await eventually(lambda: len(other.from_peers) >= len(many), "all of them there")
            assert other.from_peers == many

    run(test)


@pytest.mark.slow
def test_raw_garbage_disturbs_nobody() -> None:
    async def test() -> None:
        node, caller = Node(), Caller()
        async with closing(caller, node):
            endpoint = node.sockets.clients_endpoint
            caller.sockets.connect(endpoint)
            await responds(caller, endpoint)
            bound = (endpoint, node.sockets.peers_endpoint, node.sockets.publish_endpoint)
            for junk in (b"GET / HTTP/1.1\r\n\r\n", os.urandom(1 << 16), b"\xff" + b"\0" * 8):
                for target in bound:
                    with socket.create_connection(("127.0.0.1", port(target))) as raw:
                        with suppress(OSError):  # it may hang up at once
                            raw.sendall(junk)
                        await responds(caller, endpoint)
            # random bytes may pass for the first ZMTP, which had no greeting: the header drops them
            assert {frame for _, frame in caller.received} == {b"are you there?"}

    run(test)


def test_a_large_frame_does_not_delay_the_small_ones_before_it() -> None:
    """A message is heard only when its last byte has come."""
    small, half, large = b"s", b"h" * (MESSAGE_BYTES_MAX // 2), b"l" * (MESSAGE_BYTES_MAX + 1)
    assert messages([large]) == [[large]]
    assert messages([small, half, half, large, small]) == [[small, half], [half], [large], [small]]
    assert messages([b"", half, half, small]) == [[b"", half, half], [small]]
    counts = [len(message) for message in messages([small] * (2 * MESSAGE_FRAMES_MAX + 1))]
    assert counts == [MESSAGE_FRAMES_MAX, MESSAGE_FRAMES_MAX, 1]


@pytest.mark.slow
def test_a_hundred_thousand_parts_disturb_nobody(foreign: zmq.Context[Any]) -> None:
    async def test() -> None:
        node, caller = Node(), Caller()
        async with closing(caller, node):
            endpoint = node.sockets.clients_endpoint
            caller.sockets.connect(endpoint)
            await responds(caller, endpoint)
            junk = foreign.socket(zmq.DEALER)
            junk.linger = 0
            junk.connect(endpoint)
            for _ in range(100_000):
                junk.send(b"part", zmq.SNDMORE)
            junk.send(b"end")
            await responds(caller, endpoint)
            counters = node.sockets.counters
            dropped = 100_001 - MESSAGE_FRAMES_MAX
            await eventually(lambda: counters["too_many_frames"] == dropped, "the rest is dropped")
            junk.send(b"")
            await eventually(lambda: counters["empty"] == 1, "the count")
            junk.send(b"reformed")
            received = MESSAGE_FRAMES_MAX + 1
            await eventually(lambda: max(node.routes.values()) == received, "in step again")
            assert len(node.routes) == 2
            await responds(caller, endpoint)

    run(test)


def zmtp_connection(endpoint: str) -> socket.socket:
    """A DEALER that speaks ZMTP 3.0 with the NULL mechanism (RFC 23) by hand."""
    raw = socket.create_connection(("127.0.0.1", port(endpoint)), DEADLINE_S)
    raw.sendall(b"\xff" + bytes(8) + b"\x7f\x03\x00" + b"NULL".ljust(20, b"\0") + bytes(32))
    with raw.makefile("rb") as replies:
        assert len(replies.read(64)) == 64
    ready = b"\x05READY\x0bSocket-Type\x00\x00\x00\x06DEALER"
    raw.sendall(b"\x04" + bytes([len(ready)]) + ready)
    return raw


def test_endless_parts_disturb_nobody() -> None:
    """libzmq keeps a message back until its last part; only a handwritten peer does this."""

    async def test() -> None:
        node, caller = Node(), Caller()
        async with closing(caller, node):
            endpoint = node.sockets.clients_endpoint
            caller.sockets.connect(endpoint)
            await responds(caller, endpoint)
            with zmtp_connection(endpoint) as raw:
                raw.sendall(b"\x00\x05hello")
                await eventually(lambda: len(node.routes) == 2, "the handwritten peer heard")
                raw.sendall(b"\x01\x04part" * 100_000)
                await responds(caller, endpoint)
                raw.sendall(b"\x00\x03end")
                counters, dropped = node.sockets.counters, 100_001 - MESSAGE_FRAMES_MAX
                await eventually(lambda: counters["too_many_frames"] == dropped, "all taken")
                raw.sendall(b"\x01\x04part" * 1000)
            await responds(caller, endpoint)  # it left in the middle of a message
            assert len(node.routes) == 2

    run(test)


def test_junk_for_peers_and_subscribers_is_dropped(foreign: zmq.Context[Any]) -> None:
    async def test() -> None:
        node = Node()
        dealers = foreign.socket(zmq.ROUTER)
        publisher = foreign.socket(zmq.PUB)
        ports = [raw.bind_to_random_port("tcp://127.0.0.1") for raw in (dealers, publisher)]
        async with closing(node):
            node.sockets.connect_peer("bad", *(f"tcp://127.0.0.1:{number}" for number in ports))
            await eventually(lambda: node.sockets.send_peer("bad", b"hello"), "a connection")
            await eventually(lambda: dealers.poll(0) != 0, "the frame")
            route = dealers.recv_multipart()[0]
            for _ in range(1000):
                dealers.send_multipart([route, b"unasked"])
            await eventually(
                lambda: node.sockets.counters["unsolicited"] == 1000, "the junk dropped"
            )

            def received() -> bool:
                for parts in ([b"alone"], [b"t", b"x", b"y"], [b"t", b""], [b"t", b"good"]):
                    publisher.send_multipart(parts)
                return len(node.published) > 3

            await eventually(received, "the good one")
            assert set(node.published) == {(b"t", b"x"), (b"t", b"y"), (b"t", b"good")}
            assert node.sockets.counters["empty"]

    run(test)


def test_both_sides_find_a_restarted_node_again() -> None:
    async def test() -> None:
        node, other, caller = Node(), Node(), Caller()
        async with closing(caller, other):
            endpoints = (
                node.sockets.clients_endpoint,
                node.sockets.peers_endpoint,
                node.sockets.publish_endpoint,
            )
            caller.sockets.connect(endpoints[0])
            other.sockets.connect_peer("node", endpoints[1], endpoints[2])
            await responds(caller, endpoints[0])
            await eventually(lambda: other.sockets.send_peer("node", b"before"), "a connection")
            await eventually(lambda: b"before" in node.from_peers, "the frame before")
            node.close()
            await eventually(lambda: not caller.sockets.connected(endpoints[0]), "the end seen")
            await eventually(
                lambda: not other.sockets.send_peer("node", b"lost"), "the peer's end seen"
            )
            assert caller.sockets.send(endpoints[0], b"kept for the next")
            node = Node(*endpoints)
            async with closing(node):
                await eventually(lambda: other.sockets.send_peer("node", b"after"), "it is back")
                await eventually(lambda: b"after" in node.from_peers, "the frame after")
                assert b"lost" not in node.from_peers
                await eventually(
                    lambda: (endpoints[0], b"kept for the next") in caller.received, "the answer"
                )

    run(test)


def test_frames_queued_for_a_peer_do_not_reach_it_after_its_restart() -> None:
    """The vote guard would take an old vote request for the sender's present log."""

    async def test() -> None:
        node, other = Node(), Node()
        async with closing(other):
            peers, publish = node.sockets.peers_endpoint, node.sockets.publish_endpoint
            other.sockets.connect_peer("node", peers, publish)
            await eventually(lambda: other.sockets.send_peer("node", b"old"), "a connection")
            node.close()
            for _ in range(50):  # the sender's loop has not seen the connection end
                assert other.sockets.send_peer("node", b"old")
            node = Node(FREE, peers, publish)
            async with closing(node):

                def arrived() -> bool:
                    other.sockets.send_peer("node", b"new")
                    return bool(node.from_peers)

                await eventually(arrived, "a new connection")
                assert set(node.from_peers) == {b"new"}

    run(test)


def test_a_peer_that_was_down_for_long_is_reached_within_its_restart_grace(monkeypatch) -> None:
    delays, after = [], reconnect._Backoff.after

    def at_once(backoff, delay_s, retry):
        delays.append(delay_s)
        after(backoff, 0.0, retry)

    async def test() -> None:
        node, other = Node(), Node()
        async with closing(other):
            peers, publish = node.sockets.peers_endpoint, node.sockets.publish_endpoint
            node.close()
            monkeypatch.setattr(reconnect._Backoff, "after", at_once)
            other.sockets.connect_peer("node", peers, publish)
            await eventually(lambda: len(delays) > 20, "the longest backoff")

    run(test)
    # After the connection, there must be time for a vote request and one repeat.
    settings = Settings()
    assert max(delays) + 2 * settings.election_timeout_max_s < settings.restart_grace_s


def test_a_node_may_go_while_its_responses_are_half_read() -> None:
    async def test() -> None:
        node, caller = Node(), SlowCaller()
        async with closing(caller, node):
            endpoint, node.echo = node.sockets.clients_endpoint, False
            caller.sockets.connect(endpoint)
            caller.sockets.send(endpoint, b"hello")
            await eventually(lambda: node.routes, "its route")
            assert node.sockets.send_client(*node.routes, b"first", b"second")
            await eventually(lambda: caller.sockets.receive(1), "the first")
            node.close()
            await eventually(lambda: not caller.sockets.connected(endpoint), "the end seen")
            async with closing(Node(endpoint)):
                await eventually(lambda: caller.sockets.connected(endpoint), "it is back")
                assert caller.sockets.receive(TURN) == []
                caller.sockets.send(endpoint, b"again")
                await eventually(caller.sockets.pending, "an answer")
                assert caller.sockets.receive(TURN) == [(endpoint, b"again")]

    run(test)


def test_a_node_may_go_while_what_it_published_is_unread() -> None:
    """To look whether something has come is to begin reading it: the topic is taken."""

    async def test() -> None:
        node, caller = Node(), SlowCaller()
        async with closing(caller, node):
            endpoint = node.sockets.publish_endpoint
            caller.sockets.listen({endpoint: None}, {b"t": None})
            await eventually(lambda: node.sockets.counters["subscriptions"], "the subscription")
            node.sockets.publish(b"t", b"last words")
            await eventually(caller.sockets.pending, "the frame")
            node.close()
            again = Node(publish=endpoint)
            async with closing(again):
                await eventually(lambda: again.sockets.counters["subscriptions"], "it is back")
                assert caller.sockets.receive_published(TURN) == [(b"t", b"last words")]

    run(test)


@pytest.mark.slow
@pytest.mark.parametrize("share", [publish_limit.BACKLOG_BYTES, 12 << 20])
def test_a_subscriber_that_does_not_read_is_disconnected(foreign, share) -> None:
    async def test() -> None:
        node = Node()
        reader = SlowCaller()
        silent = foreign.socket(zmq.SUB)
        async with closing(silent, reader, node):
            sockets = node.sockets
            reader.sockets.listen({sockets.publish_endpoint: None}, {b"t": None})
            silent.rcvhwm = 1
            silent.rcvbuf = 65536
            silent.reconnect_ivl = -1
            silent.subscribe(b"")
            silent.connect(sockets.publish_endpoint)
            await eventually(lambda: sockets.counters["subscriptions"] == 2, "the subscriptions")
            frame = bytes(1 << 20)
            node.publications.set_limit(share)
            uses = []
            for _ in range(2 * share // len(frame)):
                sockets.publish(b"t", frame)
                await eventually(lambda: reader.sockets.receive_published(TURN), "the frame")
                uses.append(node.publications.used())
            assert sockets.counters["send_full"] == 1
            await eventually(lambda: sockets.connections()["publish"] == 1, "the disconnect")
            assert max(uses) > share // 2 and not node.publications.used()

    run(test)


def test_subscriptions_made_while_a_node_was_down_take_effect() -> None:
    async def test() -> None:
        node, caller = Node(), SlowCaller()
        endpoint = node.sockets.publish_endpoint
        node.close()
        async with closing(caller):
            for age in (b"old", b"new"):
                topics = {b"%b %03d" % (age, number): None for number in range(1000)}
                caller.sockets.listen({endpoint: None}, topics)
            node = Node(publish=endpoint)

            def received() -> bool:
                node.sockets.publish(b"new 999", b"news")
                return (b"new 999", b"news") in caller.sockets.receive_published(TURN)

            async with closing(node):
                await eventually(received, "the last topic")

    run(test)


@pytest.mark.slow
def test_a_client_may_go_while_the_node_has_no_room_for_its_frames() -> None:
    async def test() -> None:
        node, caller = Node(), Caller()
        async with closing(caller, node):
            endpoint = node.sockets.clients_endpoint
            node.scheduled = True  # busy with something else
            with zmtp_connection(endpoint) as raw:
                raw.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
                raw.sendall(b"\x00\x01x" * 2000)
                await eventually(node.sockets.pending, "its frames")
            # When ZeroMQ hangs up on who never greeted, its other timers have run, too.
            reader, writer = await asyncio.open_connection("127.0.0.1", port(endpoint))
            async with closing(writer):
                await asyncio.wait_for(reader.read(), DEADLINE_S)
            node.turn()
            caller.sockets.connect(endpoint)
            await responds(caller, endpoint)

    run(test)


def test_the_outbox_is_bounded_and_invalid_endpoints_raise() -> None:
    async def test() -> None:
        with socket.create_server(("127.0.0.1", 0)) as held:
            nobody = f"tcp://127.0.0.1:{held.getsockname()[1]}"
        caller = Caller()
        async with closing(caller):
            caller.sockets.connect(nobody)
            caller.sockets.connect(nobody)
            assert caller.sockets.endpoints == [nobody]
            sent = [caller.sockets.send(nobody, b"x") for _ in range(OUTBOX_MESSAGES + 5)]
            assert sent == [True] * OUTBOX_MESSAGES + [False] * 5
            assert not caller.sockets.connected(nobody)
            assert not caller.sockets.send("tcp://127.0.0.1:1", b"x")
            assert caller.sockets.counters == {"send_full": 5, "send_unreachable": 1}
            with pytest.raises(ValueError, match="nonsense"):
                caller.sockets.connect("nonsense")
            with pytest.raises(ValueError, match="port"):
                caller.sockets.connect("tcp://127.0.0.1:70001")

    run(test)


def test_client_that_has_gone_is_counted() -> None:
    async def test() -> None:
        node, caller = Node(), Caller()
        async with closing(node):
            caller.sockets.connect(node.sockets.clients_endpoint)
            await responds(caller, node.sockets.clients_endpoint)
            (route,) = node.routes
            caller.close()
            await eventually(lambda: not node.sockets.send_client(route, b"x"), "the client gone")
            assert node.sockets.counters["send_unreachable"] >= 1
            assert not node.sockets.send_client(b"no such route", b"x")

    run(test)


def test_client_that_does_not_read_loses_frames_and_harms_nobody(
    foreign: zmq.Context[Any],
) -> None:
    async def test() -> None:
        node, caller = Node(), Caller()
        async with closing(caller, node):
            endpoint = node.sockets.clients_endpoint
            silent = foreign.socket(zmq.DEALER)
            silent.rcvhwm, silent.linger = 1, 0
            silent.connect(endpoint)
            silent.send(b"hello")
            await eventually(lambda: len(node.routes) == 1, "its route")
            (route,) = node.routes
            frame = b"x" * 65536

            def full() -> bool:
                """Soon: who does not read is cut off after 3 s."""
                return not all(node.sockets.send_client(route, frame) for _ in range(100))

            await eventually(full, "its queue full")
            assert node.sockets.counters["send_full"] == 1
            caller.sockets.connect(endpoint)
            await responds(caller, endpoint)

    run(test)


def test_close_sends_the_last_frames(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(client_sockets, "LINGER_MS", 20 * client_sockets.LINGER_MS)  # for a stall

    async def test() -> None:
        node, caller = Node(), Caller()
        async with closing(node):
            caller.sockets.connect(node.sockets.clients_endpoint)
            await responds(caller, node.sockets.clients_endpoint)
            before = sum(node.routes.values())
            node.echo = False
            for _ in range(20):
                caller.sockets.send(node.sockets.clients_endpoint, b"x" * (1 << 20))
            caller.sockets.send(node.sockets.clients_endpoint, b"goodbye")
            caller.sockets.close()
            caller.sockets.close()
            await eventually(lambda: sum(node.routes.values()) == before + 21, "the last frames")
            caller.close()

    run(test)


def test_an_address_that_cannot_be_bound_raises_a_typed_error() -> None:
    async def test() -> None:
        node = Node()
        async with closing(node):
            with pytest.raises(AddressInUse, match=node.sockets.peers_endpoint) as caught:
                Node(peers=node.sockets.peers_endpoint)
            assert caught.value.endpoint == node.sockets.peers_endpoint
            with pytest.raises(NotLoopback, match="insecure"):
                Node(clients="tcp://*:0")
            with pytest.raises(BindFailed):
                Node(publish="tcp://127.0.0.1:999999")

    run(test)


def test_a_client_reaches_a_node_over_ipv6() -> None:
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        pytest.skip("no IPv6 here")

    async def test() -> None:
        node, caller = Node(clients="tcp://[::1]:*"), Caller()
        async with closing(caller, node):
            caller.sockets.connect(node.sockets.clients_endpoint)
            await responds(caller, node.sockets.clients_endpoint)

    run(test)


def test_only_local_endpoints_count_as_loopback() -> None:
    for endpoint in ("tcp://127.0.0.1:1", "tcp://localhost:1", "tcp://[::1]:1", "ipc:///x"):
        assert is_loopback(endpoint)
    for endpoint in ("tcp://*:1", "tcp://0.0.0.0:1", "tcp://[::]:1", "tcp://host:1", "udp://x", ""):
        assert not is_loopback(endpoint)


def test_context_ended_too_early_is_no_exception_in_the_loop() -> None:
    async def test() -> None:
        node, caller = Node(), Caller()
        async with closing(node):
            caller.sockets.connect(node.sockets.clients_endpoint)
            await responds(caller, node.sockets.clients_endpoint)
            caller.sockets._links[node.sockets.clients_endpoint].direct.socket.raw.close(0)
            assert not caller.sockets.send(node.sockets.clients_endpoint, b"x")
            assert caller.sockets.receive(1) == []
            assert caller.sockets.counters["socket_ENOTSOCK"] >= 1
            caller.close()

    run(test)


@pytest.mark.skipif(not hasattr(socket, "TCP_KEEPIDLE"), reason="needs TCP_KEEPIDLE")
def test_a_node_probes_idle_peers_every_second_and_idle_clients_less_often() -> None:
    async def test() -> None:
        node, caller = Node(), Caller()
        async with closing(caller, node):
            sockets = node.sockets
            caller.sockets.connect(sockets.clients_endpoint)
            caller.sockets.connect(sockets.peers_endpoint)
            idle_s = []
            for listener in sockets._listeners[:2]:
                connections = listener.socket.monitor.connections()
                await responds(caller, sockets.clients_endpoint)
                await eventually(lambda connections=connections: connections, "a connection")
                with borrowed(next(iter(connections))) as tcp:
                    idle_s.append(tcp.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE))
            assert idle_s == [4, 1]

    run(test)
