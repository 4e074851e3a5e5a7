"""Decides which leases a cacher renews, and when.

Leases are renewed while lines are read or dirty. An idle cacher lets them expire and keeps its
lines. The next read then renews the leases of its line's node.

Checks for use fall on multiples of their interval. The clients of a host share a clock, so their
renewals arrive together, and share a node's turns and read rounds. A read causes a renewal at the
second check after it, unless a lease ends sooner. So one renewal per read is enough for a reader
that sleeps for a second.

One `RenewLeases` serves all homes on a node. A lease that it could not renew is requested with a
`LineRequests`, whose sender also searches for the group's leader.

Coherence rests only on `extend` and `limit`. Everything else here decides which reads are hits.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeAlias

from ...plugin import FOREVER
from ..timing import LEASE_S
from .dirty import DirtyLines
from .eviction import Lease
from .lines import LineTable

RENEW_S = LEASE_S / 3
"""Interval of the checks for use. They end soon after the last lease."""

ENDING_S = 0.15
"""A lease with less time left does not wait for the second check."""

RECENT_S = 0.1
"""A lease that was requested within this time is not requested again."""

NodeOf: TypeAlias = Callable[[int], str | None]
"""Returns the node of a group's home. None if it is unknown or does not support `RenewLeases`."""


class Renewer:
    def __init__(
        self, leases: dict[int, Lease], lines: LineTable, dirty: DirtyLines, node_of: NodeOf | None
    ) -> None:
        self.check_at = FOREVER
        self.by_node: dict[str, list[int]] = {}
        """The groups whose leases are renewed in this turn."""
        self._by_group: dict[int, None] = {}
        self._hits = 0
        """As of the last check."""
        self._was_read = False
        """Between the last two checks."""
        self._has_missed = False
        """Since the last check, there was a miss that counts as a read."""
        self._missed_at = -FOREVER
        self._limits: dict[int, tuple[int, float]] = {}
        self._leases = leases
        self._lines = lines
        self._dirty = dirty
        self._node_of = node_of

    def extend(self, lease: Lease, sent: float) -> None:
        """The home has granted the lease that was requested at `sent`."""
        lease.granted_until = max(lease.granted_until, sent + LEASE_S)
        term, until = self._limits.get(lease.group, (0, FOREVER))
        lease.until = min(lease.granted_until, until if term == lease.term else FOREVER)
        lease.sent_at = -FOREVER
        if self.check_at == FOREVER:
            self.check_at = _next_check(sent)

    def limit(self, group: int, term: int, until: float) -> None:
        """This node's own home is confirmed until then. The next home will not ask this cacher to
        renounce, so its lease lasts no longer."""
        self._limits[group] = term, until
        if (lease := self._leases.get(group)) is not None and lease.term == term:
            lease.until = min(lease.granted_until, until)

    def responded(self, group: int) -> None:
        if (lease := self._leases.get(group)) is not None:
            lease.sent_at = -FOREVER

    def refused(self, group: int) -> None:
        if group in self._leases:
            self._by_group[group] = None

    def request(self, lease: Lease, now: float) -> bool:
        """Have an expired lease renewed, with the others of its node. False if it cannot be."""
        node_of = self._node_of
        if node_of is None or self._leases.get(lease.group) is not lease:
            return False
        self._on_miss(now)
        if now < lease.sent_at + RECENT_S:
            return True
        node = node_of(lease.group)
        if node is None:
            return False
        for group, one in self._leases.items():
            if one.lines > 0 and now >= one.sent_at + RECENT_S and node_of(group) == node:
                self._add(node, one, now)
        return True

    def _on_miss(self, now: float) -> None:
        """If reads come so often that one more renewal would make the next a hit, allow it."""
        period_s = now - self._missed_at
        if period_s > RENEW_S:  # otherwise it is part of the same read
            self._missed_at = now
            self._has_missed = period_s < LEASE_S + RENEW_S

    def _add(self, node: str, lease: Lease, now: float) -> None:
        lease.sent_at = now
        self.by_node.setdefault(node, []).append(lease.group)

    def take_by_group(self, now: float) -> dict[int, None]:
        """Return the groups whose lease is to be renewed by a `LineRequests`."""
        if now >= self.check_at:
            self._check(now)
        groups, self._by_group = self._by_group, {}
        return groups

    def _check(self, now: float) -> None:
        hits = self._lines.hits()
        is_read = hits != self._hits or self._has_missed
        is_ending = any(now <= one.until < now + ENDING_S for one in self._leases.values())
        was_read = self._was_read or (is_read and is_ending)
        self._was_read = is_read and not is_ending
        self._hits, self._has_missed = hits, False
        dirty = bool(self._dirty.modified or self._dirty.pending)
        used = dirty or was_read
        last_end = -FOREVER
        for group, lease in self._leases.items():
            last_end = max(last_end, lease.until)
            recent = now < max(lease.sent_at, lease.until - LEASE_S) + RECENT_S
            lapsed = now >= lease.until + 2 * RENEW_S
            if not used or recent or lapsed or not (dirty or lease.lines > 0):
                continue
            answered = lease.sent_at == -FOREVER
            node = self._node_of(group) if answered and self._node_of is not None else None
            if node is not None:
                self._add(node, lease, now)
            elif now < lease.until:
                self._by_group[group] = None
        self.check_at = _next_check(now) if self._was_read or now < last_end else FOREVER


def _next_check(now: float) -> float:
    return ((now + RECENT_S) // RENEW_S + 1) * RENEW_S
