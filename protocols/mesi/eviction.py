"""The lines of a cacher: an LRU or a SIEVE of exact capacity, and the hit.

The law: a hit reads the line first, then the clock. A line is good while its lease and its own
time last; whoever wrote what replaces it waited for that, or for our word that the line is gone.
Only `hit` and `hit_bounded` may be called by other threads than the cacher's; every step of theirs
is one operation of the interpreter.
"""

from __future__ import annotations

import itertools
from collections import OrderedDict
from collections.abc import Callable
from typing import Literal, TypeAlias

from .messages import EXCLUSIVE, INVALID, MODIFIED, SHARED, Name

FOREVER = float("inf")

SAMPLE_EVERY = 100
"""One hit of so many is compared with its home."""

SAMPLES_MAX = 16

Eviction: TypeAlias = Literal["lru", "sieve"]
"""Which line makes room: the one used least recently, or the one that `Sieve` finds."""

COLD, CAPACITY, COHERENCE, LEASE, TTL = CAUSES = ("cold", "capacity", "coherence", "lease", "ttl")
"""Why a read missed: never here, pushed out, written by somebody, lease or life at an end."""


class Lease:
    """What makes the lines of one group good: given by one home (`term`) in one `session`; another
    of these makes another object. Term 0: none, of lines for bounded reads."""

    __slots__ = ("asked_at", "group", "lines", "session", "term", "until")

    def __init__(self, group: int, term: int, session: int, until: float = -FOREVER) -> None:
        self.group = group
        self.term = term
        self.session = session
        self.until = until
        self.lines = 0
        self.asked_at = -FOREVER


class Line:
    """A value (None: there is none). `until`: its own end. `fresh_until`: good for bounded reads
    till then, lease or not. `used`: there was a hit since a `Sieve` last looked."""

    __slots__ = ("as_of", "fresh_until", "lease", "state", "until", "used", "value", "version")

    def __init__(
        self,
        value: bytes | None,
        version: int,
        as_of: int,
        state: str,
        lease: Lease,
        until: float,
        fresh_until: float,
    ) -> None:
        self.value = value
        self.version = version
        self.as_of = as_of
        self.state = state
        self.lease = lease
        self.until = until
        self.fresh_until = fresh_until
        self.used = False


class Shelf:
    """At most `capacity` lines; the one used least recently makes room."""

    def __init__(self, capacity: int, clock: Callable[[], float]) -> None:
        self.capacity = capacity
        self.lines: OrderedDict[Name, Line] = OrderedDict()
        self.longest = 0
        """Bytes of the longest value that was ever kept."""
        self._hits = itertools.count(1)  # one step of the interpreter, so that none is lost
        self.evictions = 0
        self.samples: list[tuple[Name, Line]] = []
        """Hits to be compared with the home."""
        self.writing: dict[Name, int] = {}
        """Names written here just now: how many writes are under way."""
        self._clock = clock
        self._left: OrderedDict[Name, str] = OrderedDict()
        """Why lines went, of as many as there is room for lines."""

    def hit(self, name: Name) -> Line | None:
        """The line, if a read that begins now may be answered by it."""
        line = self.lines.get(name)
        if line is None:
            return None
        now = self._clock()
        if now >= line.lease.until or now >= line.until:
            return None
        return self._used(name, line)

    def hit_bounded(self, name: Name) -> Line | None:
        """The same for a read that is content with what was true 250 ms ago."""
        line = self.lines.get(name)
        if line is None:
            return None
        now = self._clock()
        if now >= line.fresh_until and (now >= line.lease.until or now >= line.until):
            return None
        return self._used(name, line)

    def _used(self, name: Name, line: Line) -> Line:
        try:  # noqa: SIM105  (`suppress` takes longer than all of the rest)
            self.lines.move_to_end(name)
        except KeyError:
            pass  # gone meanwhile, by another thread: this read came before that
        hits = next(self._hits)
        if hits % SAMPLE_EVERY == 0 and len(self.samples) < SAMPLES_MAX:
            self.samples.append((name, line))
        return line

    @property
    def hits(self) -> int:
        """How many there were, on all threads."""
        return int(repr(self._hits)[6:-1]) - 1  # "count(7)": looked at, not drawn

    def state(self, name: Name) -> str:
        """The MESI letter of a name here and now."""
        if name in self.writing:
            return MODIFIED
        line = self.lines.get(name)
        if line is None:
            return INVALID
        now = self._clock()
        return line.state if now < line.lease.until and now < line.until else INVALID

    # By the cacher's own thread

    def put(self, name: Name, line: Line) -> None:
        """Keep a line, unless there is a newer one of the same session."""
        lines = self.lines
        before = lines.get(name)
        if before is not None:
            newer = before.lease is line.lease and before.as_of > line.as_of
            if newer or (not line.lease.term and self._clock() < before.lease.until):
                return
            before.lease.lines -= 1
        if self.capacity <= 0:
            return
        if before is None and len(lines) >= self.capacity:
            self.evictions += 1
            self._let_go(*self._push_out(), CAPACITY)
        line.lease.lines += 1
        self.longest = max(self.longest, len(line.value or b""))
        self._place(name, line)

    def _push_out(self) -> tuple[Name, Line]:
        """Take out the line that makes room for another."""
        return self.lines.popitem(last=False)  # in one step: hits move lines meanwhile

    def _place(self, name: Name, line: Line) -> None:
        """Put a line in, or in the place of an older one of its name."""
        self.lines[name] = line
        self.lines.move_to_end(name)

    def drop(self, name: Name, cause: str) -> None:
        """A line goes; a later miss tells why."""
        line = self.lines.pop(name, None)
        if line is not None:
            self._let_go(name, line, cause)

    def _let_go(self, name: Name, line: Line, cause: str) -> None:
        line.lease.lines -= 1
        left = self._left
        left[name] = cause
        left.move_to_end(name)
        if len(left) > self.capacity:
            left.popitem(last=False)

    def missed(self, name: Name) -> str:
        """Why there was no hit; a line that is good no more goes."""
        line = self.lines.get(name)
        if line is not None:
            cause = TTL if self._clock() >= line.until else LEASE
            self.drop(name, cause)
        return self._left.pop(name, COLD)

    def by_state(self) -> dict[str, int]:
        """How many lines are good now, by letter."""
        now = self._clock()
        counts = {MODIFIED: len(self.writing), EXCLUSIVE: 0, SHARED: 0}
        for line in list(self.lines.values()):
            if now < line.lease.until and now < line.until:
                counts[line.state] += 1
        return counts

    def check(self) -> None:
        """Assert the invariants; the simulator calls it."""
        assert len(self.lines) <= max(0, self.capacity), "the capacity is exact"


class Sieve(Shelf):
    """The same, but a hand goes from the oldest line to the newest, over and over: the first that
    was not used since it last came by makes room (SIEVE: Zhang and others, NSDI 2024). What is read
    once goes soon, and what many read stays."""

    def __init__(self, capacity: int, clock: Callable[[], float]) -> None:
        super().__init__(capacity, clock)
        self._ahead: OrderedDict[Name, None] = OrderedDict()
        """Lines the hand has yet to come by, in order of age."""
        self._behind: OrderedDict[Name, None] = OrderedDict()
        """Those it has passed, which are older than all ahead of it."""

    def _used(self, name: Name, line: Line) -> Line:
        line.used = True
        return super()._used(name, line)

    def _push_out(self) -> tuple[Name, Line]:
        left = len(self.lines)  # other threads use lines meanwhile: one round must do
        while True:
            self._turn_back()
            name, _ = self._ahead.popitem(last=False)
            line = self.lines[name]
            if not line.used or not left:
                del self.lines[name]
                return name, line
            line.used = False
            self._behind[name] = None
            left -= 1

    def _turn_back(self) -> None:
        """At the newest line the hand turns to the oldest."""
        if not self._ahead:
            self._ahead, self._behind = self._behind, self._ahead

    def _place(self, name: Name, line: Line) -> None:
        before = self.lines.get(name)
        if before is None:
            self._turn_back()
            self._ahead[name] = None
        else:
            line.used = before.used
        self.lines[name] = line

    def _let_go(self, name: Name, line: Line, cause: str) -> None:
        self._ahead.pop(name, None)
        self._behind.pop(name, None)
        super()._let_go(name, line, cause)

    def check(self) -> None:
        super().check()
        assert self.lines.keys() == self._ahead.keys() | self._behind.keys()
        assert len(self.lines) == len(self._ahead) + len(self._behind)


SHELVES: dict[Eviction, type[Shelf]] = {"lru": Shelf, "sieve": Sieve}
