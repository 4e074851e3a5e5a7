"""Node settings, from flags, then `COTERIE_*` variables, then a TOML file, then defaults.

An invalid value is rejected before anything is opened, in one line that names its flag or variable
and the accepted form.
"""

from __future__ import annotations

import inspect
import re
import socket
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple, cast

from ...bus import parsing
from ...bus.keys import KeyFile
from ...bus.loop_socket import is_loopback
from ...protocols.mesi.eviction import Eviction
from ...protocols.queue.plugin import MEMORY_BYTES
from ...protocols.records import Member
from . import parsers, tls
from .parsers import BootstrapMode, Detection, Durability, LogFormat, LogLevel
from .sources import ConfigurationError as ConfigurationError
from .sources import Sources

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


class Peer(NamedTuple):
    """A configured node and where the others reach it (ZeroMQ endpoints)."""

    name: str
    client_endpoint: str
    peer_endpoint: str
    publish_endpoint: str


@dataclass(frozen=True, kw_only=True)
class NodeConfiguration:
    """The settings of one node. Endpoints are `tcp://host:port`; times are seconds.

    - `peers`: all configured nodes, this one included, sorted by name.
    - `advertised_endpoint`: where clients are told to reach this node.
    - `election_timeout_s`: (minimum, maximum).
    - `parent_pipe`: an inherited descriptor; the node exits when its other end closes.
    - `keys`: the node's key file; None turns encryption and authentication off.
    - `http_port`: 0 disables HTTP. `http_hosts`: accepted Host header names.
    - `store`: URLs of the cache's backing store; empty if values are replicated.
    - `initial_store`: replaces `store`, unless the cluster exists and has the embedded store.
    - `deaf`: drop all published frames, to test that their loss only costs time.
    """

    name: str
    data_dir: Path
    client_bind: str
    peer_bind: str
    publish_bind: str
    advertised_endpoint: str
    peers: tuple[Peer, ...]
    bootstrap: BootstrapMode = "majority"
    durability: Durability = "fsync"
    election_timeout_s: tuple[float, float] = (0.150, 0.300)
    heartbeat_s: float = 0.050
    insecure: bool = False
    segment_bytes: int = parsers.SEGMENT_BYTES
    keys: KeyFile | None = None
    log_level: LogLevel = "info"
    log_format: LogFormat = "logfmt"
    deadlock_detection: Detection = "both"
    queue_memory_bytes: int = MEMORY_BYTES
    parent_pipe: int | None = None
    http_listen: str = "127.0.0.1"
    http_port: int = 0
    http_token: str = field(default="", repr=False)
    http_hosts: frozenset[str] = frozenset()
    http_tls_cert: Path | None = None
    http_tls_key: Path | None = None
    store: tuple[str, ...] = field(default=(), repr=False)
    initial_store: tuple[str, ...] = field(default=(), repr=False)
    cache_lines: int = 100
    cache_eviction: Eviction = "lru"
    deaf: bool = False
    cache_memory_bytes: int = 0

    @property
    def members(self) -> tuple[Member, ...]:
        """The peers as voters of unknown incarnation; this node has its advertised endpoint."""
        return tuple(
            Member(
                peer.name,
                0,
                True,
                self.advertised_endpoint if peer.name == self.name else peer.client_endpoint,
                peer.peer_endpoint,
                peer.publish_endpoint,
            )
            for peer in self.peers
        )

    @classmethod
    def from_options(
        cls,
        environ: Mapping[str, str] | Sources,
        *,
        name: str | None = None,
        data: str | None = None,
        peers: str | None = None,
        bootstrap: str | None = None,
        bind: str | None = None,
        advertise: str | None = None,
        durability: str | None = None,
        election_timeout: str | None = None,
        heartbeat: str | None = None,
        insecure: str | None = None,
        segment_bytes: str | None = None,
        keys: str | None = None,
        log_level: str | None = None,
        log_format: str | None = None,
        deadlock_detection: str | None = None,
        queue_memory_bytes: str | None = None,
        parent_pipe: str | None = None,
        http_listen: str | None = None,
        http_port: str | None = None,
        http_token: str | None = None,
        http_hosts: str | None = None,
        http_tls_cert: str | None = None,
        http_tls_key: str | None = None,
        store: str | None = None,
        initial_store: str | None = None,
        cache_lines: str | None = None,
        cache_eviction: str | None = None,
        cache_memory_bytes: str | None = None,
        deaf: str | None = None,
    ) -> NodeConfiguration:
        """Flags as given (None: not given), else the environment, the file or the defaults.

        Raises `ConfigurationError`."""
        options = environ if isinstance(environ, Sources) else sources(environ)
        node = options.read("name", name, lambda text: parse_name(parsing.clean(text)), "node1")
        default_peers = f"{node}=127.0.0.1:7001"
        configured = options.read("peers", peers, parse_peers, default_peers)
        own = next((peer for peer in configured if peer.name == node), None)
        if own is None:
            known = ", ".join(peer.name for peer in configured)
            text = f"is not one of the configured nodes ({known}). For a new node, use --join, "
            text += "or list it in --peers and run 'coterie member add'"
            raise options.wrong("name", name, text)
        allow_remote = options.read("insecure", insecure, parsing.boolean, "no")
        key_file = options.read("keys", keys, parsers.node_keys, "")
        binds = options.read("bind", bind, lambda text: _bind(text, own), _own_bind(own))
        for endpoint in binds:
            if key_file is None and not allow_remote and not is_loopback(endpoint):
                text = f"{endpoint} is not a loopback address, so anybody who reaches it could "
                text += "control the node; use --keys (see 'coterie init') or allow with --insecure"
                raise options.wrong("bind", bind, text)
        timeout = options.read("election_timeout", election_timeout, parsers.range_ms, "150-300")
        beat = options.read("heartbeat", heartbeat, parsers.milliseconds, "50")
        if beat * 2 > timeout[0]:
            text = "must be at most half the shortest election timeout"
            raise options.wrong("heartbeat", heartbeat, f"{text}, {timeout[0] * 1000:g} ms")
        advertised = options.read("advertise", advertise, _advertised, own.client_endpoint)
        token = options.read("http_token", http_token, parsers.token, "")
        certificate, tls_key = _tls_files(options, http_tls_cert, http_tls_key)
        # Keys do not encrypt HTTP, so exposing it is a separate decision.
        exposed = key_file is not None and certificate is None and not is_loopback(binds[0])
        http_host = "127.0.0.1" if exposed else _host_of(binds[0])
        listen = options.read("http_listen", http_listen, _host, http_host)
        protected = token or (key_file and certificate)
        if not allow_remote and not protected and not is_loopback(f"tcp://{listen}:0"):
            text = f"{listen} is not a loopback address; set --http-token, or allow "
            if key_file is not None:
                text = f"{listen} is not a loopback address; set --http-tls-cert, or allow "
                raise options.wrong("http_listen", http_listen, text + "plain HTTP with --insecure")
            raise options.wrong("http_listen", http_listen, text + "anybody with --insecure")
        named = options.read("http_hosts", http_hosts, parsers.host_names, "")
        reached = (advertised, *(peer.client_endpoint for peer in configured))
        initial = options.read("initial_store", initial_store, parsers.store_urls, parsers.EMBEDDED)
        return cls(
            name=node,
            data_dir=options.data_dir(data, node),
            client_bind=binds[0],
            peer_bind=binds[1],
            publish_bind=binds[2],
            advertised_endpoint=advertised,
            peers=configured,
            bootstrap=options.read("bootstrap", bootstrap, parsers.bootstrap, "majority"),
            durability=options.read("durability", durability, parsers.durability, "fsync"),
            election_timeout_s=timeout,
            heartbeat_s=beat,
            insecure=allow_remote,
            segment_bytes=options.read(
                "segment_bytes", segment_bytes, parsers.segment_bytes, str(parsers.SEGMENT_BYTES)
            ),
            keys=key_file,
            log_level=options.read("log_level", log_level, parsers.log_level, "info"),
            log_format=options.read("log_format", log_format, parsers.log_format, "logfmt"),
            deadlock_detection=options.read(
                "deadlock_detection", deadlock_detection, parsers.detection, "both"
            ),
            queue_memory_bytes=options.read(
                "queue_memory_bytes", queue_memory_bytes, parsers.memory_bytes, str(MEMORY_BYTES)
            ),
            parent_pipe=options.read("parent_pipe", parent_pipe, parsers.descriptor, ""),
            http_listen=listen,
            http_port=options.read("http_port", http_port, parsers.port, _http_port(binds[0])),
            http_token=token,
            http_tls_cert=certificate,
            http_tls_key=tls_key,
            store=options.read("store", store, parsers.store_urls, parsers.EMBEDDED),
            initial_store=() if options.given("store", store) else initial,
            cache_lines=options.read("cache_lines", cache_lines, parsers.lines, "100"),
            cache_eviction=options.read("cache_eviction", cache_eviction, parsers.eviction, "lru"),
            cache_memory_bytes=options.read(
                "cache_memory_bytes", cache_memory_bytes, parsers.memory_limit, ""
            ),
            deaf=options.read("deaf", deaf, parsing.boolean, "no"),
            http_hosts=named | {_host_of(known).strip("[]").lower() for known in reached},
        )


def sources(environ: Mapping[str, str], config: str | None = None) -> Sources:
    """The environment and the file named by `config` or COTERIE_CONFIG."""
    flags = inspect.getfullargspec(NodeConfiguration.from_options).kwonlyargs
    return Sources(environ, config, {*flags, "join"} - {"deaf", "parent_pipe"})


def endpoint(host: str, port: int) -> str:
    """The ZeroMQ endpoint of a host (IPv6 in brackets) and port."""
    return f"tcp://{host}:{port}"


def parse_address(text: str) -> tuple[str, str, str]:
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


def _endpoints(match: re.Match[str]) -> tuple[str, str, str]:
    client = int(match["client"])
    peer = int(match["peer"] or client + PEER_OFFSET)
    publish = int(match["publish"] or client + PUBLISH_OFFSET)
    for port in (client, peer, publish):
        if not 1 <= port <= 65535:
            raise ValueError(f"port {port} is not within 1 to 65535 (peers +100, PUB +200)")
    host = match["host"]
    return endpoint(host, client), endpoint(host, peer), endpoint(host, publish)


def own_address(bind: str | None, advertise: str | None) -> str:
    """The HOST:PORT:PEERS:PUB at which peers reach a joining node. Raises ValueError if `bind` and
    `advertise` do not determine it."""
    bound = _BIND.fullmatch(parsing.address(bind or "127.0.0.1"))
    told = _ADDRESS.fullmatch(parsing.address(advertise)) if advertise else None
    if bound is None:
        raise ValueError(f"{bind!r} is not HOST[:PORT[:PEERS[:PUB]]], as in 10.0.0.4:7001")
    host = told["host"] if told else bound["host"]
    if host in ("*", "0.0.0.0", "[::]"):
        raise ValueError(f"{host} is a wildcard; use --advertise HOST:PORT to say where "
                         "the others reach this node")  # fmt: skip
    default = told["client"] if told else str(PORT)
    listened = bound if bound["client"] else _ADDRESS.fullmatch(f"{host}:{default}")
    assert listened is not None
    ports = [where.rpartition(":")[2] for where in _endpoints(listened)]
    return ":".join([host, default if told else ports[0], *ports[1:]])


def _listen_host(host: str) -> str:
    """A node's own host name may not resolve yet, or to another address than its peers see, so it
    stands for all addresses."""
    if host == "localhost" or parsing.is_ip(host):
        return host
    return "[::]" if socket.has_dualstack_ipv6() else "0.0.0.0"


def _own_bind(own: Peer) -> str:
    """The default bind address: this node's entry in `--peers`."""
    host = _listen_host(_host_of(own.client_endpoint))
    ports = ":".join(known.rpartition(":")[2] for known in own[1:])
    return f"{host}:{ports}"


def _bind(text: str, own: Peer) -> tuple[str, str, str]:
    match = _BIND.fullmatch(parsing.address(text))
    if match is None:
        raise ValueError("is not HOST[:PORT[:PEERS[:PUB]]], as in 0.0.0.0 or 0.0.0.0:7001")
    host = "127.0.0.1" if match["host"] == "localhost" else match["host"]
    if host == _host_of(own.client_endpoint):
        host = _listen_host(host)
    if host == "*":
        host = "0.0.0.0"
    if not host.startswith("[") and not re.fullmatch(r"[0-9.]+", host):
        raise ValueError(f"ZeroMQ listens on addresses, not on the host name {host!r}; "
                         "give one with --bind, as in --bind 0.0.0.0")  # fmt: skip
    if match["client"] is not None:
        three = _endpoints(match)
        return cast(
            "tuple[str, str, str]", tuple(endpoint(host, int(e.rpartition(":")[2])) for e in three)
        )
    client, peer, publish = (int(known.rpartition(":")[2]) for known in own[1:])
    return endpoint(host, client), endpoint(host, peer), endpoint(host, publish)


def _host_of(bound: str) -> str:
    return bound.removeprefix("tcp://").rpartition(":")[0]


def _tls_files(
    options: Sources, certificate: str | None, key: str | None
) -> tuple[Path | None, Path | None]:
    certificate_file = options.read("http_tls_cert", certificate, tls.pem_file, "")
    key_file = options.read("http_tls_key", key, tls.pem_file, "")
    if certificate_file is not None:
        try:
            tls.server_context(certificate_file, key_file)
        except ValueError as error:
            raise options.wrong("http_tls_cert", certificate, str(error)) from None
    elif key_file is not None:
        raise options.wrong("http_tls_key", key, "needs --http-tls-cert too")
    return certificate_file, key_file


def _http_port(client_bind: str) -> str:
    port = int(client_bind.rpartition(":")[2]) + HTTP_OFFSET
    return str(port if port <= 65535 else 0)


def _host(text: str) -> str:
    host = parsing.address(f"[{text}]" if "::" in text and "[" not in text else text)
    if not re.fullmatch(_HOST, host) or "://" in text:
        raise ValueError("is not an address without a port, as in 127.0.0.1 or 0.0.0.0")
    return "0.0.0.0" if host == "*" else host


def _advertised(text: str) -> str:
    match = _ADDRESS.fullmatch(parsing.address(text))
    if match is None or match["peer"] or match["host"] in ("*", "0.0.0.0", "[::]"):
        raise ValueError("is not the HOST:PORT by which clients reach this node")
    return parsing.endpoint(match[0])
