"""CURVE keys, as 40 characters of Z85.

All nodes hold the same *cluster key*. Clients know its public half and have a key of their own.
"""

from __future__ import annotations

import functools
from dataclasses import dataclass, field
from typing import Protocol

import zmq

KEY_LENGTH = 40


class KeyFileError(ValueError):
    """A key file cannot be used. The text never quotes a key."""


@dataclass(frozen=True)
class Keys:
    """The content of a key file."""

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

    @functools.cached_property
    def public(self) -> str:
        return public_key(self.secret)

    def is_node(self, public: str) -> bool:
        return public in self.cluster

    def issue(self, name: str) -> Keys:
        """A new client key for the same cluster, which does not know it yet."""
        return Keys(name, new_secret(), self.cluster, endpoints=self.endpoints)


class KeySource(Protocol):
    """Keys that may be replaced while they are in use."""

    current: Keys

    def reload(self, *, serving: bool = True) -> None:
        """Update `current`. Raises `KeyFileError`."""


def new_secret() -> str:
    return str(zmq.curve_keypair()[1].decode())


def public_key(secret: str) -> str:
    return str(zmq.curve_public(secret.encode()).decode())
