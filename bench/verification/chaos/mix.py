"""The features that one run combines. They are drawn from its seed, unless a flag pins them."""

from __future__ import annotations

import random
from typing import Any

import msgspec

from ....protocols.raft.settings import PEER_GRACE_S
from ....protocols.versions import CLUSTER_VERSION, OLDEST

PARTITIONS = 12
APIS = ("async", "sync", "threads", "fork")
"""How a client process calls the cluster. See `client.py`."""

SPILL_MEMORY_BYTES = 1 << 20
"""The least that a node accepts. A partition then keeps about 20 KiB of bodies in memory."""


class Mix(msgspec.Struct, frozen=True, kw_only=True):
    """The defaults are the plainest mix."""

    keys: bool = False
    delay_s: float = 0.0
    """The one-way delay of every link between nodes and clients."""
    clients: int = 2
    """Processes per workload."""
    tasks: int = 4
    """Concurrent tasks or threads per process."""
    apis: tuple[str, ...] = ("async",)
    """The clients of a workload take turns through these, round by round."""
    cache_partitions: int = PARTITIONS
    """The keys of all caches, whatever their mode, are in this many partitions."""
    near: int = 50
    """Lines per near cache."""
    upgrades: bool = False
    first_version: int = CLUSTER_VERSION
    """The cluster version that the nodes support until they are upgraded."""
    release: str = ""
    """The commit or source directory of the release that nodes and clients run until the upgrade.
    Without one, this code stands in for it."""
    store: str = "embedded"
    spill: bool = False
    """Whether queues have so little memory that most messages go through the disk."""
    peer_grace_s: float = PEER_GRACE_S

    @property
    def timeout_s(self) -> float:
        """The clients' timeout."""
        return 5.0 + 40 * self.delay_s

    @property
    def session_ttl_s(self) -> float:
        return 2.0 + 40 * self.delay_s

    def node_timeouts(self) -> dict[str, str]:
        """Environment variables that match Raft's timeouts to the round trip."""
        round_trip_ms = round(2000 * self.delay_s)
        election_ms = max(150, 7 * round_trip_ms)
        return {
            "COTERIE_HEARTBEAT": str(max(50, round_trip_ms * 4 // 3)),
            "COTERIE_ELECTION_TIMEOUT": f"{election_ms}-{2 * election_ms}",
            "COTERIE_PEER_GRACE": f"{1000 * self.peer_grace_s:g}",
        }

    def node_limits(self) -> dict[str, str]:
        return {"COTERIE_QUEUE_MEMORY_BYTES": str(SPILL_MEMORY_BYTES)} if self.spill else {}

    def __str__(self) -> str:
        upgrade = f"upgrade from {self.release or f'cluster version {self.first_version}'}"
        parts = (
            f"{self.store} store",
            "keys" if self.keys else "no keys",
            f"{1000 * self.delay_s:g} ms link delay",
            f"{1000 * self.peer_grace_s:g} ms peer grace",
            upgrade if self.upgrades else "no upgrade",
            f"{self.clients} clients of {self.tasks} tasks ({'/'.join(self.apis)})",
            f"all cache modes in {self.cache_partitions} of {PARTITIONS} partitions",
            f"near caches of {self.near} lines",
            f"queues {'on disk' if self.spill else 'in memory'}",
        )
        return ", ".join(parts)


def draw(seed: int, **pinned: Any) -> Mix:
    """Draw the fields of `Mix` that are not pinned. None pins nothing."""
    source = random.Random(f"{seed}/mix")
    pinned = {name: value for name, value in pinned.items() if value is not None}
    upgrades = pinned.get("upgrades", source.random() < 0.5)
    drawn: dict[str, Any] = {
        "upgrades": upgrades,
        "first_version": OLDEST if upgrades else CLUSTER_VERSION,
        "keys": source.random() < 0.5,
        "delay_s": source.choice((0.0, 0.0, 0.0, 0.002, 0.02, 0.075)),
        "clients": source.choice((2, 2, 3)),
        "tasks": source.choice((2, 4, 8)),
        "apis": tuple(source.sample(APIS, len(APIS))),
        "cache_partitions": source.choice((1, 1, 3, PARTITIONS)),
        "near": source.choice((3, 50)),
        "spill": source.random() < 0.5,
        "peer_grace_s": source.choice((0.0, 0.5, PEER_GRACE_S, PEER_GRACE_S)),
    }
    return Mix(**drawn | pinned)
