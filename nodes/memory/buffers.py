"""Keeps the allowance of each of a node's buffers at its share of the memory."""

from __future__ import annotations

import msgspec

from ...protocols.allowances import NO_LIMIT, Allowance, Allowances
from .shares import MOST, Shares, shares_of


class BufferUse(msgspec.Struct, frozen=True):
    """One buffer in a node's status report. `used_bytes` is None if nothing measures it."""

    limit_bytes: int = 0
    used_bytes: int | None = None


class Buffers:
    """The allowances of one node. Until `share_out`, each buffer has its largest share."""

    def __init__(self) -> None:
        own = self.allowances = Shares(*map(Allowance, MOST))
        self.of_protocols = Allowances(
            requests=own.requests,
            unreserved_requests=own.unreserved_requests,
            waiting_output=own.waiting_output,
            topic_relay=own.topic_relay,
            log_tail=own.log_tail,
            replication=own.replication,
            unwritten_bodies=own.unwritten_bodies,
            body_cache=own.body_cache,
            cached_lines=own.cached_lines,
            idempotency_records=own.idempotency_records,
            plugin_outlines=own.plugin_outlines,
        )
        self.connections = Allowance()
        """Those of ZeroMQ. Beyond `CONNECTIONS_BYTES` they count as state, so this has no limit."""
        self.tls_connections = Allowance()
        """The gateway's connections with TLS take from what the pool has free."""
        self._shares = self._when_full = MOST
        self._shared_out = 0, 0

    def share_out(self, available: int, free: int) -> None:
        """Set the limits for a node with `available` bytes, whose pool has `free` bytes left."""
        if (available, free) != self._shared_out:
            self._shared_out = available, free
            self._set_limits(available, free)
        # On a large machine, only each partition's limit applies. The engine compares the records
        # with their limit whenever that is set, so it is set each time.
        share = self._shares.idempotency_records
        is_small = share < MOST.idempotency_records
        self.allowances.idempotency_records.set_limit(share if is_small else NO_LIMIT)

    def _set_limits(self, available: int, free: int) -> None:
        # Clients remember what they may send without a reservation, and a restart comes without
        # notice. So both of those limits assume a full pool.
        when_full = self._when_full = shares_of(available)
        shares = shares_of(available, free)
        self._shares = shares._replace(unreserved_requests=when_full.unreserved_requests)
        for allowance, share in zip(self.allowances, self._shares, strict=True):
            allowance.set_limit(share)
        self.of_protocols.least_replay.set_limit(sum(when_full) // 2)
        self.tls_connections.set_limit(free // 2)

    def lasting_bytes(self) -> int:
        """What would not drain within seconds if stored data grew, and so counts in the pool."""
        records = self.allowances.idempotency_records.used()
        return max(0, records - self._when_full.idempotency_records)

    def uses(self) -> dict[str, BufferUse]:
        rows = zip(Shares._fields, self._shares, self.allowances, strict=True)
        return {
            name: BufferUse(share, allowance.used() if allowance.is_counted else None)
            for name, share, allowance in rows
        }
