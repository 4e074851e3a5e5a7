"""Numbering, gap detection and simulated delivery of published frames."""

from __future__ import annotations

import msgspec
import pytest

from coterie.bench.verification.simulation.scenario import Options
from coterie.bench.verification.simulation.simulator import Simulation
from coterie.bus.publications import Gaps, Numbering
from coterie.protocols.plugin import Message, Replicated


def test_each_topic_of_each_plugin_is_counted_by_itself() -> None:
    numbering = Numbering()
    assert [numbering.next("p", b"a"), numbering.next("p", b"a")] == [1, 2]
    assert [numbering.next("p", b"b"), numbering.next("q", b"a")] == [1, 1]


def test_the_topic_used_least_recently_is_forgotten() -> None:
    numbering = Numbering(limit=2)
    for topic in (b"a", b"b", b"a", b"c"):
        numbering.next("p", topic)
    assert numbering.next("p", b"a") == 3
    assert numbering.next("p", b"b") == 1


def test_a_gap_is_what_is_missing_before_a_frame() -> None:
    gaps = Gaps()
    numbers = (4, 5, 8, 9, 9, 3, 4)  # joined late; two lost; one doubled; begun again
    assert [gaps.record("n", 1, "p", b"a", number) for number in numbers] == [0, 0, 2, 0, 0, 0, 0]
    assert gaps.lost == 2
    assert gaps.record("n", 2, "p", b"a", 7) == 0, "of another incarnation"
    assert gaps.record("n", 1, "p", b"b", 7) == 0, "of another topic"


def test_gaps_remember_no_more_than_they_may() -> None:
    gaps = Gaps(limit=2)
    for topic in (b"a", b"b", b"c"):
        gaps.record("n", 1, "p", topic, 1)
    assert gaps.record("n", 1, "p", b"a", 9) == 0


class Cry(Message, frozen=True, tag=0):
    number: int


class Crier(Replicated):
    """Publishes a number ten times a second; keeps the last one heard of each node."""

    name = "crier"
    messages = (Cry,)

    def __init__(self, received: dict[str, list[tuple[str, int]]]) -> None:
        self.received = received
        self.said = 0
        self.at = 0.0

    def machine(self, group: int) -> None:
        return None

    def on_message(self, sender: str, message: Message) -> None:
        assert isinstance(message, Cry)
        self.received.setdefault(self.port.node, []).append((sender, message.number))

    def deadline(self) -> float:
        return self.at

    def on_deadline(self) -> None:
        self.said += 1
        self.at = self.port.now() + 0.1
        self.port.publish(b"topic", Cry(self.said))


class CryingSimulation(Simulation):
    def __init__(self, seed: int) -> None:
        self.received: dict[str, list[tuple[str, int]]] = {}
        super().__init__(seed, Options(seconds=4.0), extra_plugins=lambda: [Crier(self.received)])
        self.scenario.caches.publication_loss = 0.0


@pytest.mark.slow
@pytest.mark.parametrize("encode", [False, True])
def test_a_simulated_publication_reaches_every_other_node(encode: bool) -> None:
    sim = CryingSimulation(7)
    sim.scenario.drawn = msgspec.structs.replace(sim.scenario.drawn, encode=encode)
    sim.run()
    assert len(sim.received) >= 3
    for node, received in sim.received.items():
        assert {sender for sender, _ in received} >= sim.nodes.keys() - {node}
        assert node not in {sender for sender, _ in received}


def test_subscribers_get_their_topics() -> None:
    sim = CryingSimulation(7)
    sim.network.subscriptions["client"] = (b"a/", b"b/")
    assert sim.cluster.subscribers("node1", b"b/1") == ["node2", "node3", "client"]
    assert sim.cluster.subscribers("node1", b"c/1") == ["node2", "node3"]
