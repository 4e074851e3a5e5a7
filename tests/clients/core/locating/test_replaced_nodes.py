"""A client whose nodes die and are replaced by others, at new addresses."""

import pytest
from msgspec.structs import replace

from coterie.clients.core.locating.choice import WAIT_S
from coterie.clients.core.sending.nodes import ENDPOINTS_MAX, LastSeen, Nodes
from coterie.protocols.lock.messages import Granted
from coterie.protocols.records import Member
from coterie.protocols.session.messages import Located

from support.client_harness import CLUSTER, ENDPOINTS, Cluster, CoreClient

NEW = ("tcp://n4", "tcp://n5", "tcp://n6")
OTHER = 0xBAD


def members(*names):
    return tuple(Member(name, 1, True, f"tcp://{name}") for name in names)


class Replaced(Cluster):
    """The configured nodes are dead, and so are ten further members."""

    def __init__(self):
        super().__init__()
        self.silent = ("n1", "n2", "n3", *(f"dead{n}" for n in range(10)))
        self.dead = [f"tcp://{name}" for name in self.silent]
        self.elect(NEW[0])

    def _located(self, endpoint):
        listed = members(*self.silent, "n4", "n5", "n6")
        return replace(super()._located(endpoint), members=listed, dead=self.silent)


def started_over(cluster, seen):
    client = CoreClient(cluster)
    client.core.choice.recall(seen)
    return client


def test_a_client_that_starts_over_finds_the_new_nodes_at_once():
    client = started_over(Replaced(), LastSeen(CLUSTER, NEW[1:2]))
    assert client.core.nodes.still_in_use() == NEW[1:2]
    assert type(client.acquire("a").result) is Granted
    assert client.core.nodes.last_seen() == LastSeen(CLUSTER, NEW)
    assert not client.core.choice.votes.silent, "a stranger at an old address could outvote them"


def test_it_waits_briefly_for_a_configured_node_that_was_alive():
    client = started_over(Replaced(), LastSeen(CLUSTER, (ENDPOINTS[0], *NEW)))
    call = client.acquire("a")
    assert not call.completed
    client.pass_time(WAIT_S)
    assert type(call.result) is Granted


def test_it_ignores_another_cluster_at_the_addresses_that_it_knew():
    client = started_over(Replaced(), LastSeen(OTHER, NEW))
    call = client.acquire("a")
    client.pass_time(1.0)
    assert not call.completed and not client.core.nodes.cluster
    assert client.core.nodes.last_seen() == LastSeen(OTHER, NEW)


def test_it_follows_a_new_cluster_at_the_configured_endpoints():
    client = started_over(Cluster(), LastSeen(OTHER, NEW))
    client.cluster.dead = list(NEW)
    assert type(client.acquire("a").result) is Granted
    assert client.core.nodes.endpoints == ENDPOINTS


def test_dead_members_get_no_frame_even_during_an_election():
    client = started_over(Replaced(), LastSeen(CLUSTER, NEW))
    client.acquire("a")
    client.cluster.elect(None)
    call = client.acquire("b")
    client.pass_time(2.0)
    client.cluster.elect(NEW[1])
    client.pass_time(1.0)
    assert type(call.result) is Granted
    assert {endpoint for endpoint, _ in client.sent} == {*ENDPOINTS, *NEW}


@pytest.mark.parametrize("count", [3, ENDPOINTS_MAX])
def test_a_member_is_forgotten_when_another_takes_its_place_and_learned_on_its_return(count):
    names = [f"n{n}" for n in range(count + 1)]
    nodes = Nodes(["tcp://n1"])
    listed = Located(CLUSTER, "n1", "n1", 1, 0, members(*names))
    for dead in names[-1], names[0], names[-1]:
        for _ in range(2):  # A full table has room only after the first response.
            nodes.on_located("tcp://n1", replace(listed, dead=(dead,)), 0.0)
        assert sorted(nodes.endpoints) == sorted(f"tcp://{n}" for n in names if n != dead)


class Grown(Cluster):
    """n4 has joined, and only the leader knows that it is dead once `has_died`."""

    has_joined = has_died = False

    def _located(self, endpoint):
        located = super()._located(endpoint)
        dead = ("n4",) if self.has_died and endpoint == self.leader else ()
        return replace(
            located, members=located.members + members("n4") * self.has_joined, dead=dead
        )


@pytest.mark.parametrize("has_died", [False, True])
def test_an_idle_client_connects_once_to_the_members_that_it_learns_of_after_a_loss(has_died):
    client = CoreClient(cluster := Grown())
    client.core.probe()
    client.exchange()
    cluster.has_joined, cluster.has_died, cluster.dead = True, has_died, ["tcp://n3", NEW[0]]
    client.core.on_disconnected("tcp://n3")
    client.exchange()
    client.pass_time(60.0)
    assert [endpoint for endpoint, _ in client.sent].count(NEW[0]) == 1
