"""When responses from another cluster mean that ours was replaced."""

import pytest

from support.client_harness import ENDPOINTS, Cluster, CoreClient


def client_beside_foreign_nodes(count):
    cluster = Cluster()
    client, handle = CoreClient(cluster), cluster.handle
    client.acquire("a")

    def respond(endpoint, frame):
        if endpoint not in ENDPOINTS[-count:]:
            return handle(endpoint, frame)
        responses = handle(endpoint, frame) if frame[8:16] == bytes(8) else []
        return [one[:8] + b"another!" + one[16:] for one in responses]

    cluster.handle = respond
    return client


def test_a_foreign_majority_is_a_replacement():
    client = client_beside_foreign_nodes(2)
    client.cluster.dead = ENDPOINTS[:1]  # or it would relay to the members
    client.pass_time(2.0)
    assert client.core.replacement.endpoints == ENDPOINTS[1:] and client.core.replacement.certain


@pytest.mark.parametrize("count", [1, 2])
def test_foreign_nodes_are_ignored_while_our_cluster_has_a_leader(count):
    client = client_beside_foreign_nodes(count)
    for _ in range(15):
        client.core.locate(client.now)
        client.pass_time(1.0)
    assert client.core.dropped >= 15 and not client.core.replacement.endpoints


def test_a_foreign_minority_is_reported_after_the_session_ttl_but_not_followed():
    client = client_beside_foreign_nodes(1)
    client.cluster.dead = ENDPOINTS[:2]
    client.pass_time(9.0)
    assert not client.core.replacement.endpoints
    client.pass_time(2.0)
    assert client.core.replacement.endpoints and not client.core.replacement.certain


def test_the_first_node_to_be_counted_after_a_long_outage_is_not_a_minority():
    client = client_beside_foreign_nodes(3)
    detector = client.core.replacement
    for endpoint in ENDPOINTS * 5:
        detector.on_foreign_response(endpoint, client.now + 60)
        assert detector.certain or not detector.endpoints
    assert detector.certain


def test_foreign_nodes_respond_to_the_probes_for_a_late_read_and_our_leader_overrules_them():
    client = client_beside_foreign_nodes(2)
    for _ in range(10):
        client.pass_time(1.1)
        for endpoint in ENDPOINTS:
            client.core.links.watch(endpoint, client.now)
        client.exchange()
    assert client.core.dropped >= 20 and not client.core.replacement.endpoints
