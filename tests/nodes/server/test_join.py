"""Addresses and saved state of a joining node, and the placement table."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from coterie.nodes.admin.diagnosis import GroupSummary
from coterie.nodes.cli.status import RingView
from coterie.nodes.config.addresses import own_address, peer_address
from coterie.nodes.identity import FILE
from coterie.nodes.local.layout import NodePlan, load_layout, peers_option, save_layout
from coterie.nodes.server.join import PEERS_FILE, saved_peers
from coterie.protocols.placement.messages import Ring, RingRow


@pytest.mark.parametrize(
    ("bind", "advertise", "address"),
    [
        (None, None, "127.0.0.1:7001:7101:7201"),
        ("10.0.0.4", None, "10.0.0.4:7001:7101:7201"),
        ("10.0.0.4:7004", None, "10.0.0.4:7004:7104:7204"),
        ("tcp://10.0.0.4:7004:8004:9004", None, "10.0.0.4:7004:8004:9004"),
        ("[::1]:7004", None, "[::1]:7004:7104:7204"),
        ("0.0.0.0", "four.example:7004", "four.example:7004:7104:7204"),
        ("0.0.0.0:8004", "four.example:7004", "four.example:7004:8104:8204"),
    ],
)
def test_a_nodes_address_follows_from_bind_and_advertise(
    bind: str | None, advertise: str | None, address: str
) -> None:
    assert own_address(bind, advertise) == address


@pytest.mark.parametrize(
    ("bind", "advertise", "text"),
    [("0.0.0.0", None, "--advertise"), ("*:7004", None, "--advertise"), ("a b", None, "HOST")],
)
def test_an_address_nobody_could_reach_is_refused(
    bind: str, advertise: str | None, text: str
) -> None:
    with pytest.raises(ValueError, match=text):
        own_address(bind, advertise)


def test_the_others_are_reached_where_nodes_reach_each_other() -> None:
    """Clients may be told another host, as with published ports of containers."""
    where = ("tcp://localhost:7002", "tcp://172.28.57.3:7101", "tcp://172.28.57.3:7201")
    assert peer_address(*where) == "172.28.57.3:7002:7101:7201"


def test_saved_peers_are_used_only_after_joining(tmp_path: Path) -> None:
    assert saved_peers(tmp_path) is None
    (tmp_path / PEERS_FILE).write_text("node4=127.0.0.1:7004")
    assert saved_peers(tmp_path) is None  # it never got that far
    identity = {"cluster": f"{0:016x}", "node": "node4", "incarnation": 1}
    (tmp_path / FILE).write_text(json.dumps(identity))
    assert saved_peers(tmp_path) is None
    (tmp_path / FILE).write_text(json.dumps({**identity, "cluster": f"{7:016x}"}))
    assert saved_peers(tmp_path) == "node4=127.0.0.1:7004"


def test_a_plan_remembers_who_was_removed(tmp_path: Path) -> None:
    plans = [
        NodePlan("node1", 1, 2, 3, 10),
        NodePlan("node2", 4, 5, 6, 0, True),
        NodePlan("n3", 7, 8, 9, 11),
    ]
    save_layout(tmp_path, plans)
    assert load_layout(tmp_path) == plans
    assert peers_option(plans) == "node1=127.0.0.1:1:2:3,n3=127.0.0.1:7:8:9"


def ring(remaining: int, *rows: RingRow) -> Ring:
    return Ring(len(rows), 3, rows, remaining)


def test_the_ring_is_shown_as_a_table_and_as_json() -> None:
    still = RingRow(1, ("a", "b"), (("a", True), ("b", True)), False)
    moving = RingRow(2, ("c", "a"), (("a", True), ("b", True), ("c", False)), True)
    view = RingView(
        ring(1, still, moving), {1: GroupSummary("a", "ab"), 2: GroupSummary("", "abc")}
    )
    assert view.as_table().splitlines() == [
        "GROUP  SHOULD HOLD  HOLDS    LEADER  MOVING",
        "1      a b          a b      a",
        "2      c a          a b (c)  nobody  yes",
        "",
        "1 of 2 partitions still has to move",
    ]
    found = view.as_json()
    assert found["remaining"] == 1
    assert found["groups"][1]["holds"][2] == {"node": "c", "voter": False}
    assert found["groups"][1]["leader"] is None


def test_the_ring_view_says_when_no_partitions_exist_yet() -> None:
    assert RingView(ring(0), {}).as_table() == "the partitions are not created yet"
