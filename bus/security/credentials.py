"""The connecting side of CURVE: sets a socket's keys, and works out why its handshakes fail.

A node says so when it does not know a client's key. When the client has no key, or one for another
cluster, the node just closes the connection, as does a proxy in front of a stopped node. The
node's ZMTP greeting, fetched on a separate connection, tells these cases apart. A node that has
no descriptor to spare closes that connection too. The same request reveals an HTTP port.

A node connects with its own key. If that is not known there, its next attempt uses the cluster key.
A new node with a copy of a member's file tries that member's key in between.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from dataclasses import dataclass

import zmq

from ..timers import monotonic
from ..zeromq.monitor import HandshakeFailure
from ..zeromq.options import HANDSHAKE_S, RawContext, RawSocket, new_socket
from .keys import KeyFileError, Keys, KeySource, public_key

DENIALS = 3
"""Denials in a row that make a refusal. A follower may not yet know a user who was just added."""

_GREETING_START = b"\xff" + bytes(8) + b"\x7f\x03"
"""Signature and major version (ZeroMQ RFC 23). A node answers with its whole greeting."""

_GREETING_PARTS_MAX = 64


@dataclass
class _Failures:
    """One endpoint's failed handshakes since its last successful one."""

    denied: int = 0
    closed: int = 0
    greeting: RawSocket | None = None
    requested_at: float = 0.0


class Credentials:
    """The keys, if any, of a set of outgoing connections. Close it before the context."""

    def __init__(self, context: RawContext, keys: KeySource | None, *, reload: bool = True) -> None:
        """With `reload`, every connection attempt first checks the file for changes."""
        self.keys = keys
        self.refusals: dict[str, str] = {}
        """The endpoints that refuse these keys, with the cause and the next step."""
        self.on_wrong_port: Callable[[str, str, bool], None] = lambda *_: None
        """Gets an endpoint that sends no ZMTP greeting, an error text, and whether it is certain
        that no node listens there."""
        self._context = context
        self._reload = reload
        self._server_keys: dict[str, str] = {}
        self.may_borrow = False
        """Only a new node tries its lender's key. A removed one would never see a denial."""
        self._choices: dict[str, int] = {}
        """Which of `_key_pairs` the latest attempt at an endpoint used."""
        self._refused: set[str] = set()
        self._began: dict[str, float] = {}
        self._failures: dict[str, _Failures] = {}

    def secure(self, raw: RawSocket, endpoint: str) -> None:
        """Set the keys of a socket that will connect to `endpoint`. Thread-safe."""
        if self.keys is not None:
            keys, server = self.keys.current, self._server_keys.get(endpoint, "")
            pairs = self._key_pairs(keys)
            secret, public = pairs[self._choices.get(endpoint, 0) % len(pairs)]
            raw.set_string(zmq.CURVE_SECRETKEY, secret)
            raw.set_string(zmq.CURVE_PUBLICKEY, public)
            known = keys.is_cluster_key(server)
            raw.set_string(zmq.CURVE_SERVERKEY, server if known else keys.cluster[0])

    def _key_pairs(self, keys: Keys) -> list[tuple[str, str]]:
        pairs = [(keys.own_secret, keys.own_public)] if keys.own_secret else []
        if keys.lender_secret and self.may_borrow:
            pairs.append((keys.lender_secret, public_key(keys.lender_secret)))
        return [*pairs, (keys.secret, keys.public)]

    def begin(self, raw: RawSocket, endpoint: str) -> None:
        """As `secure`, for an attempt whose outcome goes to `reset` or `on_failure`."""
        if self.keys is not None and self._reload:
            with contextlib.suppress(KeyFileError):
                self.keys.reload(serving=False)
        self._began[endpoint] = monotonic()
        choice = self._choices.pop(endpoint, 0)
        if endpoint in self._refused:
            self._refused.remove(endpoint)
            self._choices[endpoint] = choice + 1
        self.secure(raw, endpoint)

    def reset(self, endpoint: str) -> None:
        """Forget an endpoint's failures."""
        self.refusals.pop(endpoint, None)
        failures = self._failures.pop(endpoint, None)
        if failures is not None and failures.greeting is not None:
            failures.greeting.close(0)

    def has_failed(self, endpoint: str) -> bool:
        """Whether a handshake has failed there. The next one may succeed, with another key."""
        return endpoint in self._failures or endpoint in self._refused

    def is_denied(self) -> bool:
        """Whether some node keeps saying that it does not accept the key."""
        return any(self._failures[endpoint].denied >= DENIALS for endpoint in self.refusals)

    def on_failure(self, endpoint: str, failure: HandshakeFailure) -> None:
        failures = self._failures.setdefault(endpoint, _Failures())
        if failure.zap_status:
            self._refused.add(endpoint)
        if failure.zap_status == 400:
            failures.denied += 1
            if failures.denied >= DENIALS:
                self.refusals[endpoint] = (
                    f"{endpoint} does not accept the key in {self.keys}; {self._advice()}"
                )
        elif failure.zap_status or monotonic() - self._began[endpoint] > 0.9 * HANDSHAKE_S:
            self.reset(endpoint)  # the node cannot decide yet, or hangs
        elif cause := self._on_closed(endpoint, failures, failure.address):
            self.refusals[endpoint] = f"{endpoint} {cause}"

    def _advice(self) -> str:
        keys = self.keys.current if self.keys is not None else None
        if keys is None or not keys.is_cluster_key(keys.public):
            return (
                "an admin creates one with 'coterie user add', or restores a backup if the"
                " cluster has lost its data"
            )
        if not keys.own_secret:
            return "each node needs its own, from 'coterie keys add'"
        return (
            f"it is no member's. Unless {keys.name} was removed on purpose, an admin runs: coterie"
            f" member add {keys.name} HOST:PORT --public-key '{keys.own_public}'"
        )

    def _on_closed(self, endpoint: str, failures: _Failures, address: str) -> str | None:
        """Move on to the next cluster key. Return the cause once it is certain."""
        greeting, hung_up = _read_greeting(failures.greeting)
        self._check_port(endpoint, greeting, hung_up)
        mechanism = greeting[12:32].rstrip(b"\0")
        if hung_up and monotonic() - failures.requested_at < 0.9 * HANDSHAKE_S:
            mechanism = b""  # the node is full
        failures.greeting, failures.requested_at = self._request_greeting(address), monotonic()
        failures.closed = failures.closed + 1 if mechanism == b"CURVE" else 0
        if self.keys is None:
            text = "requires a key; name its file in COTERIE_KEYS, --keys or keys="
            return text if failures.closed else None
        cluster = self.keys.current.cluster
        tried = self._server_keys.get(endpoint, "")
        index = cluster.index(tried) if tried in cluster else 0
        self._server_keys[endpoint] = cluster[(index + 1) % len(cluster)]
        if mechanism == b"NULL":
            return (
                f"runs without keys, but {self.keys} was given; "
                "start the node with --keys, or leave out COTERIE_KEYS, --keys and keys="
            )
        if failures.closed > len(cluster):
            return (
                f"has another cluster key than {self.keys} names; "
                "use a key file of this cluster. If its key was rotated or replaced, copy the "
                "'cluster' line of the current admin.key into each user's file"
            )
        return None

    def _check_port(self, endpoint: str, greeting: bytes, hung_up: bool) -> None:
        if greeting.startswith(b"HTTP/"):
            text = "is an HTTP port; use the node's client port, which is in its --bind or --peers"
            self.on_wrong_port(endpoint, f"{endpoint} {text}", True)
        elif hung_up and not greeting.startswith(_GREETING_START[:1]):
            text = "hangs up without a greeting, like an HTTPS port or a proxy whose node is down"
            self.on_wrong_port(endpoint, f"{endpoint} {text}", False)

    def _request_greeting(self, address: str) -> RawSocket | None:
        with contextlib.suppress(zmq.ZMQError), contextlib.ExitStack() as undo:
            raw = new_socket(
                self._context, zmq.STREAM, address, max_bytes=-1, receive_queue=_GREETING_PARTS_MAX
            )
            undo.callback(raw.close, 0)
            raw.set(zmq.RECONNECT_IVL, 1 << 30)
            raw.set(zmq.CONNECT_ROUTING_ID, b"node")
            raw.connect(address)
            raw.send_multipart([b"node", _GREETING_START], zmq.NOBLOCK)
            undo.pop_all()
            return raw
        return None

    def close(self) -> None:
        for endpoint in list(self._failures):
            self.reset(endpoint)


def _read_greeting(raw: RawSocket | None) -> tuple[bytes, bool]:
    """Close `raw`. Return what it has received, and whether the node has hung up since."""
    parts: list[bytes] = []
    if raw is not None:
        with raw, contextlib.suppress(zmq.ZMQError):
            while len(parts) < _GREETING_PARTS_MAX:
                parts.append(raw.recv_multipart(zmq.NOBLOCK)[1])
    # A STREAM socket reports a connect and a disconnect as empty parts.
    return b"".join(parts), b"" in parts[1:]
