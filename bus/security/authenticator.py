"""The listening side of CURVE: a ZAP handler (ZeroMQ RFC 27) that decides which keys may connect.

Without a handler libzmq accepts every key, so this one is bound before the listening sockets and
closed after them. It runs on the node's loop: if that hangs, handshakes time out.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from typing import Protocol

import zmq
from zmq.utils import z85

from ..zeromq.options import RawContext, RawSocket
from .keys import KeySource

CLIENTS, NODES, PUBLISH = b"clients", b"nodes", b"publish"
"""The ZAP domains of the client, peer and PUB ports."""

REQUESTS_PER_TURN = 64


class Members(Protocol):
    """The keys of the nodes; see `protocols/raft/joining/member_keys.py`."""

    @property
    def names(self) -> Mapping[str, str]: ...
    @property
    def shared(self) -> bool: ...
    @property
    def awaits_list(self) -> bool: ...
    @property
    def hears_claims(self) -> bool: ...
    def may_act_as(self, key: str, node: str) -> bool: ...


class Authenticator:
    """Admits nodes everywhere, and admins and users in the domain `CLIENTS`. Does nothing without
    keys. A context can have only one."""

    def __init__(
        self, context: RawContext, loop: asyncio.AbstractEventLoop, keys: KeySource | None
    ) -> None:
        self.is_user: Callable[[str], bool | None] = lambda _: False
        """Whether a public key is a user's; None if the node cannot tell yet."""
        self.is_current: Callable[[], bool] = lambda: True
        """Whether the node would know of a new member."""
        self.members: Members | None = None
        """Until this is set, the cluster key stands for every node."""
        self.on_denied: Callable[[str, str, str], None] = lambda *_: None
        """Called with the domain, the IP address and the public key."""
        self._loop, self._keys = loop, keys
        self._raw: RawSocket | None = None
        if keys is not None:
            self._raw = raw = context.socket(zmq.REP)
            raw.bind("inproc://zeromq.zap.01")
            loop.add_reader(raw.fileno(), self._serve)
            self._serve()  # the descriptor signals only after a read has found nothing

    def secure(self, raw: RawSocket, domain: bytes) -> None:
        """Require keys on a socket that is not yet bound."""
        if self._keys is not None:
            raw.set(zmq.CURVE_SECRETKEY, self._keys.current.secret.encode())
            raw.set(zmq.CURVE_SERVER, 1)
            raw.set(zmq.ZAP_DOMAIN, domain)

    def node_of(self, public: str) -> str | None:
        """The member that has this key, "" for the cluster key while members may use it, and None
        for any other key."""
        if self._keys is None:
            return None
        keys, members = self._keys.current, self.members
        if keys.is_cluster_key(public):
            return "" if members is None or members.shared else None
        if keys.own_secret and public == keys.own_public:
            return keys.name
        return None if members is None else members.names.get(public)

    def may_act_as(self, public: str, node: str) -> bool:
        """Whether a connection with this key may send that node's frames."""
        if self._keys is None or self.members is None:
            return True
        shared = self._keys.current.is_cluster_key(public)
        return self.members.may_act_as("" if shared else public, node)

    def _serve(self) -> None:
        if self._raw is None:
            return
        for _ in range(REQUESTS_PER_TURN):
            try:
                version, number, *request = self._raw.recv_multipart(zmq.NOBLOCK)
            except zmq.Again:
                return
            status, public = b"500", b""
            try:
                domain, address, _identity, _mechanism, key = request
                public = z85.encode(key)
                status = self._decide(domain, address.decode(), public.decode())
            except Exception as error:  # refuse this connection, and keep serving
                self._loop.call_exception_handler({"message": "ZAP failed", "exception": error})
            self._raw.send_multipart([version, number, status, b"", public, b""])
        self._loop.call_soon(self._serve)

    def _decide(self, domain: bytes, address: str, public: str) -> bytes:
        assert self._keys is not None
        known: bool | None
        if self.node_of(public) is not None:
            known = True
        elif domain == CLIENTS:
            known = public in self._keys.current.admins or self.is_user(public)
        elif domain == NODES and self.members is not None and self.members.awaits_list:
            known = self._keys.current.is_cluster_key(public) or None  # for introductions
        elif domain == NODES and self.members is not None and self.members.hears_claims:
            known = self._keys.current.is_cluster_key(public)
        else:
            known = False if self.is_current() else None
        if known is None:
            return b"500"  # libzmq answers 300 with silence, and the client would wait for 3 s
        if known:
            return b"200"
        self.on_denied(domain.decode(), address, public)
        return b"400"

    def close(self) -> None:
        raw, self._raw = self._raw, None
        if raw is not None:
            self._loop.remove_reader(raw.fileno())
            raw.close(0)
