"""A long-lived client follows nodes that are replaced or moved."""

import pytest
from msgspec.structs import replace

from coterie.clients.core.locating.replacement import ReplacementDetector
from coterie.clients.core.sending.nodes import ENDPOINTS_MAX, Nodes
from coterie.protocols.records import Member
from coterie.protocols.session.messages import Located
from coterie.protocols.versions import CLUSTER


def respond(nodes, node, leader, **endpoints):
    members = tuple(Member(name, 1, True, endpoint) for name, endpoint in endpoints.items())
    nodes.on_located(endpoints[node], Located(7, node, leader, 1, 0, members), 0.0)


def test_removed_nodes_make_room_for_new_ones():
    nodes = Nodes(["A", "configured"])
    for number in range(2 * ENDPOINTS_MAX):
        members = {"a": "A", f"n{number}": f"N{number}"}
        respond(nodes, "a", "a", **members)
        respond(nodes, f"n{number}", "a", **members)
        assert nodes.endpoints == ["A", "configured", f"N{number}"]
    assert len(nodes.located) == 2


def test_a_moved_node_is_tried_at_its_new_address():
    nodes = Nodes(["A"])
    for node in "ab":
        respond(nodes, node, "a", a="A", b="old")
    respond(nodes, "a", "b", a="A", b="new")
    assert "new" in nodes.endpoints
    respond(nodes, "b", "b", a="A", b="new")
    assert nodes.leader == "new" and nodes.endpoints == ["A", "new"]


def test_a_lagging_follower_removes_nobody():
    nodes = Nodes(["A"])
    respond(nodes, "a", "a", a="A", b="B", c="C")
    respond(nodes, "b", "a", a="A", b="B")
    assert nodes.endpoints == ["A", "B", "C"]


def test_a_node_that_a_stale_leader_omitted_is_found_again():
    nodes = Nodes(["A"])
    respond(nodes, "a", "a", a="A", b="B")
    respond(nodes, "a", "a", a="A")
    respond(nodes, "b", "a", a="A", b="B")  # was in flight
    assert nodes.endpoints == ["A", "B"]


def respond_at(nodes, endpoint, node, **advertised):
    """From a node that can relay."""
    members = tuple(Member(name, 1, True, f"tcp://{at}") for name, at in advertised.items())
    nodes.supported[endpoint] = (1, {CLUSTER: 9})
    nodes.on_located(endpoint, Located(7, node, "a", 1, 0, members), 0.0)


def test_a_node_needs_its_own_address_once_a_balancer_leads_to_another():
    nodes = Nodes(["balancer"])
    respond_at(nodes, "balancer", "a", a="A", b="B")
    assert (nodes.leader, nodes.distinct()) == ("balancer", ["balancer", "tcp://B"])
    respond_at(nodes, "balancer", "b", a="A", b="B")
    assert (nodes.leader, nodes.distinct()) == ("tcp://A", ["balancer", "tcp://A"])


def test_members_that_advertise_one_address_get_an_endpoint_each():
    nodes = Nodes(["tcp://X"])
    for there, elsewhere in "ba", "ab":
        respond_at(nodes, "tcp://X", there, a="X", b="X")
        assert nodes.distinct() == ["tcp://X", f"tcp://X#{elsewhere}"]
        assert nodes.name_of(f"tcp://X#{elsewhere}") == elsewhere
    assert nodes.leader == "tcp://X" and nodes.relays() == ["tcp://X"]


def test_a_member_is_relayed_only_while_another_cluster_responds_at_its_address():
    nodes = Nodes(["tunnel"])
    respond_at(nodes, "tunnel", "b", a="A", b="B")
    respond_at(nodes, "tcp://A", "a", a="A", b="B")
    ReplacementDetector(nodes, 10.0).on_foreign_response("tcp://A", 0.0)
    respond_at(nodes, "tunnel", "b", a="A", b="B")
    assert (nodes.leader, nodes.distinct()) == ("tcp://A#a", ["tunnel", "tcp://A#a"])
    respond_at(nodes, "tcp://A", "a", a="A", b="B")
    assert (nodes.leader, nodes.endpoints) == ("tcp://A", ["tunnel", "tcp://A"])


def test_another_cluster_at_only_the_advertised_addresses_has_not_replaced_ours():
    nodes = Nodes(["tunnel"])
    respond_at(nodes, "tunnel", "c", a="A", b="B", c="C")
    nodes.responded_at["tunnel"] = 0.0
    detector = ReplacementDetector(nodes, 10.0)
    for endpoint in 20 * ("tcp://A", "tcp://B"):
        detector.on_foreign_response(endpoint, 1.0)
    assert not detector.endpoints
    detector.on_foreign_response("tunnel", 1.0)
    assert detector.certain


def test_one_full_follower_is_blamed_only_together_with_a_silent_node():
    nodes = Nodes(["A", "B", "C"])
    members = tuple(Member(name, 1, True, name.upper()) for name in "abc")
    nodes.on_located("A", Located(7, "a", "b", 1, 0, members, disk_full=True), 0.0)
    nodes.on_located("B", Located(7, "b", "b", 1, 0, members), 0.0)
    text = "disk full on a; free some space there, or start c, which did not respond"
    assert nodes.disk_full(0.0) == text
    nodes.on_located("C", Located(7, "c", "b", 1, 0, members), 0.0)
    assert nodes.disk_full(0.0) is None


def blame(**states):
    """The error text after each node has responded with these fields."""
    nodes = Nodes(["A", "B", "C"])
    members = tuple(Member(name, 1, True, name.upper()) for name in "abc")
    for name, fields in states.items():
        nodes.on_located(name.upper(), replace(Located(7, name, "b", 1, 0, members), **fields), 0.0)
    return nodes.disk_full(0.0)


FULL = {"disk_full": True, "leader": ""}
"""A full node follows no leader."""


def test_one_full_node_is_not_blamed_while_the_others_respond_and_have_a_leader():
    assert blame(a=FULL, b={}, c={}) is None


@pytest.mark.parametrize(
    ("states", "blamed"),
    [
        ({"b": {"leader": ""}, "c": {"leader": ""}}, "a"),
        ({"a": {"disk_full": True, "led": ((1, 1, 0),)}}, "a"),
        ({"c": FULL}, "a, c"),
    ],
    ids=["no_leader", "it_leads", "two_full"],
)
def test_full_nodes_are_blamed_if_the_others_cannot_do_without_them(states, blamed):
    text = blame(**{"a": FULL, "b": {}, "c": {}, **states})
    assert text == f"disk full on {blamed}; free some space there"


def test_a_missing_leader_alone_is_no_full_disk():
    assert blame(a={"leader": ""}, b={"leader": ""}) is None
