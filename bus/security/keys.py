"""CURVE keys, as 40 characters of Z85.

All nodes listen with the same *cluster key*, whose public half clients know. Each client and each
node connects with a key of its own.
"""

from __future__ import annotations

import functools
import hmac
from dataclasses import dataclass, field, replace
from typing import Protocol

import zmq
from zmq.utils import z85

KEY_LENGTH = 40


class KeyFileError(ValueError):
    """A key file cannot be used. The text never quotes a key."""


@dataclass(frozen=True)
class Keys:
    """The content of a key file. In a node's file, `secret` is the cluster key."""

    name: str
    secret: str = field(repr=False)
    cluster: tuple[str, ...]
    """The cluster's public key. During a rotation there are two, the likelier one first."""
    admins: tuple[str, ...] = ()
    """In a node's file, the public keys that have the admin role without being users."""
    next_secret: str = field(default="", repr=False)
    """Replaces `secret` in the second step of a rotation."""
    endpoints: tuple[str, ...] = ()
    """Where a client connects if it is given no endpoints."""
    own_secret: str = field(default="", repr=False)
    """In a node's file, the key of that node alone. Empty if the file has no such line."""
    lender_secret: str = field(default="", repr=False)
    """In a node that runs on a copy of another node's file, that node's key. Never in a file."""

    @functools.cached_property
    def public(self) -> str:
        return public_key(self.secret)

    @functools.cached_property
    def own_public(self) -> str:
        return public_key(self.own_secret) if self.own_secret else ""

    def for_node(self, name: str) -> Keys:
        """From any node's keys, those of a node with a new key, which the cluster does not know."""
        return replace(self, name=name, own_secret=new_secret())

    def as_used_by(self, name: str) -> Keys:
        """The keys of the node `name`. If this is a copy of another node's file, the node derives
        its own key from it, which is the same at every start."""
        if not self.own_secret or self.name == name:
            return self
        derived = hmac.digest(self.own_secret.encode(), name.encode(), "sha256")
        own = z85.encode(derived).decode()
        return replace(self, name=name, own_secret=own, lender_secret=self.own_secret)

    def is_cluster_key(self, public: str) -> bool:
        return public in self.cluster

    def issue(self, name: str) -> Keys:
        """A new client key for the same cluster, which does not know it yet."""
        return Keys(name, new_secret(), self.cluster, endpoints=self.endpoints)


class KeySource(Protocol):
    """Keys that may be replaced while they are in use."""

    @property
    def current(self) -> Keys: ...

    def reload(self, *, serving: bool = True) -> None:
        """Update `current`. Raises `KeyFileError`."""


def new_secret() -> str:
    return str(zmq.curve_keypair()[1].decode())


def public_key(secret: str) -> str:
    return str(zmq.curve_public(secret.encode()).decode())
