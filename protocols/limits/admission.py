"""Decides who may add state while a replica is short of memory or disk space.

`refuses` is the rule: a shortage refuses all but small users. `Account` says which queues and
caches are small. A leader checks a write before it proposes it, so a node can exceed a limit by the
writes in flight at other leaders.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from typing import Protocol

import msgspec

from ..errors import NOT_REMEMBERED, OVERLOADED, Code
from ..plugin import CONTROL, Failure, GroupId, Port, Shortage
from ..traits import ADDS_STATE
from .catalog import ALLOWANCE_BYTES, MEMORY, Largest, Limit, Use
from .names import prefix_of
from .shortages import Level, Levels

PREFIX_DIVISOR = 3
"""Of a reserve, for the small queues or the small caches with one prefix."""

TALLY_S, TALLY_S_PER_PART = 0.25, 0.000_1
"""How long a tally is used. The longer one counts, which bounds their share of the CPU."""


def refuses(shortage: Shortage, is_small: bool) -> bool:
    """Whether a shortage refuses a user.

    A node ends if it runs out of memory, so exhausted memory refuses small users too.
    """
    return not is_small or (shortage.is_exhausted and shortage.limit == MEMORY.name)


def advice_for(kind: type) -> str:
    """Return the advice to declare `adds_state` for this type of message, or "" if it has."""
    if kind in ADDS_STATE:
        return ""
    return f"if {kind.__name__} frees state, its plugin must declare adds_state=False for it"


def refusal_for(shortage: Shortage, group: GroupId, advice: str = "") -> Failure:
    """The response to an operation that measured memory refuses. `advice` is a further step.

    At first a shortage only delays operations, which lets the requests in transit drain.
    """
    text = f"{shortage.node} is short of memory; {MEMORY.step}{advice and '; '}{advice}"
    if not shortage.has_lasted:
        return Failure(Code.BUSY, text, (OVERLOADED,))
    # Only after BUSY does every client withdraw a request to group 0, whose copy may yet arrive.
    return Failure(Code.BUSY if group == CONTROL else Code.FULL, text, (NOT_REMEMBERED,))


class LimitsPort(Port, Protocol):
    """What a built-in plugin with an `Account` needs of its node."""

    def shortages(self, group: GroupId) -> Sequence[Shortage]:
        """The shortages of the group's other replicas, and that of this node's memory."""
        ...

    def report_levels(self, levels: Levels) -> None:
        """Tell the other nodes of each limit that is short, until it no longer is."""
        ...


class Holdings(Protocol):
    """The bytes that a node's queues or caches hold of one limit."""

    def level(self, more: int = 0) -> Level:
        """Return this node's use of the limit, as if `more` bytes had been added."""
        ...

    def share(self, name: str) -> int:
        """The bytes of one queue or cache."""
        ...

    def parts(self) -> Iterable[tuple[str, str, int]]:
        """Yield (name, prefix, bytes) for each queue or cache, once per partition that has it."""
        ...

    def explain(self, largest: Largest) -> Largest:
        """Add what the largest user's bytes consist of, if that changes the next step."""
        ...


class _Tally(msgspec.Struct):
    """The bytes of the small users, in all and by prefix, and the largest user."""

    total: int
    prefixes: Counter[str]
    largest: Largest
    admitted: dict[str, int] = {}
    """The shares that have been admitted since the count, and are part of the sums."""


class Account:
    """Admits the writes of queues or of caches to one limit. Those of memory obey `MEMORY` too."""

    def __init__(self, port: LimitsPort, limit: Limit, holdings: Holdings) -> None:
        self.limit = limit
        self.holdings = holdings
        self.proposed = 0
        """The bytes of the writes in flight."""
        self._port = port
        self._in_flight: dict[str, int] = {}
        self._limits = (limit.name, MEMORY.name) if limit.resource == "memory" else (limit.name,)
        self._tallies: dict[int, _Tally] = {}
        self._recount_at = 0.0

    def shortages(self, group: GroupId, more: int = 0) -> list[Shortage]:
        """The shortages of a partition's replicas, once this node has added `more` bytes."""
        found = [one for one in self._port.shortages(group) if one.limit in self._limits]
        if (own := self.holdings.level(self.proposed + more)).is_short:
            found.append(own.shortage(self._port.node, self.limit.name))
        return found

    def is_small(self, shortage: Shortage, name: str, share: int, more: int) -> bool:
        """Whether a queue or cache with `share` bytes may take `more` of a reserve."""
        wanted = share + self._in_flight.get(name, 0) + more
        if wanted > shortage.allowance:
            return False
        tally = self._tally(shortage.allowance)
        growth = wanted - tally.admitted.get(name, share)
        # Small users are not to blame if a large one, or another program on a disk, has used it up.
        is_used_up = shortage.is_exhausted and shortage.node == self._port.node
        if is_used_up and tally.total + growth > shortage.reserve:
            return False
        return tally.prefixes[prefix_of(name)] + growth <= shortage.reserve // PREFIX_DIVISOR

    def obstacle(
        self, group: GroupId, name: str, more: int, share_of: Callable[[], int]
    ) -> Shortage | None:
        """The shortage that refuses a write of `more` bytes. Only a shortage calls `share_of`."""
        if not (shortages := self.shortages(group, more)):
            return None
        share = share_of()
        found = [one for one in shortages if refuses(one, self.is_small(one, name, share, more))]
        return max(found, key=lambda one: one.has_lasted, default=None)

    def reserve(self, name: str, more: int, share_of: Callable[[], int]) -> None:
        """Count an admitted write until `release`."""
        self.proposed += more
        in_flight = self._in_flight[name] = self._in_flight.get(name, 0) + more
        if self._tallies and self._port.now() < self._recount_at:
            self._add_to_tallies(name, share_of(), in_flight)

    def release(self, name: str, more: int) -> None:
        self.proposed -= more
        if in_flight := self._in_flight.pop(name, 0) - more:
            self._in_flight[name] = in_flight

    def use(self, used: int, most: int) -> Use:
        """The limit as a node's status shows it."""
        return self.limit.use(used, most, self._largest)

    def refusal(
        self, shortage: Shortage, group: GroupId, use: Use, readable: Callable[[str], bool] | None
    ) -> Failure:
        """The response to a refused write. `readable` tells which users it may name."""
        if shortage.limit == MEMORY.name:  # Its largest user is to blame only if `use` is high.
            use = use.shown_to(readable)
            return refusal_for(shortage, group, use.advice() if use.share else "")
        use = self.limit.use_by(self._largest(), use.used, use.most).shown_to(readable)
        what = "disk space" if use.resource == "disk" else use.resource
        text = f"{shortage.node} has too little {what} left for {use.subject} ({use.limit})"
        advice = use.advice() if use.share else "write less at once, or raise the setting"
        return Failure(Code.FULL, f"{text}; {advice}", (NOT_REMEMBERED,))

    def _largest(self) -> Largest:
        tally = self._tally(next(iter(self._tallies), ALLOWANCE_BYTES))
        return self.holdings.explain(tally.largest)

    def _add_to_tallies(self, name: str, share: int, in_flight: int) -> None:
        for allowance, tally in self._tallies.items():
            if share + in_flight <= allowance:
                growth = share + in_flight - tally.admitted.get(name, share)
                tally.admitted[name] = share + in_flight
                tally.prefixes[prefix_of(name)] += growth
                tally.total += growth

    def _tally(self, allowance: int) -> _Tally:
        if (now := self._port.now()) >= self._recount_at:
            self._tallies = {}
        if allowance not in self._tallies:
            self._tallies[allowance], parts = self._count(allowance)
            if len(self._tallies) == 1:
                self._recount_at = now + max(TALLY_S, parts * TALLY_S_PER_PART)
        return self._tallies[allowance]

    def _count(self, allowance: int) -> tuple[_Tally, int]:
        """Visit every queue or cache. Return the tally, and the number of parts."""
        prefixes, count = Counter[str](), 0
        # Only a user with this much in some partition can be large, and few have.
        least = allowance // len(self._port.groups())
        suspects, most = {}, 0
        for name, prefix, size in self.holdings.parts():
            prefixes[prefix] += size
            count += 1
            if size > least or size > most:
                suspects[name], most = prefix, max(most, size)
        largest = Largest()
        for name, prefix in suspects.items():
            share = self.holdings.share(name)
            if share > largest.share:
                largest = Largest(name, share)
            # A large user does not count, so the rest of its prefix is served. One that has just
            # outgrown the allowance does, or a prefix could fill one queue after another.
            is_large = share > allowance + allowance // 4
            prefixes[prefix] -= share if is_large else max(0, share - allowance)
        return _Tally(prefixes.total(), prefixes, largest), count
