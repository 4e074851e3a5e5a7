"""What the core keeps of its calls and of a session.

The law: a call is completed exactly once, and leaves the table of its session only when nothing
more can come of it: so the lowest sequence of that table is what the cluster may forget up to.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Sequence
from typing import Any, Protocol

import msgspec

from ...protocols.plugin import Message, Query
from .waits import Told

UNSENT, SENT, WAITING, CANCELLING, DONE = 0, 1, 2, 3, 4
"""States of a call: not yet numbered; asked; queued by the cluster; a `Cancel` for it is under
way; nothing more to come."""

NOT_UNDER_WAY = float("inf")
"""`sent_at` of a call at a partition that was refused, and will be sent again."""

FIRST_PAUSE_S = 0.05
"""Half of the longest pause before a partition that had no room is asked again at first."""

EARLY_MAX = 4_096
"""Ends of waits kept that were told before the answer that names the wait."""

TAKEN_MAX = 100_000
"""Grants taken away, and owners aborted, that are remembered: as many as a session may hold."""


class _Queries(dict[type[Any], bool]):
    def __missing__(self, kind: type[Any]) -> bool:
        found = self[kind] = issubclass(kind, Query)
        return found


IS_QUERY = _Queries()
"""Whether messages of a type are queries. (`isinstance` takes three times as long for them.)"""


class Watched(Protocol):
    """A grant whose loss somebody wants to hear of."""

    @property
    def plugin(self) -> str: ...

    @property
    def number(self) -> int: ...

    @property
    def lost(self) -> bool: ...


class Call(msgspec.Struct, eq=False):
    """One operation or query under way.

    `future` is completed once, with a result or an exception as its value; None: nobody waits.
    `waits`: it waits for its turn, so an outage does not end it. `deadline`: when it is cancelled
    on the caller's behalf. `queued`: a future completed once the cluster has queued it, at the
    latest with the call itself. `copies`: of those sent, how many may still be applied. `target`:
    the call that this one (a `Cancel` or what takes back a result) undoes. `principal`: the client
    for whose session it is done, 0 for this one's own.

    At a partition: `key` decides which, once their count is known; or `group` names it. `done` is
    called by the core, once and within its turn, instead of completing the future.
    """

    plugin: str
    operation: Message
    future: Any = None
    waits: bool = False
    deadline: float | None = None
    state: int = UNSENT
    sequence: int = 0
    session: Session | None = None
    submitted_at: float = 0.0
    sent_at: float = 0.0
    copies: int = 0
    wait: int = 0
    not_after_us: int = 0
    completed: bool = False
    queued: Any = None
    target: Call | None = None
    result: Any = None
    principal: int = 0
    key: str | None = None
    group: int = 0
    done: Callable[[Call], None] | None = None


class Session(msgspec.Struct, eq=False):
    """A session as its client sees it.

    `lost_at`: 0.95 x ttl after the sending of the last keep-alive whose commit was confirmed.
    `lost` is final: whoever reads the clock past `lost_at` sets it, on any thread. `early`: how
    waits ended that are not known by number yet. `taken` and `aborted`: grants that were taken
    away, and owners that lost all they held, while the session lives. `lives`: of transactions that
    began again under their first id, the sequence by which they did. `watched`: by grant, what to
    call when it is lost.
    """

    number: int
    ttl_s: float
    confirmed_at: float
    lost_at: float
    lost: bool = False
    open: dict[int, Call] = {}
    waits: dict[int, Call] = {}
    early: dict[int, Told] = {}
    revoked: dict[int, None] = {}
    aborted: dict[int, None] = {}
    restarts: dict[int, int] = {}
    watched: dict[tuple[str, int], tuple[Watched, list[Callable[[], object]]]] = {}

    def is_lost(self, now: float) -> bool:
        """True once `lost_at` has passed, and for ever after."""
        if now >= self.lost_at:
            self.lost = True
        return self.lost

    def renew(self, sent_at: float, part: float) -> None:
        """A keep-alive sent at `sent_at` was committed; it holds for `part` of the ttl."""
        if sent_at > self.confirmed_at:
            self.confirmed_at = sent_at
            self.lost_at = sent_at + part * self.ttl_s

    def unwatch(self, grant: Watched) -> list[Callable[[], object]]:
        """Nobody is to hear of a grant's loss any more; who was."""
        found = self.watched.pop((grant.plugin, grant.number), None)
        return [] if found is None else pop_all(found[1])

    def everything(self) -> list[Call]:
        """The calls that are not done: those open, then the parked waits."""
        calls = list(self.open.values())
        calls.extend(call for call in self.waits.values() if call.sequence not in self.open)
        return calls

    def told_early(self, wait: int, told: Told) -> None:
        """Remember how a wait ended that is not known yet; the oldest gives way."""
        early = self.early
        if len(early) >= EARLY_MAX:
            del early[next(iter(early))]
        early[wait] = told

    def take(self, number: int) -> None:
        """A grant was taken away from this session."""
        _remember(self.revoked, number)

    def abort(self, owner: int) -> None:
        """An owner lost all it held."""
        _remember(self.aborted, owner)


def pop_all(callbacks: list[Callable[[], object]]) -> list[Callable[[], object]]:
    """Take them out one by one: of two threads that do so, one gets each."""
    found: list[Callable[[], object]] = []
    while callbacks:
        with contextlib.suppress(IndexError):
            found.append(callbacks.pop(0))
    return found


def _remember(numbers: dict[int, None], number: int) -> None:
    if len(numbers) >= TAKEN_MAX:
        del numbers[next(iter(numbers))]
    numbers[number] = None


class Partition(msgspec.Struct, eq=False):
    """A partition as its client sees it: who leads it, and the calls there.

    `open`: operations by sequence, from the oldest on; `queries` the same. `again`: those of both
    that were refused for a moment, sent again at `again_at`; `pause_s`: the pause before that.
    `log_time_us` was told at `log_time_at`. `heard_at`: when its leader last answered; `beaten_at`:
    when it was first told what it has not answered since; `taken_up_at`: when it was last asked
    about everything.
    """

    number: int
    leader: str | None = None
    term: int = 0
    log_time_us: int = 0
    log_time_at: float = float("-inf")
    unsent: list[Call] = []
    open: dict[int, Call] = {}
    queries: dict[int, Call] = {}
    again: dict[int, Call] = {}
    again_at: float = 0.0
    pause_s: float = FIRST_PAUSE_S
    heard_at: float = float("-inf")
    beaten_at: float = float("-inf")
    taken_up_at: float = float("-inf")

    def passed(self, time_us: int, now: float) -> None:
        """The log time was at least this."""
        self.log_time_us, self.log_time_at = max(self.log_time_us, time_us), now

    def oldest(self) -> Call | None:
        """Of what is asked and not answered, the oldest of a kind."""
        for calls in (self.open, self.queries):
            for call in calls.values():
                return call
        return None

    def asked_before(self, limit: float) -> list[Call]:
        """What was last asked then or earlier, and not answered."""
        calls = [call for call in self.open.values() if call.sent_at <= limit]
        return calls + [call for call in self.queries.values() if call.sent_at <= limit]

    def calls(self) -> int:
        """How many calls are under way here."""
        return len(self.unsent) + len(self.open) + len(self.queries)


class Beat(msgspec.Struct):
    """A pulse under way: of which session, when it was sent, whether it renews, and about which
    waits, and then which watched grants, it asked. `waits`: their numbers then; a call that began
    anew since has another."""

    session: Session
    sent_at: float
    renews: bool
    calls: list[Call]
    grants: Sequence[Watched] = ()
    waits: Sequence[int] = ()

    def __post_init__(self) -> None:
        self.waits = [call.wait for call in self.calls]
