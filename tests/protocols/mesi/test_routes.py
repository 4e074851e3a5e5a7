"""A node without a replica of a partition finds its home."""

import pytest

from coterie.protocols.mesi.messages import Entry, Read
from coterie.protocols.mesi.routes import Routes
from coterie.protocols.plugin import CONTROL, Request

from support.settings_cluster import GROUPS, SettingsCluster


@pytest.fixture
def cluster():
    cluster = SettingsCluster()
    for group in GROUPS:
        cluster.elect(group, "n2")
    cluster.plugins["n1"].port.leader = lambda group: (None, 0)
    cluster.logs[CONTROL] = cluster.logs[1]  # for the cluster version
    cluster.run(2)
    return cluster


def read(cluster, sequence):
    request = Request("mesi", 9, 0, CONTROL, 0, 0, [sequence], [Read("c", "k")])
    cluster.plugins["n1"].on_request(request)
    cluster.run(0.5)
    return cluster.results.get(sequence)


def test_a_dead_home_is_replaced(cluster):
    assert type(read(cluster, 1)) is Entry
    cluster.plugins["n2"].on_message = lambda sender, message: None
    for group in GROUPS:
        cluster.elect(group, "n3")
    cluster.run(3)
    assert type(read(cluster, 2)) is Entry


def test_others_are_asked_only_while_a_response_is_overdue(cluster):
    routes = Routes(cluster.plugins["n1"].port)
    routes.confirm(1, "n2")
    for awaits_response in (False, True):
        assert routes.targets(1, awaits_response) == ["n2"]
        cluster.now += 1
    assert not routes.redirected(1, "n3", "n2", cluster.now), "nothing new, so no retry"
    assert routes.targets(1, True) == ["n2", "n3"]
    routes.confirm(1, "n3")
    assert routes.targets(1, True) == ["n3"]
