"""What plugins publish, over real sockets: to the plugin on other nodes, and to clients by topic.

The nodes are whole engines with raft on real sockets; what they keep is durable at once. Lost
frames are counted, and harm nobody.
"""

from __future__ import annotations

import asyncio
import itertools
import random
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest

from coterie.bus.client_sockets import ClientSockets
from coterie.bus.node_sockets import NodeSockets
from coterie.clients.core.core import Core
from coterie.clients.runtime.wire_codec import codec_for
from coterie.nodes.engine.assembly import assemble, bus_codec
from coterie.nodes.engine.engine import Effects
from coterie.nodes.monitoring.counters import Counters
from coterie.nodes.server.receiver import Receiver
from coterie.nodes.server.sender import Sender
from coterie.nodes.system import monotonic_s
from coterie.protocols.plugin import Message, Replicated
from coterie.protocols.raft.settings import Settings
from coterie.protocols.records import Identity, Member
from coterie.protocols.registry import builtin

from support.processes import eventually
from support.zmq_contexts import end_contexts, new_context, run  # noqa: F401

FREE = "tcp://127.0.0.1:*"


class Cry(Message, frozen=True, tag=0):
    text: str


class Crier(Replicated):
    """Publishes what it is told, and keeps what it hears."""

    name = "crier"
    messages = (Cry,)

    def __init__(self) -> None:
        self.received: list[tuple[str, str]] = []

    def machine(self, group: int) -> None:
        return None

    def on_message(self, sender: str, message: Message) -> None:
        assert isinstance(message, Cry)
        self.received.append((sender, message.text))

    def but_hellos(self) -> list[str]:
        return [text for _, text in self.received if "hello" not in text]


class Node:
    """An engine on real sockets, in turns; its disk is as fast as none."""

    def __init__(self, name: str, publish: str = FREE) -> None:
        self.name = name
        self.context = new_context()
        self.loop = asyncio.get_running_loop()
        self.scheduled = False
        self.timer: asyncio.TimerHandle | None = None
        self.durable = 0
        self.cries: list[tuple[bytes, Cry]] = []
        self.sockets = NodeSockets(
            self.context, self.loop, self.schedule, clients=FREE, peers=FREE, publish=publish
        )
        self.crier = Crier()
        self.incarnation = 100 + int(name[-1])
        self.numbers = itertools.count(1)

    def begin(self, members: list[Member]) -> None:
        plugins = [*builtin(), self.crier]
        identity = Identity(0, self.name, self.incarnation)
        settings = Settings(partitions=1, bootstrap_s=0.05)
        self.codec = bus_codec(plugins)
        self.counters = Counters()
        self.engine = assemble(identity, plugins, settings, members, {}, int(self.name[-1]))
        self.receiver = Receiver(self.codec, self.sockets, self.counters, monotonic_s)
        self.sender = Sender(self.codec, self.sockets, self.counters, monotonic_s)
        for member in members:
            if member.node != self.name:
                self.sockets.connect_peer(
                    member.node, member.peer_endpoint, member.publish_endpoint
                )
        self.leave(self.engine.start(monotonic_s()))
        self.schedule()

    def schedule(self) -> None:
        if not self.scheduled:
            self.scheduled = True
            self.loop.call_soon(self.turn)

    def turn(self) -> None:
        self.scheduled = False
        began = monotonic_s()
        self.engine.begin(began)
        if self.durable:
            self.engine.durable(self.durable)
            self.durable = 0
        self.receiver.receive(self.engine, began)
        cries, self.cries = self.cries, []
        for topic, cry in cries:
            self.crier.port.publish(topic, cry)
        self.leave(self.engine.end())
        if self.sockets.pending() or self.durable:
            self.schedule()
        at = self.engine.deadline()
        if self.timer is not None:
            self.timer.cancel()
        if at is not None:
            self.timer = self.loop.call_later(max(0.0, at - monotonic_s()), self.schedule)

    def leave(self, effects: Any) -> None:
        self.durable = max(self.durable, effects.write_number)
        self.sender.send(self.engine, effects)

    def cry(self, topic: bytes, *texts: str) -> None:
        """Publish all of these in the next turn."""
        self.cries += [(topic, Cry(text)) for text in texts]
        self.schedule()

    def forge(self, cluster: int, sender: str, incarnation: int, number: int, text: str) -> None:
        frame = self.codec.encode_publish(
            "crier", cluster, sender, incarnation, number, [Cry(text)]
        )
        self.sockets.publish(b"topic", frame)

    @property
    def cluster(self) -> int:
        return self.engine.identity.cluster

    def dropped(self, cause: str) -> int:
        return self.counters.dropped[cause] + self.engine.dropped.get(cause, 0)

    def close(self) -> None:
        self.scheduled = True  # no more turns
        if self.timer is not None:
            self.timer.cancel()
        self.sockets.close()
        self.context.term()


class Listener:
    """A client's core on real sockets."""

    def __init__(self, node: Node, topics: list[bytes]) -> None:
        self.context = new_context()
        self.sockets = ClientSockets(self.context, asyncio.get_running_loop(), self.receive)
        self.received: list[tuple[str, str]] = []
        self.reads = True
        self.core = Core([], codec_for([Crier()]), random.Random(1))
        self.core.nodes.cluster = node.cluster
        self.core.subscriptions.listen("crier", self.on_published)
        self.subscribe(topics)
        self.follow(node.sockets.publish_endpoint)

    def subscribe(self, topics: list[bytes]) -> None:
        self.core.subscriptions.topics = dict.fromkeys(topics)
        self.sockets.listen(self.core.nodes.publishers, self.core.subscriptions.topics)

    def follow(self, *publishers: str) -> None:
        self.core.nodes.learn([Member("n", 1, True, "", "", where) for where in publishers])
        self.sockets.listen(self.core.nodes.publishers, self.core.subscriptions.topics)

    def on_published(self, sender: str, message: Message, now: float) -> None:
        assert isinstance(message, Cry)
        self.received.append((sender, message.text))

    def receive(self) -> None:
        if self.reads:
            for topic, frame in self.sockets.receive_published(256):
                self.core.receive_published(topic, frame, monotonic_s())

    def close(self) -> None:
        self.sockets.close()
        self.context.term()


@asynccontextmanager
async def bootstrapped(count: int) -> AsyncIterator[list[Node]]:
    """Nodes that have founded a cluster and hear each other."""
    nodes = [Node(f"n{number + 1}") for number in range(count)]
    try:
        members = [
            Member(
                node.name,
                0,
                True,
                node.sockets.clients_endpoint,
                node.sockets.peers_endpoint,
                node.sockets.publish_endpoint,
            )
            for node in nodes
        ]
        for node in nodes:
            node.begin(members)
        leaders = lambda: {node.engine.log.leader(0)[0] for node in nodes}  # noqa: E731
        await eventually(lambda: len(leaders()) == 1 and None not in leaders(), "a leader")
        for node in nodes:
            await eventually(lambda node=node: hears(node, nodes), "all subscriptions")  # type: ignore[misc]
        yield nodes
    finally:
        for node in nodes:
            node.close()


@asynccontextmanager
async def listening(node: Node, topics: list[bytes]) -> AsyncIterator[Listener]:
    listener = Listener(node, topics)
    try:
        yield listener
    finally:
        listener.close()


def received(listener: Listener, node: Node, topic: bytes, text: str) -> bool:
    """Let the node publish it (again); true once the listener has heard it."""
    node.cry(topic, text)
    return ("n1", text) in listener.received


def hears(node: Node, nodes: list[Node]) -> bool:
    node.cry(b"hello", f"hello from {node.name}")
    reported = (node.name, f"hello from {node.name}")
    return all(reported in other.crier.received for other in nodes if other is not node)


def test_what_a_turn_publishes_comes_to_all_others_in_order() -> None:
    async def test() -> None:
        async with bootstrapped(3) as (one, two, three):
            await eventually(lambda: not one.cries, "an end of its hellos")
            sent = one.sockets.traffic()["publish"]["frames_out"]
            one.cry(b"a", "1", "2", "3")
            one.cry(b"b", "4")
            for node in (two, three):
                await eventually(lambda node=node: ("n1", "4") in node.crier.received, "the cry")  # type: ignore[misc]
            assert two.crier.but_hellos() == ["1", "2", "3", "4"]
            assert one.sockets.traffic()["publish"]["frames_out"] == sent + 2
            assert not any(sender == "n1" for sender, _ in one.crier.received)
            assert two.dropped("published_lost") == 0

    run(test)


def test_strangers_are_not_heard_and_losses_are_counted() -> None:
    async def test() -> None:
        async with bootstrapped(3) as nodes:
            speaker, hearer, *_ = (n for n in nodes if n.engine.log.leader(0)[0] != n.name)
            recorded = lambda: hearer.engine.log.recorded_incarnation(speaker.name)  # noqa: E731
            await eventually(lambda: recorded() == speaker.incarnation, "its incarnation recorded")
            cluster, name, ours = speaker.cluster, speaker.name, speaker.incarnation
            speaker.forge(cluster + 1, name, ours, 1, "of another cluster")
            speaker.forge(0, name, ours, 1, "of none")
            speaker.forge(cluster, name, ours + 1, 1, "of another disk")
            speaker.forge(cluster, name, ours, 1, "first")
            speaker.forge(cluster, name, ours, 5, "fifth")
            speaker.forge(cluster, name, ours, 1, "begun again")
            speaker.forge(cluster, name, ours, 2, "last")
            await eventually(lambda: (name, "last") in hearer.crier.received, "the last")
            assert hearer.crier.but_hellos() == ["first", "fifth", "begun again", "last"]
            assert hearer.dropped("cluster") == 2
            assert hearer.dropped("stranger") == 1
            assert hearer.dropped("published_lost") == 3

    run(test)


def test_a_client_hears_the_topics_it_wants() -> None:
    async def test() -> None:
        async with bootstrapped(1) as (node,), listening(node, []) as listener:
            node.cry(b"a/1", "lost: nobody has subscribed yet")
            await eventually(lambda: not node.cries, "the first publication")
            listener.subscribe([b"a/"])
            await eventually(lambda: received(listener, node, b"a/1", "joined"), "its subscription")
            node.cry(b"b/1", "not wanted")
            await eventually(
                lambda: received(listener, node, b"a/2", "likewise"), "the same beginning"
            )
            assert {text for _, text in listener.received} == {"joined", "likewise"}
            assert listener.core.subscriptions.lost == 0
            listener.subscribe([b"b/"])
            await eventually(
                lambda: received(listener, node, b"b/1", "wanted now"), "the other topic"
            )
            listener.received.clear()
            node.cry(b"a/1", "wanted no more")
            await eventually(
                lambda: received(listener, node, b"b/1", "after that"), "the other topic"
            )
            assert ("n1", "wanted no more") not in listener.received
            listener.subscribe([])
            assert listener.sockets.receive_published(1) == []

    run(test)


def test_a_client_finds_a_publisher_that_came_back() -> None:
    async def test() -> None:
        async with bootstrapped(1) as (node,), listening(node, [b""]) as listener:
            await eventually(lambda: received(listener, node, b"t", "here"), "its subscription")
            node.close()
            again = Node("n1", node.sockets.publish_endpoint)
            try:
                again.begin([Member("n1", 0, True, "", "", node.sockets.publish_endpoint)])
                await eventually(lambda: again.cluster != 0, "a cluster")
                listener.core.nodes.cluster = again.cluster
                await eventually(
                    lambda: received(listener, again, b"t", "back"), "the one that came back"
                )
            finally:
                again.close()

    run(test)


@pytest.mark.slow
def test_a_slow_subscriber_does_not_block_others() -> None:
    async def test() -> None:
        async with (
            bootstrapped(1) as (node,),
            listening(node, [b"t"]) as slow,
            listening(node, [b"t"]) as quick,
        ):
            for listener in (slow, quick):
                await eventually(
                    lambda at=listener: received(at, node, b"t", "join"), "a subscription"
                )  # type: ignore[misc]
            slow.reads = False
            for number in range(200):
                for _ in range(200):  # in all more than ZeroMQ's queues and the kernel's hold
                    node.forge(node.cluster, "n1", 1, next(node.numbers), "x" * 1024)
                text = f"{number}"
                await eventually(
                    lambda text=text: received(quick, node, b"t", text), "the quick one"
                )  # type: ignore[misc]
            assert quick.core.subscriptions.lost == 0
            slow.reads = True
            slow.receive()
            await eventually(lambda: received(slow, node, b"t", "at last"), "the slow one goes on")
            assert slow.core.subscriptions.lost > 0

    run(test)


def test_an_oversized_notification_is_dropped_and_counted() -> None:
    """As many a notification is; the node goes on, and the next ones leave."""

    async def test() -> None:
        async with bootstrapped(1) as (node,):
            sent = node.sockets.traffic()["clients"]
            node.leave(
                Effects(notifications={(b"gone", "crier"): [Cry("x" * (9 << 20)), Cry("y")]})
            )
            assert node.dropped("too_large_to_tell") == 1
            assert node.sockets.traffic()["clients"] == sent

    run(test)
