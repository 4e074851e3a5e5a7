"""Gives each buffer of a node its share of the memory. The gateway sets its own."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from ...bus.node_sockets import NodeSockets
from ...protocols.mesi.plugin import MesiPlugin
from ...protocols.placement.plugin import PlacementPlugin
from ...protocols.plugin import Plugin
from ...protocols.queue.plugin import QueuePlugin
from ...protocols.raft.plugin import Raft
from ...protocols.session.plugin import SessionPlugin
from ...protocols.topic.plugin import TopicPlugin
from ..engine.engine import Engine
from ..memory.budget import Limits, MemoryBudget
from ..memory.shares import MOST, Shares, shares_of
from ..system import map_large_blocks
from .fair_queue import FairQueue
from .sender import Sender

REQUEST_COPIES = 3
"""A write in progress is also a log entry, a WAL batch and frames to followers, though not all at
the same time."""

SMALL_NODE_BYTES = 768 << 20
"""Below this, the holes that large requests leave in the heap would take too much."""

CLIENTS_PER_SHARE = 256
"""So many clients fit into `unreserved_requests` if all send as much as they may."""


@dataclass(kw_only=True, slots=True, eq=False)
class Buffers:
    """The holders of one node. Call `attach` once the engine has started."""

    budget: MemoryBudget
    engine: Engine
    raft: Raft
    plugins: Sequence[Plugin]
    sockets: NodeSockets
    requests: FairQueue
    sender: Sender
    shares: Shares = MOST
    _when_full: Shares = MOST

    def attach(self) -> None:
        self.budget.follow(self._set_shares)
        self.budget.on_divided = self._on_divided
        for plugin in self.plugins:
            if isinstance(plugin, PlacementPlugin):
                plugin.room.capacity = self.budget.capacity

    def _set_shares(self, shares: Shares, _free_bytes: int) -> None:
        self.shares = shares
        if self.budget.available < SMALL_NODE_BYTES:
            map_large_blocks()
        self.requests.set_memory(shares.requests)
        self.sender.set_memory(shares.waiting_output, shares.unsent_output)
        self.sockets.set_memory(shares.unsent_output, shares.publications)
        self.raft.set_memory(shares.log_tail, shares.replication)
        self.engine.bodies.store.unwritten_max = shares.unwritten_bodies
        self.engine.hosted.outline_share_bytes = shares.plugin_outlines
        # Clients remember this limit, and a restart comes without notice. So both assume a full
        # pool. A restart replays the log before it uses the other buffers.
        when_full = self._when_full = shares_of(self.budget.available)
        replay_bytes = min(self.raft.settings.replay_bytes, sum(when_full) // 2)
        self.raft.snapshots.replay_budget.least_bytes = replay_bytes
        for plugin in self.plugins:
            if isinstance(plugin, SessionPlugin):
                reservations = plugin.reservations
                reservations.room_bytes = shares.requests // REQUEST_COPIES
                reservations.unreserved_bytes = when_full.unreserved_requests // CLIENTS_PER_SHARE
            elif isinstance(plugin, QueuePlugin):
                plugin.set_cache_memory(shares.body_cache)
            elif isinstance(plugin, MesiPlugin):
                plugin.set_memory(shares.cached_lines, shares.waiting_output)
            elif isinstance(plugin, TopicPlugin):
                plugin.set_memory(shares.topic_relay)
                plugin.has_room = self.sockets.has_room

    def lasting_bytes(self) -> int:
        """What would not drain within seconds if stored data grew, and so counts in the pool."""
        records = max(0, self._record_bytes() - self._when_full.idempotency_records)
        return self.raft.snapshots.incoming_bytes() + records

    def _record_bytes(self) -> int:
        return sum([replica.keyed.memory_bytes() for replica in self.engine.replicas.values()])

    def _on_divided(self, limits: Limits) -> None:
        self.raft.snapshots.replay_budget.spare_memory_bytes = limits.replay
        share = self.shares.idempotency_records
        # On a large machine, only each partition's limit applies.
        is_small = share < MOST.idempotency_records
        self.engine.records_are_full = is_small and self._record_bytes() >= share
