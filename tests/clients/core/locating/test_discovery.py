"""The search for a leader spares the nodes that owe a response."""

import pytest

from coterie.protocols.session.messages import Locate

from support.client_harness import ENDPOINTS, Cluster, CoreClient


def searching(late):
    """Return a client that finds no leader, and the held responses of the `late` nodes."""
    client, held = CoreClient(Cluster()), []
    client.cluster.leader = None

    def hold(endpoint, frame):
        if endpoint in late:
            held.append((client.now, endpoint, frame))
        return endpoint in late

    client.lose_response = hold
    client.acquire("a")
    return client, held


def locates(client, seconds):
    client.cluster.requests.clear()
    client.pass_time(seconds)
    asked = [to for to, _, request in client.cluster.requests if request.operations == [Locate()]]
    return [asked.count(endpoint) for endpoint in ENDPOINTS]


@pytest.mark.parametrize("recovery", ["response", "connection"])
def test_only_a_late_node_is_asked_rarely_and_only_until_it_recovers(recovery):
    late = [ENDPOINTS[0]]
    client, held = searching(late)
    client.pass_time(2)
    rarely, *often = locates(client, 2)
    assert 1 <= rarely <= 2 and min(often) >= 13
    while not locates(client, 0.01)[0]:
        pass
    late.clear()
    if recovery == "response":
        client.core.receive(*held[-1][1:], client.now)
    else:
        client.core.on_connected(ENDPOINTS[0], client.now)
    assert locates(client, 0.3)[0] >= 2


def test_a_late_response_counts_although_other_nodes_were_asked_often():
    client, held = searching([ENDPOINTS[0]])
    client.pass_time(3)
    for sent_at, endpoint, frame in held:
        if sent_at < client.now - 2:
            client.core.receive(endpoint, frame, client.now)
    assert ENDPOINTS[0] in client.core.nodes.located
