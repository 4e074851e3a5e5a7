"""What the runner and a client process tell each other, as lines of JSON."""

from __future__ import annotations

import msgspec

from .sizes import Sizes

VETERAN = 0
"""This node is never restarted or removed, so that nothing hides a leak."""


class Assignment(msgspec.Struct, frozen=True, kw_only=True):
    """A process's argument. `worker` is None for the process of short-lived and HTTP clients."""

    name: str
    worker: int | None
    sizes: Sizes
    seed: int
    keys: str
    token: str


class Orders(msgspec.Struct, frozen=True, kw_only=True):
    """Each activity reads the latest orders before each of its steps."""

    number: int = 0
    endpoints: tuple[str, ...] = ()
    http: tuple[str, ...] = ()
    """The nodes that a load balancer would send requests to."""
    resting: tuple[str, ...] = ()
    """Activities that take no steps, or `EVERYTHING`."""
    end: bool = False


EVERYTHING = "everything"


class Status(msgspec.Struct, frozen=True, tag=True):
    """`seen` has the number of the orders that each activity last read."""

    seen: dict[str, int]
    counts: dict[str, int]


class Violation(msgspec.Struct, frozen=True, tag=True):
    """`at_s` is on the monotonic clock, which all local processes share."""

    at_s: float
    process: str
    kind: str
    text: str
