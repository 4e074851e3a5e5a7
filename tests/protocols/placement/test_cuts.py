"""The two questions of a cut, between nodes whose messages and reads the test delivers."""

import random
from types import SimpleNamespace

import pytest

from coterie.protocols.errors import Code
from coterie.protocols.placement.cuts import Cuts
from coterie.protocols.placement.messages import CommitsHeld, Cut, HoldCommits, Position


class Node:
    """The `Port` and the `Groups` of one node."""

    heartbeat_s = 0.05

    def __init__(self, cluster, name, positions):
        self.cluster, self.node, self.positions = cluster, name, positions
        self.random, self.holds, self.reads = random.Random(1), False, []
        self.cuts = Cuts(self, self, lambda to, message: cluster.sent.append((name, to, message)))

    def now(self):
        return self.cluster.time_s

    def members(self):
        return [SimpleNamespace(node=name) for name in self.cluster.nodes]

    def reply(self, request, results):
        self.cluster.results += results

    def read(self, group, token):
        self.reads.append(token)

    def commit_positions(self):
        return self.positions

    def hold_commits(self, holds):
        self.holds = holds


class Cluster:
    def __init__(self):
        self.time_s, self.sent, self.results = 0.0, [], []
        led = {"a": [(0, 1, 10)], "b": [(1, 1, 20), (2, 1, 30)], "c": []}
        self.nodes = {name: Node(self, name, positions) for name, positions in led.items()}
        self.a, self.b, self.c = self.nodes.values()
        self.a.cuts.take(None, 2)

    def deliver(self, rounds=1):
        for _ in range(rounds):
            sent, self.sent = self.sent, []
            for sender, to, message in sent:
                self.nodes[to].cuts.on_message(sender, message)

    def finish_reads(self, count=None):
        for node in self.nodes.values():
            for token in node.reads[:count]:
                node.reads.remove(token)
                node.cuts.on_read(token)
        self.deliver()

    def wait(self, seconds):
        self.time_s += seconds
        for node in self.nodes.values():
            if node.cuts.deadline() <= self.time_s:
                node.cuts.on_deadline()


@pytest.fixture
def cluster():
    return Cluster()


def test_the_others_hold_from_the_first_question_to_the_second(cluster):
    cluster.deliver(2)
    assert [node.holds for node in cluster.nodes.values()] == [False, True, True]
    cluster.deliver()
    assert not any(node.holds for node in cluster.nodes.values())
    cluster.finish_reads()
    assert cluster.results == [Cut((10, 20, 30))]


def test_a_leader_must_prove_that_it_still_leads_each_group(cluster):
    cluster.deliver(4)
    cluster.finish_reads(1)
    assert cluster.results == []
    cluster.finish_reads()
    assert cluster.results == [Cut((10, 20, 30))]


@pytest.mark.parametrize("later", [[(1, 1, 21)], [(1, 3, 20)], []])
def test_a_leader_that_has_moved_on_fails_the_attempt(cluster, later):
    cluster.deliver(2)
    cluster.b.positions = [*later, (2, 1, 30)]
    cluster.deliver()
    cluster.finish_reads()
    cluster.wait(1.0)
    (failure,) = cluster.results
    assert failure.code is Code.BUSY and "b did not confirm" in failure.text


def test_a_silent_node_that_leads_nothing_is_not_needed(cluster):
    cluster.sent = [one for one in cluster.sent if one[1] != "c"]
    cluster.deliver(3)
    cluster.finish_reads()
    assert cluster.results == [Cut((10, 20, 30))]


def test_a_report_for_an_earlier_attempt_does_not_count(cluster):
    cluster.deliver()
    late, cluster.sent = cluster.sent, []
    cluster.wait(1.0)
    assert "no leader of group 1" in cluster.results.pop().text
    cluster.a.cuts.take(None, 2)
    cluster.sent = late
    cluster.deliver()
    assert cluster.sent == []


def test_a_second_backup_waits_for_the_first_attempt(cluster):
    cluster.a.cuts.take(None, 2)
    assert cluster.results.pop().code is Code.BUSY


def test_holds_cannot_follow_each_other_without_a_break(cluster):
    node, holding = cluster.b, []
    for cut in range(1, 8):
        node.cuts.on_message("a", HoldCommits(cut))
        holding.append(node.holds)
        cluster.wait(0.11)
    assert holding == [True, True, False, False, True, True, False]
    assert cluster.sent[-1][2] == CommitsHeld(7, (Position(1, 1, 20), Position(2, 1, 30)))
