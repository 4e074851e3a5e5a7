"""The warnings about settings that would fail later."""

import dataclasses

import pytest

from coterie.nodes.config.configuration import NodeConfiguration
from coterie.nodes.server.risks import risks

SECOND, STRANDED = "second cluster", "may not come back"


def configured(numbers="1", **flags):
    peers = ",".join(f"node{n}=127.0.0.1:{n}000" for n in numbers)
    return NodeConfiguration.from_options(
        {}, **{"name": f"node{numbers[0]}", "peers": peers, "bootstrap": "all", **flags}
    )


def dangers(node, members, dead=()):
    text = " ".join(reason.message for reason in risks(node, configured(members).members, dead))
    return [danger for danger in (SECOND, STRANDED) if danger in text]


@pytest.mark.parametrize(
    ("peers", "bootstrap", "members", "expected"),
    [
        ("1", "majority", "1", []),
        ("12", "majority", "12", []),
        ("123", "all", "12345", []),
        ("1", "all", "23", []),
        ("1", "all", "12", [SECOND, STRANDED]),
        ("12", "all", "123", [SECOND]),
        ("123", "majority", "123", [SECOND]),
        ("123", "all", "1234567", [SECOND]),
        ("123", "all", "145", [SECOND, STRANDED]),
    ],
)
def test_risky_peers_are_reported_with_an_edit_that_helps(peers, bootstrap, members, expected):
    node = configured(peers, bootstrap=bootstrap)
    assert dangers(node, members) == expected
    for reason in risks(node, configured(members).members):
        assert ("--bootstrap" in reason.next_step) == (bootstrap == "majority")
        edited = reason.next_step.partition("--peers ")[2]
        assert not dangers(configured(peers=edited), members)


def test_a_peer_at_an_old_address_brings_nobody_back():
    assert dangers(configured(peers="node1=127.0.0.1:1000,node2=127.0.0.1:9000"), "12") == [
        STRANDED
    ]


@pytest.mark.parametrize(
    ("join", "expected"),
    [
        ("127.0.0.1:2000", []),
        ("localhost:2000", []),
        ("127.0.0.1:1000", [STRANDED]),
        ("127.0.0.1:9000", [STRANDED]),
    ],
)
def test_join_must_name_another_member(join, expected):
    node = dataclasses.replace(configured("123", bootstrap="majority"), join=(f"tcp://{join}",))
    assert dangers(node, "123") == expected and not node.raft_settings.may_bootstrap


@pytest.mark.parametrize("join", [(), ("tcp://127.0.0.1:2000", "tcp://127.0.0.1:3000")])
def test_a_dead_member_brings_nobody_back(join):
    node = dataclasses.replace(configured("123"), join=join)
    assert dangers(node, "12345", dead=["node2"]) == []
    assert dangers(node, "12345", dead=["node2", "node3"]) == [STRANDED]


def test_a_bootstrap_file_that_remains_is_reported(tmp_path):
    node = configured(bootstrap_file=str(tmp_path / "once"))
    assert dangers(node, "1") == [] and dangers(node, "123") == [STRANDED]
    (tmp_path / "once").touch()
    assert dangers(node, "1") == [SECOND]


def test_a_loopback_address_is_reported_beside_a_remote_member():
    node = configured(peers="node1=127.0.0.1:1000,node2=192.0.2.1:2000")
    [reason] = risks(node, node.members)
    assert "loopback" in reason.message
