"""A dead member's copies and votes move to live nodes, and back when it returns."""

import pytest

from coterie.bench.verification.simulation.node import SimulatedNode
from coterie.protocols.errors import Code
from coterie.protocols.placement.machine import PlacementTable, Vacancies
from coterie.protocols.placement.messages import AddMember, Changed, RecordDead, RemoveMember
from coterie.protocols.placement.repair import Repair
from coterie.protocols.plugin import Moment

from support.zoned_site import GROUPS, Site

pytestmark = pytest.mark.slow


def new_site(layout, nodes=0, labelled=True, **settings):
    return Site(layout, nodes, labelled=labelled, **settings)


def unreplaced(site):
    """What the alert is told."""
    return site.nodes[site.leader(0).node].engine.status()["placement"]["unreplaced"]


def add_without_starting(site):
    site.until(lambda: not site.sim.operator.busy)
    node = site.nodes[site.sim.membership.add()]
    node.is_dead = True
    site.until(lambda: node.name in table_of(site).nodes)
    return node


def table_of(site):
    return site.leader(0).replica.machines["placement"]


def is_without(site, *names):
    """Whether every group has three or more voters, and none of these."""
    leaders = [site.leader(group) for group in GROUPS]
    return all(
        one and one.commit >= one.configurations[-1].at and not one.joint and one.voters >= 3
        and not set(names) & set(one.configuration.voters)
        for one in leaders
    )  # fmt: skip


@pytest.mark.parametrize("wipes", [False, True])
@pytest.mark.parametrize(
    ("layout", "labelled"), [("aaaa", False), ("abca", True), ("a" * 7, False)]
)
def test_a_silent_member_loses_its_share_and_gets_it_back(layout, labelled, wipes):
    site = new_site(layout, labelled=labelled, repair_s=10)
    node = site.nodes["node1"]
    share = sum(row.concerns("node1") for row in table_of(site).groups.values())
    node.crash()
    site.run(9)
    assert not site.configurations
    site.until(lambda: is_without(site, "node1"))
    assert table_of(site).dead == ("node1",) and "node1" in site.leader(0).members
    site.until(lambda: site.leader(0).voters == (3 if labelled else min(5, len(layout) - 1)))
    if wipes:
        node.wipe()
    node.start()
    site.until(lambda: not table_of(site).dead)
    site.settle()
    assert abs(sum(row.concerns("node1") for row in table_of(site).groups.values()) - share) <= 1


@pytest.mark.parametrize(("layout", "repair_s"), [("aaa", 1), ("aaaa", 0)])
def test_nothing_moves_without_a_spare_node_or_when_it_is_off(layout, repair_s):
    site = new_site(layout, labelled=False, repair_s=repair_s)
    site.nodes["node1"].crash()
    site.run(6)
    assert not site.configurations and not table_of(site).dead


def test_the_loss_of_a_zone_moves_nothing():
    site = new_site("abcabc", repair_s=1)
    site.lose("c")
    site.run(5)
    assert not site.configurations and not table_of(site).dead


def test_a_node_with_a_full_disk_is_not_dead():
    site = new_site("aaaa", labelled=False, repair_s=1)
    engine = next(one for one in site.nodes.values() if not one.leads(0)).engine
    engine.log.set_fit(False)
    engine.bodies.set_full(True)
    site.run(6)
    assert not site.leader(0).is_healthy_voter(engine.identity.node) and not table_of(site).dead


@pytest.mark.parametrize("labelled", [False, True])
def test_a_newcomer_is_healthy_only_once_the_next_machine_may_die(labelled, monkeypatch):
    monkeypatch.setattr("coterie.bench.verification.simulation.membership.NODES_MAX", 9)
    site = new_site("abc" * 3, nodes=3, labelled=labelled)
    for number in range(1, 7):
        site.nodes[dead := f"node{number}"].crash()
        site.until(lambda: not site.sim.operator.busy)
        newcomer = site.nodes[site.sim.membership.add()]
        site.until(lambda new=newcomer: not new.health_problems(), step_s=0.02, within_s=15)
        assert is_without(site, dead)
        assert unreplaced(site) == []


@pytest.mark.parametrize("removed", ["node4", "node5"])
def test_one_newcomer_and_one_removal_leave_the_other_dead_member_unreplaced(removed, monkeypatch):
    monkeypatch.setattr("coterie.bench.verification.simulation.membership.NODES_MAX", 6)
    site = new_site("a" * 6, nodes=5, labelled=False, repair_s=1)
    for name in ("node4", "node5"):
        site.nodes[name].crash()
        site.until(lambda name=name: is_without(site, name))
    newcomer = site.nodes[site.sim.membership.add()]
    site.until(lambda: not newcomer.health_problems(), within_s=15)
    [other] = {"node4", "node5"} - {removed}
    for name, left in ((removed, [other]), (other, [])):
        site.until(lambda: not site.sim.operator.busy)
        site.sim.operator.request("placement", 0, RemoveMember(name), lambda _: None)
        site.until(lambda name=name: site.leader(0) and name not in table_of(site).nodes)
        site.run(1)
        assert unreplaced(site) == left


def test_a_removal_revives_no_vacancy_that_was_filled_earlier(monkeypatch):
    monkeypatch.setattr("coterie.bench.verification.simulation.membership.NODES_MAX", 6)
    site = new_site("a" * 6, nodes=5, labelled=False, repair_s=1)
    site.nodes["node5"].crash()
    newcomer = site.nodes[site.sim.membership.add()]
    site.until(lambda: not newcomer.health_problems(), within_s=15)
    site.nodes["node4"].crash()
    site.until(lambda: is_without(site, "node4") and not site.sim.operator.busy)
    assert unreplaced(site) == ["node4"]
    site.sim.operator.request("placement", 0, RemoveMember("node4"), lambda _: None)
    site.until(lambda: site.leader(0) and "node4" not in table_of(site).nodes)
    site.run(1)
    assert unreplaced(site) == []


def test_vacancies_are_in_the_snapshot():
    table = table_of(new_site("a" * 6, labelled=False))
    table.apply(Moment(), RecordDead(("node1", "node2"), ("node2", "node1"), replacements=1))
    copy = PlacementTable()
    copy.restore(*table.snapshot())
    assert copy.vacancies == table.vacancies and copy.vacancies.unreplaced() == ("node2",)


def test_a_newcomer_in_another_zone_replaces_nobody():
    site = new_site("abca", nodes=3)
    site.nodes["node3"].crash()
    site.sim.membership.add()
    site.until(lambda: site.leader(0) and len(table_of(site).staying()) == 4)
    site.run(5)
    assert not table_of(site).dead


def test_a_short_restart_beside_a_newcomer_declares_nobody_dead():
    site = new_site("aaaa", nodes=3, labelled=False)
    site.nodes["node3"].crash()
    site.sim.membership.add()
    site.run(2.5)
    site.nodes["node3"].start()
    site.until(lambda: table_of(site).dead or site.sim.membership.fully_replicated())
    assert not table_of(site).dead


@pytest.mark.parametrize("lacks", ["address", "place"])
def test_a_dead_member_makes_room_for_a_new_node(monkeypatch, lacks):
    site, results = new_site("aaaa", labelled=False, repair_s=1), []
    site.nodes["node1"].crash()
    site.until(lambda: is_without(site, "node1"))
    if lacks == "place":
        for module in ("addition", "machine"):
            monkeypatch.setattr(f"coterie.protocols.placement.{module}.NODES_MAX", 4)
    address = "node1" if lacks == "address" else "new"
    site.sim.operator.request("placement", 0, AddMember("new", *[address] * 3), results.append)
    site.until(lambda: results)
    assert results == [Changed()] and "node1" not in table_of(site).nodes


def test_a_removal_that_overtakes_the_verdict_keeps_three_copies():
    table = table_of(new_site("aaaa", labelled=False))
    table.apply(Moment(), RemoveMember("node4"))
    table.apply(Moment(), RecordDead(("node1",), unreplaced=("node1",)))
    assert not table.vacancies.nodes
    assert not table.dead and {len(row) for row in table.target()} == {3}
    assert table.apply(Moment(), AddMember("x", *["node1"] * 3)).code is Code.SETTINGS_DIFFER


@pytest.mark.parametrize("labelled", [False, True])
def test_a_newcomer_that_died_while_it_joined_is_replaced_too(labelled):
    site = new_site("abcaa", nodes=3, labelled=labelled)
    site.nodes["node1"].crash()
    first = site.nodes[site.sim.membership.add()]
    site.until(lambda: first.up, step_s=0.01)
    site.until(lambda: site.leader(0).members[first.name].incarnation, step_s=0.001)
    site.until(lambda: not labelled or first.name in table_of(site).labels, step_s=0.001)
    first.crash()
    site.until(lambda: not site.sim.operator.busy)
    site.run(5)
    assert table_of(site).nodes[first.name].state == "joining"
    second = site.nodes[site.sim.membership.add()]
    site.until(lambda: not second.health_problems(), within_s=15)
    assert is_without(site, "node1", first.name)
    assert unreplaced(site) == []


@pytest.mark.parametrize("labelled", [False, True])
def test_without_a_spare_node_a_long_silence_frees_the_address(labelled):
    site, results = new_site("abc", labelled=labelled, repair_s=10), []
    site.nodes["node1"].crash()
    for count, silence_s in enumerate((5, 8), start=1):
        site.run(silence_s)
        site.sim.operator.request("placement", 0, AddMember("new", *["node1"] * 3), results.append)
        site.until(lambda count=count: len(results) == count)
    assert results[0].code is Code.SETTINGS_DIFFER
    assert results[1] == Changed() and "node1" not in table_of(site).nodes


def test_a_lost_zone_keeps_its_places_in_a_full_table(monkeypatch):
    site, results = new_site("abca", repair_s=1), []
    for module in ("addition", "machine"):
        monkeypatch.setattr(f"coterie.protocols.placement.{module}.NODES_MAX", 4)
    site.lose("c")
    site.run(6)
    site.sim.operator.request("placement", 0, AddMember("new", *["new"] * 3), results.append)
    site.until(lambda: results)
    assert "node3" in table_of(site).staying() and results[0].code is Code.MALFORMED


def test_the_oldest_member_frees_its_address_though_a_dead_one_may_know_no_other_key(monkeypatch):
    own_key = property(lambda node: f"key of {node.name}", lambda *_: None)
    monkeypatch.setattr(SimulatedNode, "key", own_key, raising=False)
    site, results = new_site("a" * 6, nodes=3, labelled=False, repair_s=5), []
    for name in ("node1", "node2"):
        site.sim.membership.add()
        site.settle()
        site.remove(name)
        site.settle()
    site.nodes["node4"].crash()
    site.sim.membership.add()
    site.until(lambda: is_without(site, "node4"))
    site.nodes["node3"].crash()
    site.run(8)
    site.sim.operator.request("placement", 0, AddMember("new", *["node3"] * 3), results.append)
    site.until(lambda: results)
    assert results == [Changed()]


@pytest.mark.parametrize("labelled", [False, True])
@pytest.mark.parametrize("repair_s", [5, 0])
def test_a_machine_that_dies_after_its_addition_counts_as_dead(labelled, repair_s):
    site = new_site("abca", nodes=3, labelled=labelled, repair_s=repair_s)
    joiner = add_without_starting(site)
    site.run(4)
    assert not table_of(site).dead
    site.run(4)
    is_dead = repair_s > 0
    assert table_of(site).dead == ((joiner.name,) if is_dead else ())
    assert bool(site.diagnose().pending) != is_dead and unreplaced(site) == []
    joiner.is_dead = False
    joiner.start()
    site.settle()


@pytest.mark.parametrize("labelled", [False, True])
def test_a_dead_joiner_that_starts_late_replaces_a_member_before_it_is_healthy(labelled):
    site = new_site("abca", nodes=3, labelled=labelled, repair_s=10)
    joiner = add_without_starting(site)
    site.until(lambda: table_of(site).dead)
    site.nodes["node1"].crash()
    site.run(4)
    assert table_of(site).dead == (joiner.name,)
    joiner.is_dead = False
    joiner.start()
    site.until(lambda: joiner.name in table_of(site).staying(), step_s=0.01)
    assert table_of(site).dead == ("node1",)
    site.until(lambda: not joiner.health_problems(), step_s=0.02)
    assert is_without(site, "node1") and unreplaced(site) == []


def test_a_joiner_that_died_after_it_connected_delays_no_other():
    site = new_site("abcaa", nodes=3, repair_s=5)
    site.nodes["node3"].crash()  # No newcomer is in its zone, so it never counts as dead.
    first = site.nodes[site.sim.membership.add()]
    site.until(lambda: first.up, step_s=0.01)
    site.until(lambda: site.leader(0).members[first.name].incarnation, step_s=0.001)
    first.crash()
    site.until(lambda: table_of(site).dead == (first.name,))
    second = site.sim.membership.add()
    site.until(lambda: second in table_of(site).staying())
    assert table_of(site).dead == (first.name,)


def lose_two_of_five():
    site = new_site("a" * 6, nodes=5, labelled=False, repair_s=2)
    for name in ("node1", "node2"):
        site.nodes[name].crash()
        site.until(lambda name=name: is_without(site, name))
    assert unreplaced(site) == ["node1", "node2"]
    return site


def test_a_dead_member_is_unreplaced_until_a_node_joins_or_it_is_removed():
    site = lose_two_of_five()
    copy = PlacementTable()
    copy.restore(*table_of(site).snapshot())
    assert copy.vacancies.unreplaced() == ("node1", "node2")
    newcomer = site.sim.membership.add()
    site.until(lambda: newcomer in table_of(site).staying())
    site.run(3)
    assert unreplaced(site) == ["node1"]
    site.remove("node1")
    site.until(lambda: "node1" not in table_of(site).nodes, step_s=0.001)
    assert table_of(site).vacancies.unreplaced() == table_of(site).dead == ("node2",)
    site.remove("node2")
    site.until(lambda: "node2" not in table_of(site).nodes, step_s=0.001)
    assert not table_of(site).vacancies.nodes


def test_a_removal_before_the_addition_leaves_the_other_dead_member_unreplaced():
    site = lose_two_of_five()
    site.remove("node1")
    site.until(lambda: "node1" not in table_of(site).nodes)
    site.run(1)
    assert unreplaced(site) == ["node2"]
    newcomer = site.sim.membership.add()
    site.until(lambda: newcomer in table_of(site).staying())
    site.run(3)
    assert unreplaced(site) == ["node2"]
    site.remove("node2")
    site.until(lambda: "node2" not in table_of(site).nodes)
    assert table_of(site).vacancies == Vacancies()


def test_a_member_that_returns_fills_one_place():
    site = lose_two_of_five()
    site.nodes["node2"].start()
    site.until(lambda: table_of(site).dead == ("node1",))
    assert unreplaced(site) == ["node1"]


def test_a_replaced_member_that_returns_takes_the_place_of_another():
    site = lose_two_of_five()
    site.sim.membership.add()
    site.until(lambda: unreplaced(site) == ["node1"])
    site.nodes["node2"].start()
    site.until(lambda: table_of(site).dead == ("node1",))
    assert unreplaced(site) == []


def test_no_joiner_is_declared_dead_while_the_table_would_refuse_that():
    """The leader would propose it for ever, and plan no move."""
    table = table_of(new_site("aaaa", labelled=False))
    table.apply(Moment(), RecordDead(("node1",)))
    table.apply(Moment(), AddMember("new", *["new"] * 3))
    live = ["node2", "node3", "node4"]
    for name in live:
        table.apply(Moment(), RemoveMember(name))
    repair = Repair(after_s=1)
    repair.review(table, live, [], now=0)
    verdict = repair.review(table, live, [], now=2)
    table.apply(Moment(), RecordDead(verdict.dead))
    assert table.dead == verdict.dead


def test_a_newcomer_whose_join_is_delayed_replaces_only_one_member():
    site = lose_two_of_five()
    site.until(lambda: site.leader(0).voters == 3)
    site.nodes["node3"].crash()
    newcomer = site.nodes[site.sim.membership.add()]
    newcomer.start()
    site.until(lambda: site.leader(0) and newcomer.name in table_of(site).staying())
    assert "node3" in table_of(site).dead and unreplaced(site) == ["node1", "node2"]
