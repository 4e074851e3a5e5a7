"""A cluster of one node becomes three, five, and three again, while clients work and nodes fail."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from coterie.bench.verification.simulation.counter import AddHere
from coterie.bench.verification.simulation.simulator import LIVENESS_S, Options, World
from coterie.protocols.errors import Code
from coterie.protocols.placement.machine import PlacementTable
from coterie.protocols.placement.messages import (
    Changed,
    DescribeRing,
    HandingOver,
    HandOver,
    ListMembers,
    MemberList,
    RemoveMember,
    Ring,
)
from coterie.protocols.plugin import Failure, Message, Request, Result

STEP_S = 15.0
"""So long each size may take to come about."""


class ScriptedWorld(World):
    """The operator follows a script; faults, if any, come between."""

    def begin(self) -> None:
        for node in self.nodes.values():
            node.start()
        self.clients.start()
        self.membership.start()
        self.until(lambda: not self.membership.unplaced(), "founded")

    def until(self, condition: Callable[[], bool], what: str) -> None:
        end = self.now + STEP_S
        while not condition():
            assert self.now < end, f"{what}: {self.membership.unplaced()}\n{self.story()[-3000:]}"
            self._run_until(self.now + 0.05)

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
        self.membership.finish()
        self.until(lambda: not self._unsettled(), "the end")
        self._judge()


@pytest.mark.parametrize("seed", range(1, 6))
def test_one_three_five_three_under_load(seed: int) -> None:
    world = ScriptedWorld(seed, Options(seconds=6 * STEP_S - LIVENESS_S, nodes=1, groups=4))
    world.begin()
    for count in (2, 3):
        world.grow()
        world.settle(count)
    world.grow()
    world.grow()
    world.settle(5)
    world.shrink()
    world.shrink()
    world.settle(3)
    world.end()
    assert world.clients.completed and world.membership.completed


@pytest.mark.parametrize("seed", range(1, 6))
def test_a_dead_node_does_not_keep_another_from_joining(seed: int) -> None:
    """Pitfall 25: a learner, or a voter, that is dead never blocks what a majority commits."""
    world = ScriptedWorld(seed, Options(seconds=3 * STEP_S, groups=3))
    world.begin()
    down = world.nodes["node2"]
    down.crash()
    world.grow()
    newcomer = list(world.nodes)[-1]

    def joined() -> bool:
        engine = world.nodes[newcomer].engine
        return engine is not None and engine.replicas[0].applied > 10

    world.until(joined, "the newcomer follows")
    down.start()
    world.settle(4)
    world.end()


def test_a_node_that_never_came_does_not_keep_another_from_its_share() -> None:
    world = ScriptedWorld(1, Options(seconds=3 * STEP_S, groups=7))
    late = world.nodes["node3"]
    for node in (world.nodes["node1"], world.nodes["node2"]):
        node.start()
    world.clients.start()
    world.membership.start()

    def placed(nodes: int) -> bool:
        engine = world.nodes["node1"].engine
        assert engine is not None
        table = engine.replicas[0].machines["placement"]
        assert isinstance(table, PlacementTable)
        return len(table.staying()) == nodes and not table.remaining()

    world.until(lambda: placed(3), "founded")
    world.grow()
    world.until(lambda: placed(4), "the newcomer has its share")
    late.start()
    world.settle(4)
    world.end()


def test_who_comes_late_leaves_no_partition_without_a_leader() -> None:
    """A majority founds. Two who were not heard of would be the majority of some partitions."""
    world = ScriptedWorld(1, Options(seconds=3 * STEP_S, nodes=5, groups=7))
    early, late = list(world.nodes.values())[:3], list(world.nodes.values())[3:]
    for node in early:
        node.start()
    world.clients.start()
    world.membership.start()

    def founded() -> bool:
        return all(
            node.engine is not None and node.engine.replicas[0].machines["placement"].found
            for node in early
        )

    world.until(founded, "founded without them")
    for node in late:
        node.start()
    world.settle(5)
    world.end()


def unknown_voters(world: ScriptedWorld) -> list[tuple[int, str]]:
    """Who votes in a partition without group 0 knowing that it may."""
    engines = [node.engine for node in world.nodes.values() if node.engine is not None]
    leading = [(engine, group) for engine in engines for group in engine.log.hosted.led()]
    tables = [e.replicas[0].machines["placement"] for e, group in leading if group == 0]
    found: list[tuple[int, str]] = []
    for table in tables[:1]:
        assert isinstance(table, PlacementTable)
        for engine, group in leading:
            standing = engine.log.hosted.stable_configuration(group) if group else None
            for member in standing[1].members if standing is not None else ():
                if member.voter and not table.groups[group].concerns(member.node):
                    found.append((group, member.node))
    return found


@pytest.mark.parametrize("delay", [0.3, 0.6, 0.9])
def test_who_votes_in_a_partition_is_known_to_group_0(delay: float) -> None:
    """Else it lets a node go that the partition needs for its majority: here two nodes are removed
    while their shares arrive."""
    world = ScriptedWorld(1, Options(seconds=4 * STEP_S, groups=13))
    world.begin()
    known = list(world.nodes)
    world.grow()
    world.grow()
    membership = world.membership
    world.until(lambda: not membership.operator.busy, "the operator")
    world._run_until(world.now + delay)
    for name in [name for name in world.nodes if name not in known]:
        world.until(lambda: not membership.operator.busy, "the operator")
        del membership.wanted[name]
        membership.operator.remove(name, -1, lambda: None)
    end = world.now + 2 * STEP_S
    while membership.unplaced():
        assert world.now < end, membership.unplaced()
        world._run_until(world.now + 0.005)
        assert unknown_voters(world) == []


@pytest.mark.parametrize("seed", range(1, 6))
def test_a_dead_node_can_be_removed(seed: int) -> None:
    world = ScriptedWorld(seed, Options(seconds=3 * STEP_S, nodes=4, groups=3))
    world.begin()
    name = world.shrink()
    world.nodes[name].crash()
    world.until(lambda: not world.membership.unplaced(), "it goes")
    assert name not in world.nodes and len(world.nodes) == 3
    world.end()


def ask(world: ScriptedWorld, group: int, operation: Message) -> Result:
    """What the operator is answered; a hand-over is told to the one node asked, and no other."""
    answers: list[Result] = []
    world.membership.operator.ask("placement", group, operation, answers.append)
    world.until(lambda: bool(answers), f"{operation}")
    return answers[0]


def calm_world(seed: int = 4, nodes: int = 3) -> ScriptedWorld:
    world = ScriptedWorld(seed, Options(seconds=3 * STEP_S, nodes=nodes, groups=3))
    world.network.heal()
    world.begin()
    return world


def test_members_and_ring_are_told() -> None:
    world = calm_world()
    listed = ask(world, 0, ListMembers())
    assert isinstance(listed, MemberList)
    assert [row.node for row in listed.members] == ["node1", "node2", "node3"]
    for row in listed.members:
        assert row.incarnation == world.nodes[row.node].storage.disk.incarnation
        assert (row.voter, row.state, row.groups, row.holds) == (True, "member", (1, 2), (1, 2))
    ring = ask(world, 0, DescribeRing())
    assert isinstance(ring, Ring)
    assert (ring.partitions, ring.replication, ring.remaining) == (2, 3, 0)
    for group in ring.groups:
        assert not group.moving and sorted(group.nodes) == [node for node, _ in group.members]
    refused = ask(world, 1, ListMembers())
    assert isinstance(refused, Failure) and refused.code is Code.MALFORMED


def test_a_leadership_is_handed_over_and_comes_back_to_the_preferred_node() -> None:
    world = calm_world()
    ring = ask(world, 0, DescribeRing())
    assert isinstance(ring, Ring)
    preferred, other, _ = ring.groups[0].nodes
    assert world.nodes[preferred].leads(1)
    assert ask(world, 1, HandOver(other)) == HandingOver()
    world.until(lambda: world.nodes[other].leads(1), "the other one leads")
    assert ask(world, 1, HandOver(other)) == HandingOver(), "it leads already"
    world.until(lambda: world.nodes[preferred].leads(1), "the preferred one leads again")
    for name in ("node9", ""):
        refused = ask(world, 1, HandOver(name))
        assert isinstance(refused, Failure) and refused.code is Code.MALFORMED
    world.end()


def test_the_last_node_stays() -> None:
    world = calm_world(nodes=1)
    refused = ask(world, 0, RemoveMember("node1"))
    assert isinstance(refused, Failure) and refused.code is Code.MALFORMED
    assert ask(world, 0, RemoveMember("node7")) == Changed()
    world.end()


def test_a_late_copy_does_not_remove_a_namesake() -> None:
    world = calm_world()
    world.grow()
    world.settle(4)
    listed = ask(world, 0, ListMembers())
    assert isinstance(listed, MemberList)
    (newcomer,) = [row for row in listed.members if row.node == "node4"]
    assert newcomer.added > 0 == listed.members[0].added
    assert ask(world, 0, RemoveMember("node4", newcomer.added - 1)) == Changed()
    assert not world.membership.unplaced()
    world.end()


def test_a_node_without_a_copy_names_one_that_has() -> None:
    world = ScriptedWorld(3, Options(nodes=5, groups=4))
    world.begin()
    asked = 0
    for name, node in world.nodes.items():
        engine = node.engine
        assert engine is not None
        for group in (1, 2, 3):
            if group not in engine.replicas:
                engine.begin(engine.now)
                engine.ask(Request("tally", 7, 0, group, 0, 1, [1], [AddHere(1)]))
                ((_, (failure,)),) = engine.end().answers
                assert isinstance(failure, Failure) and failure.code is Code.UNKNOWN_GROUP
                (named,) = failure.detail
                holder = world.nodes[named].engine
                assert named != name and holder is not None and group in holder.replicas
                asked += 1
    assert asked == 6, "five nodes, three groups, three copies of each"
