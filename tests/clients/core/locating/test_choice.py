"""Which cluster a new client follows."""

import itertools

import pytest
from msgspec.structs import replace

from coterie.bus.frame import Kind
from coterie.clients.core.locating.choice import WAIT_S, Votes
from coterie.protocols.lock.messages import Granted
from coterie.protocols.session.messages import Locate, Located

from support.client_harness import CLUSTER, ENDPOINTS, Cluster, CoreClient

OTHER = 0xBAD


class SplitCluster(Cluster):
    """The node at `lone` leads a cluster of its own. `misled` has the requests that it got."""

    def __init__(self, lone, cluster=OTHER):
        super().__init__()
        self.lone, self.lone_cluster, self.misled = lone, cluster, []
        self.elect(next(one for one in ENDPOINTS if one != lone))

    def handle(self, endpoint, frame):
        if endpoint != self.lone or endpoint in self.dead:
            return super().handle(endpoint, frame)
        request = self.codec.decode(frame, 0, (Kind.REQUEST,), first_contact=True)[2]
        if type(request.operations[0]) is not Locate:
            self.misled += request.operations
            return []
        view, cluster = self._located(endpoint), self.lone_cluster
        view = replace(view, cluster=cluster, leader=view.node if cluster else "", members=())
        return self.codec.encode_response("session", cluster, 0, request.sequences, [view])


@pytest.mark.parametrize("lone", ENDPOINTS)
@pytest.mark.parametrize("other", [OTHER, 0])
def test_the_majority_is_followed_at_once_whoever_responds_first(lone, other):
    client = CoreClient(SplitCluster(lone, other))
    assert type(client.acquire("a").result) is Granted
    assert not client.cluster.misled and not client.core.choice.error


def test_a_dead_minority_causes_no_wait():
    client = CoreClient(Cluster())
    client.cluster.dead = ENDPOINTS[2:]
    assert type(client.acquire("a").result) is Granted


@pytest.mark.parametrize("timeout", [None, 0.05])
def test_one_reachable_node_is_enough_even_for_a_short_call(timeout):
    client = CoreClient(Cluster())
    client.cluster.dead = ENDPOINTS[1:]
    call = client.acquire("a", timeout=timeout)
    assert not call.completed
    client.pass_time(WAIT_S)
    assert type(call.result) is Granted
    assert client.core.nodes.response_s == 0, "the wait counts as distance"


@pytest.mark.parametrize("age_s", [0.0, 2 * WAIT_S])
def test_only_a_recent_refusal_saves_the_wait(age_s):
    client = CoreClient(Cluster())
    client.cluster.dead = ENDPOINTS[1:]
    for endpoint in client.cluster.dead:
        client.core.choice.on_unreachable(endpoint, client.now - age_s)
    assert client.acquire("a").completed == (not age_s)


def test_the_last_refusal_ends_the_wait():
    client = CoreClient(Cluster())
    client.cluster.dead = ENDPOINTS[1:]
    call = client.acquire("a")
    for endpoint in client.cluster.dead:
        assert not call.completed
        client.core.choice.on_unreachable(endpoint, client.now)
        client.pass_time(WAIT_S / 10)
    assert type(call.result) is Granted


def test_a_tie_is_an_error_that_names_both_sides():
    client = CoreClient(SplitCluster(ENDPOINTS[0]))
    client.cluster.dead = ENDPOINTS[2:]
    client.acquire("a")
    client.pass_time(WAIT_S)
    assert f"{CLUSTER:016x} at tcp://n2 and {OTHER:016x} at tcp://n1" in client.core.choice.error
    assert not client.cluster.misled and not client.cluster.locks()


@pytest.mark.parametrize("late", [1, 2])
def test_only_a_late_majority_overturns_the_choice(late):
    client = CoreClient(SplitCluster(ENDPOINTS[0]))
    client.cluster.dead = ENDPOINTS[1:]
    client.acquire("a")
    client.pass_time(WAIT_S)
    assert client.core.nodes.cluster == OTHER
    client.cluster.dead = ENDPOINTS[1 + late :]
    client.core.probe()
    client.exchange()
    assert ("has used the smaller" in client.core.choice.error) == (late == 2)


def test_a_gateway_stays_with_the_cluster_of_its_node():
    client = CoreClient(SplitCluster(ENDPOINTS[0]))
    client.core.choice.assume(OTHER)
    client.acquire("a")
    assert client.core.nodes.leader == ENDPOINTS[0] and not client.core.choice.error


def test_a_node_with_two_addresses_has_one_vote():
    votes = Votes("abc")
    for endpoint, cluster in zip("abc", (1, 1, 2), strict=True):
        votes.add(endpoint, Located(cluster, "node1", "", 0, 0, ()))
    assert not votes.winner()


def test_no_later_vote_changes_a_final_result():
    for clusters in itertools.product(range(4), repeat=5):
        votes, finals = Votes("abcde"), set()
        for endpoint, cluster in zip("abcde", clusters, strict=True):
            votes.add(endpoint, Located(cluster, endpoint, "", 0, 0, ()))
            if votes.is_final():
                finals.add(votes.winner())
        assert finals == {votes.winner()} - {0}


@pytest.mark.parametrize("is_certain", [False, True])
def test_wrong_ports_are_named_and_fail_calls_only_if_no_node_can_come(is_certain):
    client = CoreClient(Cluster())
    choice = client.core.choice
    for endpoint in ENDPOINTS:
        assert not choice.error
        choice.on_wrong_port(endpoint, f"{endpoint} is wrong", is_certain, client.now)
        client.pass_time(1.0)
    assert ("tcp://n1 is wrong" in choice.error) == is_certain
    assert "tcp://n1 is wrong" in client.core.nodes.silence(5.0, 0.0)
    assert "tcp://n1 is wrong" in client.core.outage(client.now)
