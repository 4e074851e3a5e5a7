"""Peer connections follow membership changes."""

from __future__ import annotations

from coterie.nodes.server.peers import REMOVED_PEERS_MAX, PeerLinks
from coterie.protocols.records import Configuration, Member


class Sockets:
    def __init__(self) -> None:
        self.linked: dict[str, tuple[str, str]] = {}
        self.exhausted = False

    def connect_peer(self, node: str, peers: str, publish: str) -> bool:
        self.linked.pop(node, None)
        if not self.exhausted:
            self.linked[node] = (peers, publish)
        return not self.exhausted

    def disconnect_peer(self, node: str) -> None:
        del self.linked[node]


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


def test_recently_removed_peers_stay_connected() -> None:
    sockets = Sockets()
    links = PeerLinks(sockets, "a", [member("a", "A")])
    links.follow(Configuration(7, (member("a"), member("b", "B"))))
    links.follow(Configuration(7, (member("a"),), (), (("b", 1),)))
    assert list(sockets.linked) == ["b"]
    later = tuple((f"n{number}", 1) for number in range(REMOVED_PEERS_MAX))
    links.follow(Configuration(7, (member("a"),), (), (("b", 1), *later)))
    assert not sockets.linked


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
