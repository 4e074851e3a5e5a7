"""The placement table and the reconciliation steps."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from coterie.protocols.errors import Code
from coterie.protocols.placement.machine import Node, Placed, PlacementTable
from coterie.protocols.placement.messages import (
    NODES_MAX,
    AddMember,
    Changed,
    CreatePartitions,
    Place,
    RecordMembers,
    RemoveMember,
    TransferLeadership,
)
from coterie.protocols.placement.plugin import PlacementPlugin
from coterie.protocols.placement.reconciler import (
    Leave,
    Reconfigure,
    Settled,
    Wait,
    may_vote,
    next_control_step,
    next_step,
)
from coterie.protocols.placement.ring import place
from coterie.protocols.plugin import CONTROL, Failure, Moment, Request
from coterie.protocols.records import VOTERS_MAX, Configuration, Member

from support.control_group import ControlGroup, DirectPort


def member(node: str, incarnation: int = 1, voter: bool = True) -> Member:
    return Member(node, incarnation, voter, f"{node}:1", f"{node}:2", f"{node}:3")


def add(node: str) -> AddMember:
    return AddMember(node, f"{node}:1", f"{node}:2", f"{node}:3")


FOUND = CreatePartitions(
    3, (member("a"), member("b"), member("c", 0)), place(("a", "b", "c"), 12, 3)
)


class Table(PlacementTable):
    def do(self, operation: Any) -> Any:
        result = self.apply(Moment(), operation)
        self.check()
        return result


@pytest.fixture
def table() -> Table:
    table = Table()
    table.do(FOUND)
    return table


def states(table: PlacementTable) -> dict[str, str]:
    return {node.node: node.state for node in table.nodes.values()}


def test_bootstrap_places_the_groups_where_their_members_are(table: Table) -> None:
    assert len(table.groups) == 12
    for group, row in table.groups.items():
        assert row.members == (("a", 1, True), ("b", 1, True), ("c", 0, True))
        assert not row.moving
        assert table.initial_configuration(group, 7) == Configuration(
            7, (Member("a", 1, True), Member("b", 1, True), Member("c", 0, True))
        )


def test_bootstrap_a_second_time_changes_nothing(table: Table) -> None:
    before = list(table.snapshot())
    table.do(CreatePartitions(1, (member("z"),), (("z",),)))
    assert list(table.snapshot()) == before


@pytest.mark.parametrize("operation", [add("d"), RemoveMember("a")])
def test_membership_changes_are_busy_before_the_bootstrap(operation: Any) -> None:
    result = Table().do(operation)
    assert isinstance(result, Failure) and result.code is Code.BUSY


def test_a_node_joins_once_it_is_reported_and_leaves_once_it_is_not(table: Table) -> None:
    assert table.do(add("d")) == Changed() == table.do(add("d"))
    assert states(table)["d"] == "joining" and "d" not in table.staying()
    table.do(RecordMembers(0, 2, (("a", 1, True), ("d", 0, False))))
    assert states(table)["d"] == "joining"
    table.do(RecordMembers(0, 3, (("a", 1, True), ("d", 4, False))))
    assert states(table)["d"] == "member"
    assert table.do(RemoveMember("d")) == Changed() == table.do(RemoveMember("d"))
    table.do(RecordMembers(0, 2, (("a", 1, True),)))
    assert states(table)["d"] == "leaving", "an older report"
    table.do(RecordMembers(0, 5, (("a", 1, True),)))
    assert "d" not in table.nodes
    assert table.do(RemoveMember("d")) == Changed()


@pytest.mark.parametrize(
    ("operation", "code"),
    [
        (AddMember("a", "a:1", "a:2", "other"), Code.SETTINGS_DIFFER),
        (AddMember("d", "d:1", "a:2", "d:3"), Code.SETTINGS_DIFFER),
        (AddMember("d d", "d:1", "d:2", "d:3"), Code.MALFORMED),
        (AddMember("d", "", "d:2", "d:3"), Code.MALFORMED),
        (AddMember("d", "x" * 256, "d:2", "d:3"), Code.MALFORMED),
        (TransferLeadership("a"), Code.MALFORMED),
    ],
)
def test_invalid_membership_changes_are_refused(table: Table, operation: Any, code: Code) -> None:
    result = table.do(operation)
    assert isinstance(result, Failure) and result.code is code and result.text


def test_a_leaving_node_cannot_be_added_and_the_last_not_removed(table: Table) -> None:
    table.do(RemoveMember("a"))
    again = table.do(add("a"))
    assert isinstance(again, Failure) and again.code is Code.SETTINGS_DIFFER
    table.do(RemoveMember("b"))
    last = table.do(RemoveMember("c"))
    assert isinstance(last, Failure) and last.code is Code.MALFORMED


def test_a_name_whose_node_never_started_can_be_freed(table: Table) -> None:
    table.do(add("d"))
    refused = table.do(AddMember("d", "e:1", "e:2", "e:3"))
    assert isinstance(refused, Failure) and refused.text.endswith("coterie member remove d")
    assert table.do(RemoveMember("d")) == Changed()


def test_a_cluster_has_a_limit(table: Table) -> None:
    for number in range(NODES_MAX - 3):
        assert table.do(add(f"n{number}")) == Changed()
    one_too_many = table.do(add("more"))
    assert isinstance(one_too_many, Failure) and one_too_many.code is Code.MALFORMED


def test_an_older_report_never_replaces_a_newer_one(table: Table) -> None:
    table.do(RecordMembers(1, 5, (("a", 1, True),)))
    table.do(RecordMembers(1, 4, (("b", 1, True),)))
    table.do(RecordMembers(99, 4, (("b", 1, True),)))
    assert table.groups[1].members == (("a", 1, True),) and table.groups[1].index == 5


def test_only_nodes_that_stay_are_placed(table: Table) -> None:
    table.do(RemoveMember("a"))
    before = table.groups[1]
    for nodes in (("a", "b"), ("b", "x"), ()):
        table.do(Place(1, nodes))
        assert table.groups[1] == before
    table.do(Place(1, ("c", "b")))
    assert table.groups[1].nodes == ("c", "b") and table.groups[1].moving


@pytest.mark.parametrize("version", [8, 9])
def test_from_version_9_a_move_can_be_given_up_for_a_voter_that_leaves(table, version):
    table.do(add("d"))
    table.do(RecordMembers(1, 5, tuple((node, 1, True) for node in "abc")))
    table.do(RemoveMember("a"))
    table.do(Place(1, ("b", "c")))
    table.attach(SimpleNamespace(moment=Moment(cluster_version=version)))
    table.do(Place(1, ("b", "c", "a")))
    assert ("a" in table.groups[1].nodes) == (version == 9)


def test_a_node_that_moved_is_known_by_its_new_address(table: Table) -> None:
    here = (("a", 1, True), ("b", 1, True), ("c", 1, True))
    where = tuple((f"{n}:1", f"{n}:2", f"{n}:3") for n in ("new", "b", "c"))
    table.do(RecordMembers(0, 7, here, where))
    assert table.nodes["a"].endpoints == where[0]
    again = AddMember("a", *where[0])
    assert table.do(again) == Changed()
    taken = table.do(AddMember("d", *where[0]))
    assert isinstance(taken, Failure) and taken.code is Code.SETTINGS_DIFFER


def test_a_snapshot_is_the_state(table: Table) -> None:
    table.do(add("d"))
    table.do(Place(2, ("b", "c")))
    table.do(RecordMembers(2, 9, (("b", 1, True),)))
    other = PlacementTable()
    for chunk in table.snapshot():
        other.restore(chunk)
    other.restored()
    other.check()
    assert list(other.snapshot()) == list(table.snapshot())
    assert (other.found, other.nodes, other.groups) == (table.found, table.nodes, table.groups)


# --- steps --------------------------------------------------------------------------------------

KNOWN = {node: member(node) for node in "abcde"}


def lean(node: str, incarnation: int = 1, voter: bool = True) -> Member:
    return Member(node, incarnation, voter)


def walk(us: str, present: list[Member], wanted: tuple[str, ...]) -> list[str]:
    """The steps of a group whose learners all catch up; what each changed."""
    steps = []
    for _ in range(20):
        step = next_step(us, present, wanted, KNOWN, ())
        if isinstance(step, Reconfigure):
            before = {m.node for m in present}
            after = {m.node for m in step.members}
            steps += [f"+{n}" for n in sorted(after - before)]
            steps += [f"-{n}" for n in sorted(before - after)]
            present = list(step.members)
        elif isinstance(step, Wait):
            present = [lean(m.node, m.incarnation) for m in present]
            steps.append("promoted")
        elif isinstance(step, Leave):
            steps.append("leaves")
            us = step.successors[0]
        else:
            return steps
    raise AssertionError(steps)


def test_replicas_are_added_before_others_are_removed() -> None:
    abc = [lean(n) for n in "abc"]
    assert walk("a", abc, ("a", "b", "c")) == []
    assert walk("a", abc, ("a", "b", "d")) == ["+d", "promoted", "-c"]
    assert walk("c", abc, ("a", "b", "d")) == ["+d", "promoted", "leaves", "-c"]
    assert walk("b", abc, ("d", "e")) == [
        "+d", "+e", "promoted", "-a", "-c", "leaves", "-b",
    ]  # fmt: skip


def test_a_lost_disk_comes_back_as_a_learner() -> None:
    present = [lean("a"), lean("b"), lean("c", 7)]
    assert next_step("a", present, ("a", "b", "c"), KNOWN, [("c", 7)]) == Reconfigure(
        (lean("a"), lean("b"), lean("c", 1, False))
    )


def test_an_old_record_brings_nobody_back() -> None:
    """Seed 15584: a leader that had just come back put the lost disk of another in the place of
    its new one, and the two of them could not elect anybody any more."""
    present = [lean("a"), lean("b"), lean("c", 7)]
    assert isinstance(next_step("a", present, ("a", "b", "c"), KNOWN, [("c", 5)]), Wait)


def test_a_leader_does_not_replace_itself() -> None:
    """What it knows of group 0 may be older than its own disk."""
    present = [lean("a", 2), lean("b"), lean("c")]
    assert isinstance(next_step("a", present, ("a", "b", "c"), KNOWN, ()), Settled)


def test_a_node_that_was_never_seen_becomes_the_voter_it_is() -> None:
    present = [lean("a"), lean("b"), lean("c", 0)]
    assert next_step("a", present, ("a", "b", "c"), KNOWN, ()) == Reconfigure(
        (lean("a"), lean("b"), lean("c", 1, True))
    )


def test_a_node_that_was_not_seen_yet_is_waited_for() -> None:
    known = {**KNOWN, "d": member("d", 0)}
    present = [lean("a"), lean("b"), lean("c")]
    assert isinstance(next_step("a", present, ("a", "b", "d"), known, ()), Wait)


def test_a_voter_that_was_never_seen_holds_up_no_move() -> None:
    """Two groups with one were on the move for ever, and so no other began."""
    known = {**KNOWN, "c": member("c", 0)}
    present = [lean("a"), lean("c", 0), lean("d")]
    assert isinstance(next_step("a", present, ("a", "c", "d"), known, ()), Settled)


def test_group_0_adds_joining_nodes_and_removes_drained_ones() -> None:
    nodes = {n: Node(n, "member", f"{n}:1", f"{n}:2", f"{n}:3") for n in "abc"}
    present = [member(n) for n in "abc"]
    group = Placed(1, ("a", "b"), 1, (("a", 1, True), ("b", 1, True)))
    assert isinstance(next_control_step("a", present, nodes, [group]), Settled)
    joining = {**nodes, "d": Node("d", "joining", "d:1", "d:2", "d:3")}
    assert next_control_step("a", present, joining, [group]) == Reconfigure(
        (*present, member("d", 0, False))
    )
    keyed = {**nodes, "c": Node("c", "joining", "c:1", "c:2", "c:3", key="k")}
    assert isinstance(next_control_step("a", present, keyed, [group]), Settled)
    assert next_control_step("a", present, keyed, [group], reserved=["c"]) == Reconfigure(
        tuple(present), {"c": "k"}
    )
    leaving = {
        **nodes,
        "a": Node("a", "leaving", "", "", ""),
        "c": Node("c", "leaving", "", "", ""),
    }
    assert next_control_step("a", present, leaving, [group]) == Reconfigure(tuple(present[:2]))
    assert isinstance(next_control_step("b", present[:2], leaving, [group]), Settled)
    moved = Placed(1, ("b",), 2, (("b", 1, True),))
    assert next_control_step("b", present[:2], leaving, [moved]) == Reconfigure((present[1],))
    assert next_control_step("a", present[:2], leaving, [moved]) == Leave(("b",))
    assert next_control_step("b", present[:2], {"b": nodes["b"]}, [moved]) == Reconfigure(
        (present[1],)
    )


def test_control_has_at_most_five_voters() -> None:
    nodes = {n: Node(n, "member", "", "", "") for n in "abcdef"}
    members = [member(n) for n in "abcde"]
    assert len(members) == VOTERS_MAX
    learner = member("f", 1, False)
    assert not may_vote(Configuration(7, (*members, learner)), "f", nodes)
    assert not may_vote(Configuration(7, (*members, learner)), "f", nodes, dead=("a",))
    assert may_vote(Configuration(7, (*members[:4], learner)), "f", nodes)
    leaving = {**nodes, "a": Node("a", "leaving", "", "", "")}
    assert may_vote(Configuration(7, (*members, learner)), "f", leaving)
    assert not may_vote(Configuration(7, (learner,)), "a", leaving)
    assert not may_vote(Configuration(7, (learner,)), "x", leaving)


@pytest.mark.parametrize(
    ("endpoint", "good"),
    [
        ("tcp://node-4.example:7001", True),
        ("tcp://[fe80::1%eth0]:7001", True),
        ("tcp://127.0.0.1:65535", True),
        ("tcp://127.0.0.1:65536", False),
        ("tcp://127.0.0.1:0", False),
        ("tcp://*:7001", False),
        ("ipc:///tmp/x", False),
        ("x", False),
    ],
)
@pytest.mark.parametrize("place", range(3))
def test_malformed_endpoints_are_refused(endpoint: str, good: bool, place: int) -> None:
    """Its endpoints are told to every client, which could not even ask for its removal."""
    plugin = PlacementPlugin()
    port = DirectPort(ControlGroup(), plugin)
    endpoints = [f"tcp://n:{number}" for number in (1, 2, 3)]
    endpoints[place] = endpoint
    plugin.on_request(Request("placement", 1, 0, CONTROL, 0, 0, [1], [AddMember("n", *endpoints)]))
    assert bool(port.proposals) is good


@pytest.mark.parametrize(
    ("added", "leaving", "away", "goes"),
    [
        ((0, 0, 7, 8), "a", "b", False),  # b may know only a
        ((0, 0, 7, 8), "a", "", True),
        ((0, 0, 0, 8), "a", "b", True),  # b knows c
        ((0, 0, 7, 8), "c", "b", True),
        ((5, 0, 7, 8), "a", "b", False),  # a came after b, and is still the oldest other member
        ((0, 0, 7, 8), "a", "a", True),
        ((0, 0, 7, 8), "ab", "ab", True),  # two dead nodes
    ],
)
def test_a_silent_member_keeps_a_member_that_it_knows(added, leaving, away, goes) -> None:
    nodes = {
        n: Node(n, "leaving" if n in leaving else "member", "", "", "", at)
        for n, at in zip("abcd", added, strict=True)
    }
    step = next_control_step("d", [member(n) for n in "abcd"], nodes, [], away=list(away))
    rest = tuple(member(n) for n in "abcd" if n != leaving[0])
    assert step == (Reconfigure(rest) if goes else Settled())
