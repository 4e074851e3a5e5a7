"""A long-lived client follows nodes that are replaced or moved."""

from coterie.clients.core.nodes import ENDPOINTS_MAX, Nodes
from coterie.protocols.records import Member
from coterie.protocols.session.messages import Located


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


def test_one_full_follower_is_blamed_only_together_with_a_silent_node():
    nodes = Nodes(["A", "B", "C"])
    members = tuple(Member(name, 1, True, name.upper()) for name in "abc")
    nodes.on_located("A", Located(7, "a", "b", 1, 0, members, disk_full=True), 0.0)
    nodes.on_located("B", Located(7, "b", "b", 1, 0, members), 0.0)
    text = "disk full on a; free some space there, and check c, which did not respond"
    assert nodes.disk_full(0.0) == text
    nodes.on_located("C", Located(7, "c", "b", 1, 0, members), 0.0)
    assert nodes.disk_full(0.0) is None
