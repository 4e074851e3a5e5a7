"""A cluster of one node becomes three, five, and three again, while clients work and nodes fail."""

from __future__ import annotations

from collections.abc import Callable

import msgspec
import pytest

from coterie.bench.verification.simulation import raw_client, scenario
from coterie.bench.verification.simulation.counter import AddHere
from coterie.bench.verification.simulation.scenario import Options
from coterie.bench.verification.simulation.simulator import LIVENESS_S, Simulation
from coterie.protocols.errors import Code
from coterie.protocols.placement.machine import PlacementTable
from coterie.protocols.placement.messages import (
    Changed,
    DescribeRing,
    ListMembers,
    MemberList,
    RemoveMember,
    Ring,
    TransferLeadership,
    TransferStarted,
)
from coterie.protocols.plugin import Failure, Message, Request, Result

pytestmark = pytest.mark.slow

STEP_S = 15.0
"""Time limit for each step."""


class ScriptedSimulation(Simulation):
    """The operator follows a script; faults, if any, come between."""

    def begin(self) -> None:
        for node in self.nodes.values():
            node.start()
        self.clients.start()
        self.until(lambda: not self.membership.unplaced(), "bootstrapped")

    def until(self, condition: Callable[[], bool], what: str, limit_s: float = STEP_S) -> None:
        end = self.scheduler.now + limit_s
        while not condition():
            assert self.scheduler.now < end, (
                f"{what}: {self.membership.unplaced()}\n{self.trace.recent()[-3000:]}"
            )
            self.scheduler.run_until(self.scheduler.now + 0.05)

    def settle(self, count: int) -> None:
        self.until(lambda: not self.membership.unplaced(), f"{count} nodes")
        assert len(self.nodes) == len(self.membership.wanted) == count

    def grow(self) -> None:
        self.until(lambda: not self.membership.operator.busy, "the operator")
        assert self.membership.add()

    def shrink(self) -> str:
        self.until(lambda: not self.membership.operator.busy, "the operator")
        name = self.membership.remove()
        assert name
        return name

    def end(self) -> None:
        self.clients.finish()
        # A queue with a rate limit must first work off what the whole script has put.
        is_paced = any(limits.per_second for limits in self.scenario.queue_limits.values())
        self.until(lambda: not self.unsettled(), "the end", STEP_S * (6 if is_paced else 1))
        self.verify()


@pytest.mark.parametrize("seed", range(1, 6))
def test_a_cluster_grows_and_shrinks_under_load(seed: int) -> None:
    sim = ScriptedSimulation(seed, Options(seconds=6 * STEP_S - LIVENESS_S, nodes=1, groups=4))
    sim.begin()
    for count in (2, 3):
        sim.grow()
        sim.settle(count)
    sim.grow()
    sim.grow()
    sim.settle(5)
    sim.shrink()
    sim.shrink()
    sim.settle(3)
    sim.end()
    assert sim.clients.completed and sim.clients.raw_completed


@pytest.mark.parametrize("seed", range(1, 6))
def test_a_dead_node_does_not_keep_another_from_joining(seed: int) -> None:
    """A dead learner or voter never blocks a majority."""
    sim = ScriptedSimulation(seed, Options(seconds=3 * STEP_S, groups=3))
    sim.begin()
    down = sim.nodes["node2"]
    down.crash()
    sim.grow()
    newcomer = list(sim.nodes)[-1]

    def joined() -> bool:
        engine = sim.nodes[newcomer].engine
        return engine is not None and engine.replicas[0].applied > 10

    sim.until(joined, "the newcomer follows")
    down.start()
    sim.settle(4)
    sim.end()


@pytest.mark.parametrize("seed", range(1, 3))
def test_a_lost_disk_is_refilled_after_all_its_peers_were_replaced(seed: int, monkeypatch) -> None:
    draw = scenario.draw_deployment

    def without_own_keys(*arguments):
        return msgspec.structs.replace(draw(*arguments), keys_from=None)

    monkeypatch.setattr(scenario, "draw_deployment", without_own_keys)
    sim = ScriptedSimulation(seed, Options(seconds=6 * STEP_S, groups=3))
    sim.begin()
    node = sim.nodes["node1"]
    first = node.host.configured_for(node)
    sim.grow()
    sim.grow()
    sim.settle(5)
    for name in ("node2", "node3"):
        sim.until(lambda: not sim.membership.operator.busy, "the operator")
        assert sim.membership.remove(name) == name
    sim.settle(3)
    sim.until(sim.membership.fully_replicated, "three copies")
    assert not {"node2", "node3"} & set(sim.nodes)
    monkeypatch.setattr(node.host, "configured_for", lambda _: first)
    node.crash()
    node.wipe()
    node.start()
    sim.until(sim.membership.fully_replicated, "the refill")
    sim.end()


def test_a_node_that_never_came_does_not_keep_another_from_its_share() -> None:
    sim = ScriptedSimulation(1, Options(seconds=3 * STEP_S, groups=7))
    sim.scenario.settings = msgspec.structs.replace(sim.scenario.settings, repair_s=0)
    late = sim.nodes["node3"]
    for node in (sim.nodes["node1"], sim.nodes["node2"]):
        node.start()
    sim.clients.start()

    def placed(nodes: int) -> bool:
        engine = sim.nodes["node1"].engine
        assert engine is not None
        table = engine.replicas[0].machines["placement"]
        assert isinstance(table, PlacementTable)
        return len(table.staying()) == nodes and not table.remaining()

    sim.until(lambda: placed(3), "bootstrapped")
    sim.grow()
    sim.until(lambda: placed(4), "the newcomer has its share")
    late.start()
    sim.settle(4)
    sim.end()


def test_late_nodes_leave_no_partition_without_a_leader() -> None:
    """A majority bootstraps. The two absent nodes would be a majority of some partitions."""
    sim = ScriptedSimulation(1, Options(seconds=3 * STEP_S, nodes=5, groups=7))
    early, late = list(sim.nodes.values())[:3], list(sim.nodes.values())[3:]
    for node in early:
        node.start()
    sim.clients.start()

    def bootstrapped() -> bool:
        return all(
            node.engine is not None and node.engine.replicas[0].machines["placement"].found
            for node in early
        )

    sim.until(bootstrapped, "bootstrapped without them")
    for node in late:
        node.start()
    sim.settle(5)
    sim.end()


def unknown_voters(sim: ScriptedSimulation) -> list[tuple[int, str]]:
    """Partition voters that group 0 does not know about."""
    engines = [node.engine for node in sim.nodes.values() if node.engine is not None]
    leading = [(engine, group) for engine in engines for group in engine.log.hosted.led()]
    tables = [e.replicas[0].machines["placement"] for e, group in leading if group == 0]
    found: list[tuple[int, str]] = []
    for table in tables[:1]:
        assert isinstance(table, PlacementTable)
        for engine, group in leading:
            configuration = engine.log.hosted.stable_configuration(group) if group else None
            for member in configuration[1].members if configuration is not None else ():
                if member.voter and not table.groups[group].concerns(member.node):
                    found.append((group, member.node))
    return found


@pytest.mark.parametrize("delay", [0.3, 0.6, 0.9])
def test_partition_voters_are_known_to_group_0(delay: float) -> None:
    """Otherwise group 0 could remove a node that a partition needs for its quorum. Here two nodes
    are removed while their replicas are being filled."""
    sim = ScriptedSimulation(1, Options(seconds=4 * STEP_S, groups=13))
    sim.begin()
    known = list(sim.nodes)
    sim.grow()
    sim.grow()
    membership = sim.membership
    sim.until(lambda: not membership.operator.busy, "the operator")
    sim.scheduler.run_until(sim.scheduler.now + delay)
    for name in [name for name in sim.nodes if name not in known]:
        sim.until(lambda: not membership.operator.busy, "the operator")
        del membership.wanted[name]
        membership.operator.remove(name, -1, lambda: None)
    end = sim.scheduler.now + 2 * STEP_S
    while membership.unplaced():
        assert sim.scheduler.now < end, membership.unplaced()
        sim.scheduler.run_until(sim.scheduler.now + 0.005)
        assert unknown_voters(sim) == []


@pytest.mark.parametrize("seed", range(1, 6))
def test_a_dead_node_can_be_removed(seed: int) -> None:
    sim = ScriptedSimulation(seed, Options(seconds=3 * STEP_S, nodes=4, groups=3))
    sim.begin()
    name = sim.shrink()
    sim.nodes[name].crash()
    sim.until(lambda: not sim.membership.unplaced(), "it goes")
    assert name not in sim.nodes and len(sim.nodes) == 3
    sim.end()


def send_request(sim: ScriptedSimulation, group: int, operation: Message) -> Result:
    """Send a request as the operator and return the response."""
    responses: list[Result] = []
    sim.membership.operator.request("placement", group, operation, responses.append)
    sim.until(lambda: bool(responses), f"{operation}")
    return responses[0]


def calm_run(seed: int = 4, nodes: int = 3) -> ScriptedSimulation:
    sim = ScriptedSimulation(seed, Options(seconds=3 * STEP_S, nodes=nodes, groups=3))
    sim.network.heal()
    sim.begin()
    return sim


def test_members_and_ring_are_reported() -> None:
    sim = calm_run()
    listed = send_request(sim, 0, ListMembers())
    assert isinstance(listed, MemberList)
    assert [row.node for row in listed.members] == ["node1", "node2", "node3"]
    for row in listed.members:
        assert row.incarnation == sim.nodes[row.node].storage.disk.incarnation
        assert (row.voter, row.state, row.groups, row.holds) == (True, "member", (1, 2), (1, 2))
    ring = send_request(sim, 0, DescribeRing())
    assert isinstance(ring, Ring)
    assert (ring.partitions, ring.replication, ring.remaining) == (2, 3, 0)
    for group in ring.groups:
        assert not group.moving and sorted(group.nodes) == [node for node, _ in group.members]
    refused = send_request(sim, 1, ListMembers())
    assert isinstance(refused, Failure) and refused.code is Code.MALFORMED


def test_a_leadership_is_handed_over_and_comes_back_to_the_preferred_node() -> None:
    sim = calm_run()
    ring = send_request(sim, 0, DescribeRing())
    assert isinstance(ring, Ring)
    preferred, other, _ = ring.groups[0].nodes
    assert sim.nodes[preferred].leads(1)
    assert send_request(sim, 1, TransferLeadership(other)) == TransferStarted()
    sim.until(lambda: sim.nodes[other].leads(1), "the other one leads")
    assert send_request(sim, 1, TransferLeadership(other)) == TransferStarted(), "it leads already"
    sim.until(lambda: sim.nodes[preferred].leads(1), "the preferred one leads again")
    for name in ("node9", ""):
        refused = send_request(sim, 1, TransferLeadership(name))
        assert isinstance(refused, Failure) and refused.code is Code.MALFORMED
    sim.end()


def test_the_last_node_stays() -> None:
    sim = calm_run(nodes=1)
    refused = send_request(sim, 0, RemoveMember("node1"))
    assert isinstance(refused, Failure) and refused.code is Code.MALFORMED
    assert send_request(sim, 0, RemoveMember("node7")) == Changed()
    sim.end()


def test_a_late_copy_does_not_remove_a_namesake() -> None:
    sim = calm_run()
    sim.grow()
    sim.settle(4)
    listed = send_request(sim, 0, ListMembers())
    assert isinstance(listed, MemberList)
    (newcomer,) = [row for row in listed.members if row.node == "node4"]
    assert newcomer.added > 0 == listed.members[0].added
    assert send_request(sim, 0, RemoveMember("node4", newcomer.added - 1)) == Changed()
    assert not sim.membership.unplaced()
    sim.end()


def test_a_node_without_a_copy_names_one_that_has() -> None:
    sim = ScriptedSimulation(3, Options(nodes=5, groups=4))
    sim.begin()
    requested = 0
    for name, node in sim.nodes.items():
        engine = node.engine
        assert engine is not None
        for group in (1, 2, 3):
            if group not in engine.replicas:
                engine.begin(engine.now)
                engine.on_request(Request("tally", 7, 0, group, 0, 1, [1], [AddHere(1)]))
                ((_, (failure,)),) = engine.end().responses
                assert isinstance(failure, Failure) and failure.code is Code.UNKNOWN_GROUP
                (named,) = failure.detail
                holder = sim.nodes[named].engine
                assert named != name and holder is not None and group in holder.replicas
                requested += 1
    assert requested == 6, "five nodes, three groups, three copies of each"


def replicated_run(seed):
    sim = ScriptedSimulation(seed, Options(seconds=3 * STEP_S, groups=3))
    sim.begin()
    sim.until(sim.membership.fully_replicated, "replicated")
    return sim


def replace_disk(node):
    node.crash()
    node.wipe()
    node.start()


@pytest.mark.parametrize("leader", [False, True])
def test_a_rolled_back_node_is_refilled(leader):
    sim = replicated_run(2)
    node = next(node for node in sim.nodes.values() if node.leads() == leader)
    copy = node.storage.copy()
    sim.scheduler.run_until(sim.scheduler.now + 1.0)
    node.crash()
    node.roll_back(copy)
    node.start()
    sim.until(sim.membership.fully_replicated, "refilled")
    sim.end()


def test_two_empty_nodes_wait_for_a_stalled_survivor():
    sim = replicated_run(1)
    sim.scenario.settings = msgspec.structs.replace(sim.scenario.settings, bootstrap_all=True)
    *lost, survivor = sim.nodes.values()
    survivor.pause(sim.scheduler.now + 3.0)
    for node in lost:
        replace_disk(node)
    sim.until(lambda: all(node.engine.identity.cluster for node in lost), "joined")
    assert {node.engine.identity.cluster for node in lost} == {survivor.engine.identity.cluster}


def test_a_foreign_node_is_reported_on_both_sides():
    sim = replicated_run(1)
    node = sim.nodes["node3"]
    node.crash()
    node.wipe()
    node.storage.disk.cluster = 0xBAD
    node.start()

    def reported():
        return [sorted(n.engine.log.status()["foreign"]) for n in sim.nodes.values()]

    sim.until(lambda: reported() == [["node3"], ["node3"], ["node1", "node2"]], "reported")
    replace_disk(node)
    sim.until(lambda: not any(reported()), "cleared")
    sim.settle(3)


def test_a_dead_node_does_not_look_alive_when_its_partitions_hibernate_again():
    def control_leader_takes_over(seed):
        sim = calm_run(seed)
        leader = next(node for node in sim.nodes.values() if node.leads())
        dead = next(node for node in sim.nodes.values() if node.leads(1))
        if dead is leader:
            return False
        raft = leader.engine.log
        dead.crash()
        sim.until(lambda: dead.name not in raft.hosted.live(), "missed")
        for _ in range(60):
            sim.scheduler.run_until(sim.scheduler.now + 0.05)
            assert dead.name not in raft.hosted.live()
        return leader.leads(1)

    assert any(map(control_leader_takes_over, range(4, 20)))  # either survivor may win


def test_a_removal_that_would_lose_the_quorum_is_refused(monkeypatch):
    sim = calm_run()
    dead, live = (node for node in sim.nodes.values() if not node.leads())
    dead.crash()
    sim.scheduler.run_until(sim.scheduler.now + 1.5)
    monkeypatch.setattr(raw_client, "RETRYABLE", (Code.NOT_LEADER,))
    refusal = send_request(sim, 0, RemoveMember(live.name))
    assert (refusal.code, refusal.detail) == (Code.BUSY, ("quorum", dead.name))
    assert send_request(sim, 0, RemoveMember(dead.name)) == Changed()
