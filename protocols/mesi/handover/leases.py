"""Ends a home's leases early: it grants no more, and invalidates all lines of all holders.

Holders see ordinary invalidations of whole caches. The home goes on serving meanwhile, with lines
that nobody may keep.

Nothing is resent. A holder that is slow would only get more work, and a lost invalidation delays
the move by at most one lease.
"""

from __future__ import annotations

from collections.abc import Iterator

from ..home.directory import Holder
from ..home.home import Home
from ..home.writes import RECALLS_MAX
from ..messages import LineRequests, Name


class LeaseRecall:
    def __init__(self, home: Home) -> None:
        self._home = home
        self._owing: dict[Holder, dict[str, int]] = {}
        """The floor of each cache whose invalidation is unacknowledged. With one floor for all, a
        late acknowledgement could settle a later clear of a cache whose versions are lower."""
        self._owned = list(home.directory.owners)
        """Yet to be recalled. The acknowledgement of a whole cache waits for no write-back."""
        self._recalled: list[Name] = []
        now = home.port.now()
        home.outbox.leasing, home.on_acks = False, self.on_acks
        for holder in home.directory.holders.values():
            if holder.rows and holder.until > now:
                caches = {cache: None for cache, _ in holder.rows}
                self._owing[holder] = {c: home.backend.latest_version(c) + 1 for c in caches}
                for cache, floor in self._owing[holder].items():
                    home.outbox.to_holder(holder).owed[cache, ""] = floor

    def cancel(self) -> None:
        self._home.outbox.flush()  # Its fills are not recorded, so they must get no session.
        self._home.outbox.leasing, self._home.on_acks = True, None

    def send(self, now: float) -> None:
        """Recall more owned lines, once the previous ones are given up."""
        directory = self._home.directory
        if any(directory.live_owner(name, now) for name in self._recalled):
            return
        self._recalled.clear()
        while self._owned and len(self._recalled) < RECALLS_MAX:
            name = self._owned.pop()
            owner = directory.live_owner(name, now)
            if owner is not None and not self._home.is_writing(name):
                self._recalled.append(name)
                self._home.outbox.to_holder(owner.holder).owed[name] = owner.grant.version + 1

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

    def holders(self) -> Iterator[Holder]:
        """Those that may still serve a line, or have a dirty one that is not yet stored."""
        yield from self._owing
        for owner in self._home.directory.owners.values():
            yield owner.holder
        for batch in self._home.writes.batches.values():
            if batch.owner is not None:
                yield batch.owner.holder
