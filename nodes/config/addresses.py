"""Parses the names and addresses of nodes, and derives the ports that are left out."""

from __future__ import annotations

import re
import socket
from collections.abc import Iterable
from typing import NamedTuple

from ...bus.zeromq.resolver import is_ip
from ...clients.config import parsing

PORT = 7001
PEER_OFFSET, PUBLISH_OFFSET = 100, 200
"""Default offsets of the peer and PUB ports from the client port."""

HTTP_OFFSET = 1000

NODES_MAX = 64

_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}")
_HOST = r"(?P<host>\[[0-9A-Fa-f:.%a-z]+\]|[A-Za-z0-9*][A-Za-z0-9._*-]*)"
_PORTS = r":(?P<client>\d{1,5})(?::(?P<peer>\d{1,5})(?::(?P<publish>\d{1,5}))?)?"
_ADDRESS = re.compile(_HOST + _PORTS)
_BIND = re.compile(_HOST + f"(?:{_PORTS})?")
WILDCARDS = ("*", "0.0.0.0", "[::]")


class Endpoints(NamedTuple):
    """The ZeroMQ endpoints of a node's three sockets."""

    client: str
    peer: str
    publish: str


class Peer(NamedTuple):
    """A configured node and where the others reach it (ZeroMQ endpoints)."""

    name: str
    client_endpoint: str
    peer_endpoint: str
    publish_endpoint: str


def host_of(endpoint: str) -> str:
    return endpoint.removeprefix("tcp://").rpartition(":")[0]


def _ports(endpoints: Iterable[str]) -> list[str]:
    return [endpoint.rpartition(":")[2] for endpoint in endpoints]


def peer_address(client: str, peer: str, publish: str) -> str:
    """The address in `--peers` form. It uses the peer host, which may differ from the clients'."""
    return ":".join((host_of(peer), *_ports((client, peer, publish))))


def parse_address(text: str) -> Endpoints:
    """The client, peer and PUB endpoints of HOST:PORT[:PEERS[:PUB]]. Raises ValueError."""
    try:
        match = _ADDRESS.fullmatch(parsing.address(text))
    except ValueError as error:
        raise ValueError(f"{text!r} {error}") from None
    if match is None or "*" in match["host"]:
        raise ValueError(f"{text!r} is not HOST:PORT[:PEERS[:PUB]], as in 127.0.0.1:7001")
    return _endpoints(match)


def parse_name(text: str) -> str:
    """A node's name. Raises ValueError."""
    if not _NAME.fullmatch(text):
        raise ValueError("a name is 1 to 64 letters, digits, '.', '_' or '-'")
    return text


def parse_peers(text: str) -> tuple[Peer, ...]:
    """The nodes of `--peers`, sorted by name. Raises ValueError."""
    peers: dict[str, Peer] = {}
    for part in parsing.items("=".join(side.strip() for side in text.split("="))):
        name, equals, address = part.partition("=")
        if not equals:
            raise ValueError(f"{part!r} is not NAME=HOST:PORT, as in node1=127.0.0.1:7001")
        if parse_name(name) in peers:
            raise ValueError(f"{name} is listed twice")
        peers[name] = Peer(name, *parse_address(address))
    if not peers:
        raise ValueError("no node given; use NAME=HOST:PORT,…")
    if len(peers) > NODES_MAX:
        raise ValueError(f"{len(peers)} nodes; at most {NODES_MAX}")
    endpoints = [e for peer in peers.values() for e in peer[1:]]
    for taken in endpoints:
        if endpoints.count(taken) > 1:
            raise ValueError(f"{taken} is used twice (a node has PORT, +100 and +200)")
    return tuple(peers[name] for name in sorted(peers))


def _endpoints(match: re.Match[str]) -> Endpoints:
    client = int(match["client"])
    peer = int(match["peer"] or client + PEER_OFFSET)
    publish = int(match["publish"] or client + PUBLISH_OFFSET)
    for port in (client, peer, publish):
        if not 1 <= port <= 65535:
            raise ValueError(f"port {port} is not within 1 to 65535 (peers +100, PUB +200)")
    return Endpoints(*(f"tcp://{match['host']}:{port}" for port in (client, peer, publish)))


def own_address(bind: str | None, advertise: str | None) -> str:
    """The HOST:PORT:PEERS:PUB at which peers reach a joining node. Raises ValueError if `bind` and
    `advertise` do not determine it."""
    bound = _BIND.fullmatch(parsing.address(bind or "127.0.0.1"))
    advertised = _ADDRESS.fullmatch(parsing.address(advertise)) if advertise else None
    if bound is None:
        raise ValueError(f"{bind!r} is not HOST[:PORT[:PEERS[:PUB]]], as in 10.0.0.4:7001")
    host = advertised["host"] if advertised else bound["host"]
    if host in WILDCARDS:
        raise ValueError(f"{host} is a wildcard; use --advertise HOST:PORT to say where "
                         "the others reach this node")  # fmt: skip
    default = advertised["client"] if advertised else str(PORT)
    listened = bound if bound["client"] else _ADDRESS.fullmatch(f"{host}:{default}")
    assert listened is not None
    ports = _ports(_endpoints(listened))
    return ":".join([host, default if advertised else ports[0], *ports[1:]])


def _listen_host(host: str) -> str:
    """A node's own host name may not resolve yet, or to another address than its peers see, so it
    stands for all addresses."""
    if host == "localhost" or is_ip(host):
        return host
    return "[::]" if socket.has_dualstack_ipv6() else "0.0.0.0"


def default_bind(own: Peer) -> str:
    """The default bind address: this node's entry in `--peers`."""
    return ":".join((_listen_host(host_of(own.client_endpoint)), *_ports(own[1:])))


def parse_bind(text: str, own: Peer) -> Endpoints:
    match = _BIND.fullmatch(parsing.address(text))
    if match is None:
        raise ValueError("is not HOST[:PORT[:PEERS[:PUB]]], as in 0.0.0.0 or 0.0.0.0:7001")
    host = "127.0.0.1" if match["host"] == "localhost" else match["host"]
    if host == host_of(own.client_endpoint):
        host = _listen_host(host)
    if host == "*":
        host = "0.0.0.0"
    if not host.startswith("[") and not re.fullmatch(r"[0-9.]+", host):
        raise ValueError(f"ZeroMQ listens on addresses, not on the host name {host!r}; "
                         "give one with --bind, as in --bind 0.0.0.0")  # fmt: skip
    ports = _ports(own[1:] if match["client"] is None else _endpoints(match))
    return Endpoints(*(f"tcp://{host}:{port}" for port in ports))


def lone_address(bind: Endpoints, advertised: str) -> str:
    """The `--peers` address of a node that was given none."""
    host = host_of(bind.client)
    return ":".join((host_of(advertised) if host in WILDCARDS else host, *_ports(bind)))


def default_http_port(client_bind: str) -> str:
    port = int(client_bind.rpartition(":")[2]) + HTTP_OFFSET
    return str(port if port <= 65535 else 0)


def parse_host(text: str) -> str:
    host = parsing.address(f"[{text}]" if "::" in text and "[" not in text else text)
    if not re.fullmatch(_HOST, host) or "://" in text:
        raise ValueError("is not an address without a port, as in 127.0.0.1 or 0.0.0.0")
    return "0.0.0.0" if host == "*" else host


def parse_advertised(text: str) -> str:
    match = _ADDRESS.fullmatch(parsing.address(text))
    if match is None or match["peer"] or match["host"] in WILDCARDS:
        raise ValueError("is not the HOST:PORT by which clients reach this node")
    return parsing.endpoint(match[0])
