"""Zones, nodes that avoid leading and sick nodes, on simulated clusters."""

from collections import Counter

import pytest

from coterie.bench.verification.simulation.scenario import Options
from coterie.bench.verification.simulation.simulator import simulate
from coterie.protocols.placement.messages import TransferLeadership
from coterie.protocols.records import NOOP

from support.zoned_site import GROUPS, Site

pytestmark = pytest.mark.slow


def test_no_step_of_an_addition_or_a_removal_depends_on_one_zone():
    site = Site("abcabc", nodes=3)
    for voters in (3, 5, 5):
        site.keeps_tolerances(site.sim.membership.add)
        assert (site.leader(0).voters, site.tolerated(), site.warnings()) == (voters, "abc", "")
    for name, voters in (("node1", 5), ("node2", 3)):
        site.keeps_tolerances(lambda name=name: site.remove(name))
        assert (site.leader(0).voters, site.tolerated(), site.warnings()) == (voters, "abc", "")
    site.remove("node4")
    site.settle()
    assert "all nodes are in zones b and c" in site.warnings() and site.tolerated() == "b"


@pytest.mark.parametrize("layout", ["aaabcc", "aabc"])
def test_a_rolling_restart_brings_zones_and_gives_up_no_tolerance(layout):
    site = Site(layout, labelled=False)
    assert (site.diagnose().zones, site.warnings()) == ([], "")
    site.labelled = True
    for node in site.nodes.values():
        assert not site.configurations
        assert node.name == "node1" or f"no zone is known for {node.name}" in site.warnings()
        site.keeps_tolerances(lambda node=node: site.sim.cluster.power_cycle(node))
    assert (site.tolerated(), site.warnings()) == ("abc", "")


@pytest.mark.parametrize("zone", "abc")
@pytest.mark.parametrize(("nodes", "groups"), [(3, GROUPS[1:]), (4, [0])])
def test_a_zone_is_lost_in_the_middle_of_a_move(zone, nodes, groups):
    site = Site("abcab", nodes)
    site.sim.membership.add()

    def is_joint(leader):
        return leader and leader.joint  # Its entry is on the way to the followers.

    site.until(lambda: any(is_joint(site.leader(group)) for group in groups), step_s=0.001)
    lost = site.lose(zone)
    site.run(3)
    site.until(site.serves, within_s=2)
    assert not site.diagnose().errors and site.tolerated() == zone
    for node in lost:
        node.start()
    site.settle()
    assert site.tolerated() == "abc"


def test_a_zone_comes_back_with_empty_disks():
    site = Site("abcabc")
    for node in site.lose("a"):
        node.wipe()
        node.start()
    site.settle()
    assert (site.leader(0).voters, site.tolerated()) == (5, "abc")
    # A joint configuration would still need both of a partition's two remaining voters.
    assert all(len(voters) > 2 for _, _, found in site.configurations for voters in found.joint)


def test_a_lost_zone_can_be_removed():
    site = Site("abcabc")
    for node in site.lose("a"):
        site.run(3)
        site.remove(node.name)
    site.until(lambda: site.serves() and len(site.leader(0).members) == 4)
    site.until(lambda: site.diagnose().tolerates == 1, within_s=1)


def test_a_node_that_never_started_has_no_known_zone_until_it_does():
    site = Site("abca", absent="node3")
    site.until(site.serves, within_s=40)
    site.until(lambda: "no zone is known for node3," in site.warnings(), within_s=3)
    assert not site.tolerated()
    site.nodes["node3"].start()
    site.settle()
    assert (site.tolerated(), site.warnings()) == ("abc", "")


def test_a_node_that_avoids_leading_leads_only_while_no_other_can():
    site = Site("abc", labelled=False, avoiding=("node2", "node3"))
    site.until(lambda: set(site.leaders()) == {"node1"}, within_s=3)
    site.nodes["node1"].crash()
    site.until(site.serves, within_s=3)
    elections = site.sim.cluster.checker.elections
    site.run(5)
    assert site.sim.cluster.checker.elections == elections
    site.nodes["node1"].start()
    site.until(lambda: set(site.leaders()) == {"node1"}, within_s=5)


def test_no_transfer_goes_to_a_node_that_avoids_leading():
    site, refusals = Site("abc", labelled=False, avoiding=("node3",)), []
    site.until(lambda: site.serves() and "node3" not in site.leaders(), within_s=3)
    terms = site.sim.cluster.checker.leaders
    before = Counter(terms.values())["node3"]
    site.sim.operator.request("placement", 1, TransferLeadership("node3"), refusals.append)
    for name in ("node1", "node2"):
        site.nodes[name].leave()
        site.run(5)
    site.run(35)
    assert "--avoid-leading" in refusals[0].text
    assert Counter(terms.values())["node3"] == before
    assert Counter(site.leaders()[1:]) == {"node1": 2, "node2": 2}


def test_a_hung_disk_is_not_taken_for_a_firewall():
    site = Site("abc", avoiding=("node3",))
    site.until(lambda: site.serves() and "node3" not in site.leaders())
    node, began = site.nodes["node3"], site.sim.scheduler.now
    node.storage.sync_s = 10_000
    node._health._write_waited_s = lambda: site.sim.scheduler.now - began
    site.leader(0).lead(NOOP, b"")
    for _ in range(40):
        site.run(0.25)
        assert "firewall" not in site.warnings()
    assert "the disk of node3 hangs" in site.warnings() and site.tolerated() == "c"


def test_an_idle_cluster_knows_its_round_trips():
    site = Site("abc")
    site.sim.network.node_delay_s = 0.02
    site.run(15)
    for name, node in site.nodes.items():
        found = node.engine.log.status()["round_trips"]
        assert {name, *found} == {*site.nodes}
        assert all(40 <= times["median_ms"] < 50 for times in found.values())
    site.until(lambda: not site.warnings(), within_s=0.5)  # An entry may be on its way.


@pytest.mark.parametrize("nodes", [3, 4, 5, 6])
def test_clients_are_served_while_a_zone_is_lost(nodes):
    assert simulate(nodes, Options(seconds=2, nodes=nodes, one_fault="zone")).faults == {"zone": 1}
