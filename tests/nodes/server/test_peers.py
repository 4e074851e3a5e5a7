"""Peer connections follow membership changes."""

from __future__ import annotations

import dataclasses

import pytest

from coterie.nodes.config.configuration import NodeConfiguration
from coterie.nodes.server.join import rebound
from coterie.nodes.server.overrides import overrides
from coterie.nodes.server.peers import PeerLinks
from coterie.protocols.records import Configuration, Member


class Sockets:
    def __init__(self) -> None:
        self.linked: dict[str, tuple[str, str]] = {}
        self.exhausted = False
        self.listening: list[str] = []

    def connect_peer(self, node: str, peers: str, publish: str) -> bool:
        self.linked.pop(node, None)
        if not self.exhausted:
            self.linked[node] = (peers, publish)
        return not self.exhausted

    def disconnect_peer(self, node: str) -> None:
        del self.linked[node]

    def peer_connection_age_s(self, node: str) -> float | None:
        return 1.0 if self.linked[node][0] in self.listening else None


def member(node: str, where: str = "") -> Member:
    return Member(node, 1, True, "", where and f"{where}/peers", where and f"{where}/pub")


def test_it_follows_the_configuration_and_keeps_its_settings() -> None:
    sockets = Sockets()
    links = PeerLinks(sockets, "a", [member("a", "A"), member("b", "B")])
    assert sockets.linked == {"b": ("B/peers", "B/pub")}
    links.follow(None)
    links.follow(Configuration(7, (member("a", "A"), member("b", "B2"), member("c", "C"))))
    assert sockets.linked == {"b": ("B2/peers", "B2/pub"), "c": ("C/peers", "C/pub")}
    links.follow(Configuration(7, (member("a", "A"), member("c"))))
    assert sockets.linked == {"b": ("B/peers", "B/pub")}, "no endpoint is known of c any more"


def test_an_introduction_updates_the_peer_address() -> None:
    """Its move can only be recorded by a leader that reaches it."""
    sockets = Sockets()
    links = PeerLinks(sockets, "a", [member("a", "A"), member("b", "B")])
    configuration = Configuration(7, (member("a", "A"), member("b", "B")))
    links.follow(configuration)
    links.on_introduction(member("b", "B2"))
    links.follow(configuration)
    assert sockets.linked == {"b": ("B2/peers", "B2/pub")}
    links.follow(Configuration(7, (member("a", "A"), member("b", "B3"))))
    assert sockets.linked == {"b": ("B3/peers", "B3/pub")}
    links.on_introduction(member("c", "C"))
    assert sockets.linked["c"] == ("C/peers", "C/pub"), "who was removed can be told"


def test_a_removed_peer_stays_linked_while_it_runs() -> None:
    sockets = Sockets()
    links = PeerLinks(sockets, "a", [member("a", "A")])
    links.follow(Configuration(7, (member("a"), member("b", "B"))))
    sockets.listening = ["B/peers"]
    links.follow(Configuration(7, (member("a"),), (), (("b", 1),)))
    links.retry()
    assert list(sockets.linked) == ["b"]
    sockets.listening = []
    links.retry()
    assert not sockets.linked
    links.on_introduction(member("b", "B"))
    assert list(sockets.linked) == ["b"]


def test_a_member_with_the_name_of_a_removed_one_stays_linked_while_it_is_down() -> None:
    sockets = Sockets()
    links = PeerLinks(sockets, "a", [member("a", "A")])
    links.follow(Configuration(7, (member("a"), member("b", "B")), (), (("b", 9),)))
    links.retry()
    assert list(sockets.linked) == ["b"]


def test_connect_is_retried_after_running_out_of_descriptors() -> None:
    sockets = Sockets()
    links = PeerLinks(sockets, "a", [member("a", "A"), member("b", "B")])
    configuration = Configuration(7, (member("a"), member("b", "B2"), member("c", "C")))
    sockets.exhausted = True
    links.follow(configuration)
    links.follow(configuration)
    assert not sockets.linked
    sockets.exhausted = False
    links.follow(configuration)
    assert sockets.linked == {"b": ("B2/peers", "B2/pub"), "c": ("C/peers", "C/pub")}


def configured(a=7001, b=7002, c=7003, **flags) -> NodeConfiguration:
    peers = f"a=127.0.0.1:{a},b=127.0.0.1:{b},c=127.0.0.1:{c}"
    return NodeConfiguration.from_options({}, name="a", peers=peers, **flags)


def restarted(node: NodeConfiguration, sockets: Sockets) -> PeerLinks:
    links = PeerLinks(sockets, "a", node.members)
    links.follow(Configuration(7, configured().members))
    return links


def test_a_moved_node_finds_each_peer_at_its_configured_or_recorded_address() -> None:
    sockets = Sockets()
    links = restarted(configured(9001, 9002, 9003), sockets)
    links.retry()
    assert links.isolated
    sockets.listening = ["tcp://127.0.0.1:9102", "tcp://127.0.0.1:7103"]
    for _ in range(3):
        links.retry()
        assert [sockets.linked[node][0] for node in "bc"] == sockets.listening
    assert not links.isolated


def reported(node: NodeConfiguration) -> list[str]:
    return [str(reason) for reason in overrides(node, restarted(node, Sockets()), False)]


def test_overridden_settings_are_reported() -> None:
    assert not reported(configured())
    (text,) = reported(configured(b=9002))
    assert "b=127.0.0.1:9002" in text and "127.0.0.1:7102" in text
    (text,) = reported(configured(initial_store="redis://127.0.0.1"))
    assert "--store embedded" in text
    assert not reported(configured(initial_store="redis://127.0.0.1", store="embedded"))


def test_a_joined_node_reports_saved_addresses_that_no_longer_fit() -> None:
    def joined(**flags):
        return dataclasses.replace(configured(**flags), join=("tcp://127.0.0.1:7002",))

    assert not reported(joined(b=9002)), "the operator did not write this entry"
    (text,) = reported(joined(advertise="127.0.0.2:7001"))
    assert "127.0.0.1:7101" in text and "127.0.0.2:7101" in text
    links = restarted(joined(), Sockets())
    links.retry()
    (reason,) = overrides(joined(), links, False)
    assert "reaches none" in reason.message


def test_a_joined_node_follows_its_bind_address() -> None:
    saved = "a=127.0.0.1:1:2:3,ab=127.0.0.1:4:5:6"
    assert rebound(saved, "a", "127.0.0.2:7:8:9", None) == "a=127.0.0.2:7:8:9,ab=127.0.0.1:4:5:6"
    assert rebound(saved, "a", "0.0.0.0", None) == rebound(saved, "a", None, None) == saved


@pytest.mark.parametrize(
    ("bind", "own"),
    [
        ("0.0.0.0", "new:7005:7105:7205"),
        (None, "new:7005:7105:7205"),
        ("127.0.0.2:7:8:9", "new:7005:8:9"),
    ],
)
def test_a_joined_node_follows_its_advertised_address(bind, own) -> None:
    saved = "a=old:7001:7101:7201,b=other:7001:7101:7201"
    assert rebound(saved, "a", bind, "new:7005") == f"a={own},b=other:7001:7101:7201"


def test_a_removed_peer_is_not_dialled_although_the_settings_list_it() -> None:
    sockets = Sockets()
    links = PeerLinks(sockets, "a", [member("a", "A"), member("b", "B"), member("c", "C")])
    sockets.listening = ["C/peers"]
    links.follow(Configuration(7, (member("a", "A"),), (), (("b", 1), ("c", 1))))
    assert list(sockets.linked) == ["c"]
    links.forget({"c"})
    links.follow(Configuration(7, (member("a", "A"),), (), (("b", 1), ("c", 1))))
    assert not sockets.linked
