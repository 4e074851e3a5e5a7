"""Which node gets a group that n1 leads, when some nodes avoid leading."""

from itertools import pairwise

import pytest

from coterie.protocols.placement.leaders import LeaderTransfers
from coterie.protocols.placement.machine import Placed, PlacementTable
from coterie.protocols.placement.messages import Labels

from support.raft_harness import RaftCluster

RETURN_S = 10


@pytest.fixture
def cluster():
    cluster = RaftCluster(3)
    cluster.elect("n1")
    cluster.advance(0.3)
    return cluster


def attempts(cluster, avoiding):
    """The target of each transfer in a minute, by its second. All fail, and n2 is preferred."""
    hosted, table, found = cluster.nodes["n1"].hosted, PlacementTable(), {}
    table.groups[0] = Placed(0, ("n2", "n3", "n1"), 1, ())
    table.labels = {avoiding: Labels("", True)}
    hosted.transfer_leadership = lambda _, node: found.setdefault(now, node)
    transfers = LeaderTransfers(hosted, RETURN_S)
    for now in range(60):
        transfers.review(table, "n1", now)
    return found


def test_a_preferred_leader_gets_nothing_back_once_it_avoids_leading(cluster):
    assert set(attempts(cluster, avoiding="n3").values()) == {"n2"}
    assert not attempts(cluster, avoiding="n2")


def test_a_leader_that_lacks_a_plugin_prefers_a_willing_node(cluster):
    cluster.nodes["n1"].hosted.may_lead = lambda _: False
    assert set(attempts(cluster, avoiding="n2").values()) == {"n3"}
    cluster.crash("n3")
    cluster.advance(1.0)
    assert set(attempts(cluster, avoiding="n2").values()) == {"n2"}


def test_failed_transfers_back_off(cluster):
    pauses = [b - a for a, b in pairwise([0, *attempts(cluster, avoiding="n1")])]
    assert pauses == sorted(pauses) and (pauses[0], pauses[-1]) == (1, RETURN_S + 1)


def successors(cluster):
    hosted = cluster.nodes["n1"].hosted
    hosted.avoids_leading = lambda node: node == "n2"
    return {hosted.successor(cluster.group("n1")) for _ in range(20)}


def test_a_stopping_leader_chooses_a_willing_node_unless_that_is_down(cluster):
    assert successors(cluster) == {"n3"}
    cluster.crash("n3")
    cluster.advance(1.0)
    assert successors(cluster) == {"n2"}


def test_a_stopping_leader_chooses_any_node_once_it_was_declined(cluster):
    cluster.group("n1").transfer.last_target = "n3"
    assert successors(cluster) == {"n2", "n3"}
