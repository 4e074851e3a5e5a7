"""Ends a home's leases early: it grants no more, and invalidates all lines of all holders.

Holders see ordinary invalidations of whole caches, which those of every release acknowledge. The
home goes on serving meanwhile, with lines that nobody may keep.
"""

from __future__ import annotations

from ..home.directory import Holder
from ..home.home import Home
from ..messages import LineRequests

RESEND_S = 0.1


class LeaseRecall:
    def __init__(self, home: Home) -> None:
        self._home = home
        self._owing: dict[Holder, dict[str, int]] = {}
        """The floor of each cache whose invalidation is unacknowledged."""
        self._resend_at = now = home.port.now()
        home.outbox.leasing, home.on_acks = False, self.on_acks
        for holder in home.directory.holders.values():
            if holder.rows and holder.until > now:
                caches = {cache: None for cache, _ in holder.rows}
                self._owing[holder] = {c: home.backend.latest_version(c) + 1 for c in caches}
        home.writes.recall_all()

    def cancel(self) -> None:
        self._home.outbox.flush()  # Its fills are not recorded, so they must get no session.
        self._home.outbox.leasing, self._home.on_acks = True, None

    def send(self, now: float) -> None:
        if now >= self._resend_at:
            self._resend_at = now + RESEND_S
            for holder, floors in self._owing.items():
                if holder.until > now and not holder.gone:
                    owed = self._home.outbox.to_holder(holder).owed
                    owed.update(((cache, ""), floor) for cache, floor in floors.items())

    def on_acks(self, cacher: str, line_requests: LineRequests) -> None:
        holder = self._home.directory.holders.get(cacher)
        floors = self._owing.get(holder) if holder is not None else None
        if holder is None or floors is None or line_requests.number <= holder.newest:
            return
        for cache, key, floor in line_requests.acks:
            if not key and floor >= floors.get(cache, floor + 1):
                del floors[cache]
        if not floors:
            del self._owing[holder]

    def holders(self) -> list[Holder]:
        """Those that may still serve a line, or have a dirty one that is not yet stored."""
        home = self._home
        owners = [*home.directory.owners.values(), *(b.owner for b in home.writes.batches.values())]
        return [*self._owing, *(owner.holder for owner in owners if owner is not None)]
