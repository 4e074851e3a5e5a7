"""A home's record of which cachers hold which lines.

The record is a superset of the real holders. A holder is removed only by an acknowledgement sent
after it was recorded, or by the end of its session. Callers must read `now` from the clock, not the
turn's cache.

A session outlasts its lease, so that an idle cacher keeps its lines. No write waits for such a
holder. It gets the invalidations that it missed with its next lease: these are the volume leases
with delayed invalidations of Yin et al. (1999).
"""

from __future__ import annotations

import math
from collections import OrderedDict, deque
from collections.abc import Callable
from itertools import islice
from typing import Any, NamedTuple, TypeAlias

from ..messages import EXCLUSIVE, MODIFIED, SHARED, Name, Owned
from ..timing import HOME_LEASE_S

CAPACITY_MAX = 1_000_000
HOLDERS_MAX = 10_000
"""Leases per home. Further cachers get answers that they may not cache."""

GRACE_S = 0.2
"""An acknowledgement is overdue after this long, which must exceed a round trip: under write load
one is always in flight."""

SWEEP = 1_000
"""Rows of ended sessions freed per turn."""

IDLE_S = 600.0
"""Sessions without a lease are kept for this long, if `limits.py` has room for them."""

ROWS_PER_LINE = 2
"""Rows that a cacher may have for each line of its capacity. It does not report evictions."""

LINGER_S = 30.0
"""An owner stays on record for this long after its lease, even if a limit ends its session."""

MISSED_MAX = 1_000
"""A session that misses more invalidations ends."""

WATCHER_IDLE_S = 30.0
"""A watcher's session ends if its client neither reads nor checks for this long."""

_NOTHING = (0, 0)

Route: TypeAlias = str | int
"""A node id or a client id."""


class Holder:
    """One session of a cacher.

    - `rows`: lines it may hold, as (message number of the request, `as_of`).
    - `newest`: the highest of those message numbers.
    - `owes`: unacknowledged invalidations, as (floor, since when), oldest first.
    - `free`: the rows that are not in `owes`, oldest first.
    - `missed`: unacknowledged invalidations from when it had no lease, as (`newest` at the time,
      floor). No lease may be granted without them.
    - `may_write_back`: it has owned a line, and has neither left nor been given up on.
    - `unicast_until`: it was slow to acknowledge, and may be out of reach of broadcasts.
    """

    __slots__ = (
        "capacity",
        "free",
        "gone",
        "may_write_back",
        "missed",
        "name",
        "newest",
        "owes",
        "route",
        "rows",
        "session",
        "unicast_until",
        "until",
    )

    def __init__(self, name: str, route: Route, session: int) -> None:
        self.name = name
        self.route = route
        self.session = session
        self.until = self.unicast_until = 0.0
        self.gone = False
        self.may_write_back = False
        self.capacity = 0
        self.newest = 0
        self.rows: dict[Name, tuple[int, int]] = {}
        self.owes: dict[Name, tuple[int, float]] = {}
        self.free: OrderedDict[Name, None] = OrderedDict()
        self.missed: dict[Name, tuple[int, int]] = {}

    def is_overdue(self, now: float) -> bool:
        """Its lease is then not extended, or a cacher that receives no invalidations could block
        a write for ever."""
        return bool(self.owes) and next(iter(self.owes.values()))[1] + GRACE_S <= now

    def is_idle(self, now: float) -> bool:
        """Whether it has no lease and is empty, or has had no lease for `IDLE_S`."""
        return self.until + (IDLE_S if self.rows else 0.0) <= now


class Watcher(Holder):
    """The session of a client's watches, which never has a lease (`watchers.py`).

    `notified` counts the invalidations that it was sent.
    """

    __slots__ = ("client", "notified", "used_at")

    def __init__(self, client: int, session: int) -> None:
        super().__init__(self.name_of(client), client, session)
        self.client = client
        self.until = self.used_at = -math.inf
        self.notified = 0

    @staticmethod
    def name_of(client: int) -> str:
        return f"watcher {client}"

    def is_idle(self, now: float) -> bool:
        return self.used_at + WATCHER_IDLE_S <= now


class Owner(NamedTuple):
    """A holder whose copy may be dirty, the write that made it the owner, and its response."""

    holder: Holder
    identity: tuple[int, int]
    grant: Owned


class Directory:
    """`held` lists each line's holders; `exclusive` has the one that was granted state E."""

    def __init__(self) -> None:
        self.holders: dict[str, Holder] = {}
        self.held: dict[Name, dict[Holder, None]] = {}
        self.exclusive: dict[Name, Holder] = {}
        self.owners: dict[Name, Owner] = {}
        self.sessions = 0
        self.on_recorded: Callable[[Holder], None] | None = None
        self.lingering: list[Holder] = []
        """Ended sessions whose rows are kept for their write-backs."""
        self._gone: deque[Holder] = deque()

    def holder(self, name: str, route: Route, capacity: int, now: float) -> Holder | None:
        """Return the cacher's session, or a new one if it has none. None if full."""
        holder = self.holders.get(name)
        if holder is None:
            if self._is_full(now):
                return None
            self.sessions += 1
            holder = self.holders[name] = Holder(name, route, self.sessions)
        holder.route = route
        holder.capacity = min(max(capacity, 0), CAPACITY_MAX)
        return holder

    def watcher(self, client: int, now: float) -> Watcher | None:
        """As `holder`, for the session of a client's watches."""
        watcher = self.holders.get(Watcher.name_of(client))
        if not isinstance(watcher, Watcher):
            if self._is_full(now):
                return None
            self.sessions += 1
            watcher = Watcher(client, self.sessions)
            self.holders[watcher.name] = watcher
        watcher.used_at = now
        return watcher

    def _is_full(self, now: float) -> bool:
        """Whether there is no room for a session, even after ending those without a lease."""
        if len(self.holders) >= HOLDERS_MAX:
            self.end_expired(now)
        return len(self.holders) >= HOLDERS_MAX

    def state(self, holder: Holder, name: Name) -> str:
        """The strongest state in which a recorded holder may have the line."""
        if name in self.owners and self.owners[name].holder is holder:
            return MODIFIED
        return EXCLUSIVE if self.exclusive.get(name) is holder else SHARED

    def extend_lease(self, holder: Holder, now: float) -> bool:
        """Extend the lease, unless the holder has missed an invalidation or is overdue."""
        return not holder.missed and self.renew_lease(holder, now)

    def renew_lease(self, holder: Holder, now: float) -> bool:
        """As `extend_lease`, but only a response with all of `holder.missed` may report it."""
        if holder.owes and holder.is_overdue(now):
            return False
        holder.until = max(holder.until, now + HOME_LEASE_S)
        return True

    def miss(self, holder: Holder, name: Name, floor: int) -> None:
        """Invalidate a line, or a whole cache, of a holder that has no lease."""
        if name in holder.owes or len(holder.missed) >= MISSED_MAX:
            self.end(holder)
        else:
            holder.missed[name] = (holder.newest, max(floor, holder.missed.get(name, _NOTHING)[1]))
        self.remove(holder, name)

    def owe(self, holder: Holder, name: Name, floor: int, now: float) -> None:
        """Require an acknowledgement that the holder has nothing older than `floor`."""
        holder.owes.pop(name, None)
        holder.owes[name] = (floor, now)
        holder.free.pop(name, None)

    def record(self, holder: Holder, name: Name, number: int, as_of: int, now: float) -> bool:
        """Record a line before it is granted. True if there is no other holder."""
        held = self.held.get(name)
        if held is None:
            held = self.held[name] = {}
        held[holder] = None
        # Any of its requests may have filled it, so only an ack after the latest one counts.
        requested_in = holder.rows.get(name, _NOTHING)[0]
        holder.rows[name] = (max(requested_in, number), as_of)
        if name not in holder.owes:
            holder.free[name] = None
            holder.free.move_to_end(name)
        holder.newest = max(holder.newest, number)
        if self.on_recorded is not None:
            self.on_recorded(holder)
        alone = len(held) == 1 or all(other is holder or other.gone for other in held)
        if alone:
            self.exclusive[name] = holder
        return alone

    def record_watch(self, watcher: Watcher, name: Name) -> None:
        self.held.setdefault(name, {})[watcher] = None
        watcher.rows[name], watcher.free[name] = _NOTHING, None

    def record_wipe(self, holder: Holder, cache: str, as_of: int) -> None:
        """Add a row that stands for all of the holder's lines of a cache."""
        self.held.setdefault((cache, ""), {})[holder] = None
        holder.rows[cache, ""] = (holder.newest, as_of)
        if (cache, "") not in holder.owes:
            holder.free[cache, ""] = None

    def share(self, name: Name, holder: Holder) -> Holder | None:
        """End another holder's exclusive state and return that holder."""
        sole = self.exclusive.get(name)
        if sole is None or sole is holder:
            return None
        del self.exclusive[name]
        return None if sole.gone else sole

    def live_owner(self, name: Name, now: float) -> Owner | None:
        owner = self.owners.get(name)
        return owner if owner and not owner.holder.gone and owner.holder.until > now else None

    def live_holders(self, name: Name, now: float) -> list[Holder]:
        held = self.held.get(name)
        if not held:
            return []
        return [holder for holder in held if not holder.gone and holder.until > now]

    def acknowledged(self, holder: Holder, name: Name, floor: int, number: int) -> bool:
        """Apply an acknowledgement sent in message `number`. True if it settles an invalidation.

        It covers neither lines requested later nor lines at or above `floor`.
        """
        missed = holder.missed.get(name)
        if missed is not None and missed[0] < number and missed[1] <= floor:
            del holder.missed[name]
        requested_in, as_of = holder.rows.get(name, _NOTHING)
        if requested_in >= number:
            return False
        owed = holder.owes.get(name)
        if owed is not None and floor < owed[0]:
            return False
        settled = holder.owes.pop(name, None) is not None
        if as_of < floor:
            self.remove(holder, name)
        elif settled:
            holder.free[name] = None
        return settled

    def remove(self, holder: Holder, name: Name) -> None:
        holder.rows.pop(name, None)
        holder.free.pop(name, None)
        held = self.held.get(name)
        if held is not None:
            held.pop(holder, None)
            if not held:
                del self.held[name]
        if self.exclusive.get(name) is holder:
            del self.exclusive[name]
        if name in self.owners and self.owners[name].holder is holder:
            del self.owners[name]

    def clear(self, name: Name) -> None:
        """Remove all holders of a line whose invalidation is complete."""
        for holder in self.held.pop(name, ()):
            holder.rows.pop(name, None)
            holder.free.pop(name, None)
        self.exclusive.pop(name, None)
        self.owners.pop(name, None)

    def surplus(self, holder: Holder) -> list[Name]:
        """Return the oldest free rows beyond twice the holder's capacity."""
        return list(islice(holder.free, max(0, len(holder.free) - ROWS_PER_LINE * holder.capacity)))

    def end(self, holder: Holder) -> None:
        """End a session. `sweep` frees its rows later."""
        if not holder.gone:
            holder.gone = True
            if self.holders.get(holder.name) is holder:
                del self.holders[holder.name]
            (self.lingering if holder.may_write_back else self._gone).append(holder)

    def _end_lingering(self, now: float) -> None:
        for holder in self.lingering:
            if holder.until + LINGER_S <= now:
                holder.may_write_back = False
                self._gone.append(holder)
        self.lingering = [holder for holder in self.lingering if holder.may_write_back]

    def end_expired(self, now: float) -> None:
        for holder in [h for h in self.holders.values() if h.until <= now]:
            self.end(holder)

    def end_all(self) -> None:
        for holder in list(self.holders.values()):
            self.end(holder)
        self._end_lingering(math.inf)

    def end_idle(self, now: float) -> None:
        for holder in list(self.holders.values()):
            if holder.is_idle(now):
                self.end(holder)
        self._end_lingering(now)

    def sweep(self) -> bool:
        """Free some rows of ended sessions. True if more remain."""
        left = SWEEP
        while self._gone and left > 0:
            holder = self._gone[0]
            while holder.rows and left > 0:
                name, _ = holder.rows.popitem()
                self.remove(holder, name)
                left -= 1
            if not holder.rows:
                self._gone.popleft()
        return bool(self._gone)

    def is_swept(self) -> bool:
        return not self._gone

    def status(self, now: float) -> dict[str, Any]:
        holders = sum(holder.until > now for holder in self.holders.values())
        dirty = sum(owner.holder.until > now for owner in self.owners.values())
        return {"holders": holders, "held": len(self.held), "dirty": dirty}

    def check(self) -> None:
        for name, owner in self.owners.items():
            assert name in owner.holder.rows
        for name, held in self.held.items():
            assert held, f"nobody holds {name}"
            for holder in held:
                assert name in holder.rows
        for holder in self.holders.values():
            assert not holder.gone
            assert holder.free.keys() == holder.rows.keys() - holder.owes.keys()
            for name in holder.rows:
                assert holder in self.held[name]
