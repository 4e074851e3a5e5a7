"""Sends invalidations to the holders of a line and tracks their acknowledgements.

An invalidation is complete when every holder has acknowledged it or lost its lease. Broadcasts are
best effort, so a holder that stays silent is sent the invalidation directly, with backoff. The
receiving side is `cacher/invalidation.py`.
"""

from __future__ import annotations

import heapq

from ..messages import LineRequests, Name
from .directory import Directory, Holder, Watcher
from .outbox import Outbox
from .watchers import Watchers

RESEND_S, RESEND_MAX_S = 0.05, 0.2
"""First and longest delay before an unacknowledged invalidation is resent."""

CROWD = 100
"""With more holders, the first delay doubles: a resend would only slow down their acks."""

UNICAST_MAX = 8
"""Broadcast only above this many holders: a broadcast wakes every subscriber of the cache."""

BROADCAST_SHARE = 0.25
"""The holders must also be this part of all sessions, since idle near caches stay subscribed."""

UNICAST_S = 60.0
"""A holder that needed a resend is also told directly for this long. If it cannot reach the port
for broadcasts, each write would otherwise wait for a resend."""


class Invalidation:
    """Holders in `owing` have yet to confirm that they hold nothing older than `floor`."""

    __slots__ = ("backoff_s", "floor", "name", "owing")

    def __init__(self, name: Name, floor: int, holders: list[Holder]) -> None:
        self.name = name
        self.floor = floor
        self.owing = dict.fromkeys(holders)
        self.backoff_s = 0.0


class InvalidationTracker:
    """At most one invalidation per name. Event methods return the names they completed."""

    def __init__(self, directory: Directory, outbox: Outbox, watchers: Watchers) -> None:
        self.counts = dict.fromkeys(("invalidated", "acknowledged", "resent", "lease_waits"), 0)
        self.private = False
        """Clients get no broadcasts, and must hear only of caches that they have read."""
        self._directory = directory
        self._outbox = outbox
        self._watchers = watchers
        self._active: dict[Name, Invalidation] = {}
        self._timers: list[tuple[float, int, Invalidation]] = []
        self._timer_id = 0

    def start(self, name: Name, floor: int, now: float) -> Invalidation:
        """Invalidate a line, or a whole cache if the key is empty."""
        directory = self._directory
        cache, key = name
        if key:
            recorded = [h for h in directory.held.get(name, ()) if not h.gone]
        else:
            recorded = [h for h in directory.holders.values() if h.rows]
            if self.private:
                recorded = [h for h in recorded if any(row[0] == cache for row in h.rows)]
        holders = []
        for holder in recorded:
            if holder.until > now:
                holders.append(holder)
            elif type(holder) is Watcher:
                self._watchers.invalidate(holder, name)
            else:
                directory.miss(holder, name, floor)
        invalidation = self._active[name] = Invalidation(name, floor, holders)
        if not holders:
            return invalidation
        unicast_max = max(UNICAST_MAX, BROADCAST_SHARE * len(directory.holders))
        many = len(holders) > unicast_max and not self.private
        for holder in holders:
            if not key:
                directory.record_wipe(holder, cache, floor - 1)
            if not key or not many or now < holder.unicast_until:
                self._outbox.to_holder(holder).owed[name] = floor
            directory.owe(holder, name, floor, now)
        if not key or many:
            self._outbox.broadcast(name, floor, holders)
        self.counts["invalidated"] += len(holders)
        if len(holders) > CROWD:
            invalidation.backoff_s = RESEND_S
        self._schedule(invalidation, now)
        return invalidation

    def finish(self, name: Name) -> None:
        """Forget a completed invalidation and the line's former holders."""
        del self._active[name]
        if name[1]:
            self._directory.clear(name)

    def trim(self, holder: Holder, now: float) -> None:
        """Invalidate a holder's surplus lines. Evictions are silent; this bounds the directory."""
        for name in self._directory.surplus(holder):
            self.revoke(holder, name, now)

    def revoke(self, holder: Holder, name: Name, now: float) -> None:
        """Invalidate one holder's copy of a line that has not changed."""
        if type(holder) is Watcher:
            self._watchers.invalidate(holder, name)
            return
        floor = holder.rows[name][1] + 1
        self._directory.owe(holder, name, floor, now)
        self._outbox.to_holder(holder).owed[name] = floor

    def acknowledge(self, cacher: str, line_requests: LineRequests) -> list[Name]:
        """Process a cacher's acknowledgements. Capacity 0 gives up all its lines for good."""
        directory = self._directory
        holder = directory.holders.get(cacher)
        if holder is None:
            return []
        names = [
            (cache, key)
            for cache, key, floor in line_requests.acks
            if directory.acknowledged(holder, (cache, key), floor, line_requests.number)
        ]
        self.counts["acknowledged"] += len(names)
        if not line_requests.capacity and holder.newest < line_requests.number:
            holder.may_write_back = False
            directory.end(holder)
            names += holder.owes
        return [n for n in names if self._release(holder, n) and not self._active[n].owing]

    def count_write_as_ack(self, cacher: str, name: Name, floor: int, number: int) -> bool:
        """Count a near cache's own write as its acknowledgement. True if one was awaited."""
        holder = self._directory.holders.get(cacher)
        if holder is None:
            return False
        self._directory.acknowledged(holder, name, floor, number)
        return name not in holder.rows and self._release(holder, name)

    def _release(self, holder: Holder, name: Name) -> bool:
        invalidation = self._active.get(name)
        if invalidation is None or holder not in invalidation.owing:
            return False
        del invalidation.owing[holder]
        return True

    def deadline(self) -> float | None:
        return self._timers[0][0] if self._timers else None

    def on_deadline(self, now: float) -> list[Name]:
        """Resend overdue invalidations and stop waiting for holders whose lease has expired."""
        completed = []
        while self._timers and self._timers[0][0] <= now:
            invalidation = heapq.heappop(self._timers)[2]
            if not invalidation.owing:
                continue
            for holder in list(invalidation.owing):
                if holder.until <= now:
                    del invalidation.owing[holder]
                    # An idle holder's lease may end while its ack is on the way.
                    _, since = holder.owes.pop(invalidation.name, (0, now))
                    self.counts["lease_waits"] += now >= since + RESEND_S
                    self._directory.miss(holder, invalidation.name, invalidation.floor)
                else:
                    self.counts["resent"] += 1
                    holder.unicast_until = now + UNICAST_S
                    self._outbox.to_holder(holder).owed[invalidation.name] = invalidation.floor
            if invalidation.owing:
                self._schedule(invalidation, now)
            else:
                completed.append(invalidation.name)
        return completed

    def _schedule(self, invalidation: Invalidation, now: float) -> None:
        invalidation.backoff_s = min(RESEND_MAX_S, 2 * invalidation.backoff_s) or RESEND_S
        first_expiry = min(holder.until for holder in invalidation.owing)
        self._timer_id += 1
        at = min(now + invalidation.backoff_s, max(first_expiry, now))
        heapq.heappush(self._timers, (at, self._timer_id, invalidation))

    def check(self) -> None:
        for name, invalidation in self._active.items():
            for holder in invalidation.owing:
                assert holder.gone or holder.owes[name][0] == invalidation.floor
