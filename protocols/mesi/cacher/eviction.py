"""Cache lines, the hit path, and the LRU and SIEVE eviction policies.

A hit must read the line before the clock. A line is valid until its lease or TTL ends; a writer
waits for that or for an acknowledgement. Only `hit` and `hit_bounded` may be called from other
threads. Each of their steps is atomic in the interpreter.

A hit must check the line's generation last. Between its steps, the cacher's thread may remove an
outdated line and then renew the lease that the line shared with others.
"""

from __future__ import annotations

import itertools
from collections import Counter, OrderedDict
from collections.abc import Callable, Iterator
from typing import Literal, TypeAlias

from ...plugin import FOREVER
from ..messages import INVALID, MODIFIED, Name

SAMPLE_EVERY = 100
"""One hit in this many is verified against the home."""

SAMPLES_MAX = 16

BYPASSES = 3
"""How often a strict `admits` refuses a name. A fetch costs as much as several batched reads."""

COUNT_STEP = 10_000

Eviction: TypeAlias = Literal["lru", "sieve"]

COLD, CAPACITY, COHERENCE, LEASE, TTL = CAUSES = ("cold", "capacity", "coherence", "lease", "ttl")
"""Miss causes: never cached, evicted, invalidated, lease expired, value expired."""


class Lease:
    """Covers one group's lines for one (term, session). Term 0 is for bounded reads only.

    `sent_at` is when an extension was requested, until the home responds. `until` is less than
    `granted_until` only for a lease from this node's own home.
    """

    __slots__ = ("granted_until", "group", "lines", "sent_at", "session", "term", "until")

    def __init__(self, group: int, term: int, session: int, until: float = -FOREVER) -> None:
        self.group = group
        self.term = term
        self.session = session
        self.until = self.granted_until = until
        self.lines = 0
        self.sent_at = -FOREVER


class Generation:
    """The lines of one cache and group since they were last invalidated as a whole.

    Setting `ended` invalidates them all at once. `oldest` is at most the `as_of` of each.
    """

    __slots__ = ("ended", "names", "oldest")

    def __init__(self, oldest: int, ended: bool = False) -> None:
        self.oldest = oldest
        self.ended = ended
        self.names: dict[Name, None] = {}


UNCACHED = Generation(0, ended=True)
"""The generation of a line that is in no cache."""


class Line:
    """A cached value, or None for an absent key. `until` is the end of its TTL.

    Until `fresh_until` it serves bounded reads even without a lease. `used` is SIEVE's visited bit.
    """

    __slots__ = (
        "as_of",
        "fresh_until",
        "generation",
        "lease",
        "size",
        "state",
        "until",
        "used",
        "value",
        "version",
    )
    owned = False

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
        self.generation = UNCACHED
        self.size = len(value or b"")

    def write(self, value: bytes, ttl_us: int, now: float) -> bool:
        """Write locally if the line is owned (see `OwnedLine`), from any thread."""
        return False

    def release(self) -> None:
        """The line has left its cache."""
        self.generation = UNCACHED

    def is_valid(self, now: float) -> bool:
        return now < self.lease.until and now < self.until and not self.generation.ended


class LruCache:
    """Holds at most `capacity` lines and `max_bytes` of values. Evicts the least recently used."""

    def __init__(self, capacity: int, clock: Callable[[], float]) -> None:
        self.capacity = capacity
        self.max_bytes = FOREVER
        self.bytes = 0
        """Local writes do not count, because `DirtyLines` bounds them."""
        self.lines: OrderedDict[Name, Line] = OrderedDict()
        """Includes those of ended generations, until `sweep` frees them."""
        self._generations: dict[tuple[str, int], Generation] = {}
        """By cache and group. None is empty or has ended."""
        self._ended: list[Generation] = []
        self.longest = 0
        """Size of the largest value ever cached."""
        self._hits = itertools.count(1)  # Increments atomically.
        self._hits_read = 0
        """Reading the counter advances it too."""
        self.evictions = 0
        self.samples: list[tuple[Name, Line]] = []
        """Hits to verify against the home."""
        self.writing: dict[Name, int] = {}
        """Number of own writes in flight, by name."""
        self._clock = clock
        self._miss_causes: OrderedDict[Name, str] = OrderedDict()
        """Why lines were dropped, for up to `capacity` names."""
        self._bypasses: OrderedDict[Name, int] = OrderedDict()
        """How often `admits` has turned a name down, for the last `capacity` names."""

    def hit(self, name: Name, bounded: bool = False) -> Line | None:
        """Return the line if it may answer a read, by default a linearizable one."""
        line = self.lines.get(name)
        if line is None:
            return None
        now = self._clock()
        is_usable = (now < line.lease.until and now < line.until) or (
            bounded and now < line.fresh_until
        )
        if not is_usable or line.generation.ended:
            return None
        line.used = True
        try:  # noqa: SIM105  (`suppress` takes longer than all of the rest)
            self.lines.move_to_end(name)
        except KeyError:
            pass  # Another thread dropped it; this read is ordered before that.
        hits = next(self._hits) - self._hits_read
        if hits % SAMPLE_EVERY == 0 and len(self.samples) < SAMPLES_MAX:
            self.samples.append((name, line))
        return line

    def hit_bounded(self, name: Name) -> Line | None:
        """Return the line if it may answer a read with up to 250 ms of staleness."""
        return self.hit(name, True)

    @property
    def hits(self) -> int:
        """Only for the cacher's thread."""
        self._hits_read += 1
        return next(self._hits) - self._hits_read

    def state(self, name: Name) -> str:
        """Return the line's MESI state."""
        if name in self.writing:
            return MODIFIED
        line = self.lines.get(name)
        if line is None:
            return INVALID
        return line.state if line.is_valid(self._clock()) else INVALID

    # Only for the cacher's thread

    def get(self, name: Name) -> Line | None:
        """Return the line unless it was invalidated. Its lease or TTL may have run out."""
        line = self.lines.get(name)
        return None if line is None or line.generation.ended else line

    def put(self, name: Name, line: Line) -> None:
        """Keep a line, unless there is a newer one of the same session."""
        lines = self.lines
        before = lines.get(name)
        if before is not None:
            newer = before.lease is line.lease and before.as_of > line.as_of
            stronger = not line.lease.term and self._clock() < before.lease.until
            if (newer or stronger) and not before.generation.ended:
                return
            if before.owned or line.size > self.max_bytes:
                self.drop(name, COHERENCE)  # If it is dirty, `line` is older.
                return
            self._release(name, before)
        if self.capacity <= 0 or line.size > self.max_bytes:
            return
        if before is None and len(lines) >= self.capacity:
            self.evictions += 1
            self._on_removed(*self._evict(), CAPACITY)
        self._register(name, line)
        self.longest = max(self.longest, line.size)
        self._place(name, line)
        while self.bytes > self.max_bytes:
            self.evictions += 1
            self._on_removed(*self._evict(), CAPACITY)

    def _register(self, name: Name, line: Line) -> None:
        key = (name[0], line.lease.group)
        generation = self._generations.get(key)
        if generation is None:
            generation = self._generations[key] = Generation(line.as_of)
        elif line.as_of < generation.oldest:
            generation.oldest = line.as_of
        generation.names[name] = None
        line.generation = generation
        line.lease.lines += 1
        self.bytes += line.size

    def _release(self, name: Name, line: Line) -> None:
        generation = line.generation
        line.release()
        line.lease.lines -= 1
        self.bytes -= line.size
        generation.names.pop(name, None)
        if not generation.names and not generation.ended:
            del self._generations[name[0], line.lease.group]

    def invalidate(self, cache: str, group: int, floor: float) -> None:
        """In constant time, end a generation if it may have a line older than `floor`."""
        generation = self._generations.get((cache, group))
        if generation is not None and generation.oldest < floor:
            generation.ended = True
            self._ended.append(self._generations.pop((cache, group)))

    def close(self) -> None:
        """Invalidate all lines, and take no more."""
        self.capacity = 0  # Tells callers with a reference to open another.
        for cache, group in list(self._generations):
            self.invalidate(cache, group, FOREVER)

    def sweep(self, steps: int) -> int:
        """Free lines of ended generations. Return how many of the `steps` were not needed."""
        while self._ended and steps:
            steps -= 1
            if names := self._ended[-1].names:
                self.drop(names.popitem()[0], COHERENCE)
            else:
                self._ended.pop()
        return steps

    def free(self) -> None:
        """Free all lines of a closed cache at once, and write none back."""
        self.lines.clear()
        self._ended.clear()

    def mark_used(self, name: Name, line: Line) -> None:
        """Record a use that was no hit."""
        line.used = True
        self.lines.move_to_end(name)

    def _evict(self) -> tuple[Name, Line]:
        return self.lines.popitem(last=False)  # Atomic: hits reorder lines concurrently.

    def _place(self, name: Name, line: Line) -> None:
        self.lines[name] = line
        self.lines.move_to_end(name)

    def drop(self, name: Name, cause: str) -> None:
        """Remove a line and remember the cause for the next miss."""
        line = self.lines.pop(name, None)
        if line is not None:
            self._on_removed(name, line, cause)

    def _on_removed(self, name: Name, line: Line, cause: str) -> None:
        self._release(name, line)
        self._remember(name, cause)

    def admits(self, name: Name, fetching: int, strict: bool = True) -> bool:
        """Whether a line is worth an eviction: there is room, or its name came up recently.

        If `strict`, the name must keep coming up, unless its line was dropped while it still had
        its place. Lines that are on their way count as cached.
        """
        if len(self.lines) + len(self.writing) + fetching < self.capacity or name in self.lines:
            return True
        count = self._bypasses.pop(name, 0)
        if not strict and (count or name in self._miss_causes):
            return True
        if count >= BYPASSES or self._miss_causes.get(name, CAPACITY) != CAPACITY:
            return True
        self._bypasses[name] = count + 1
        if len(self._bypasses) > self.capacity:
            self._bypasses.popitem(last=False)
        return False

    def _remember(self, name: Name, cause: str) -> None:
        left = self._miss_causes
        left[name] = cause
        left.move_to_end(name)
        if len(left) > self.capacity:
            left.popitem(last=False)

    def missed(self, name: Name) -> str:
        """Return the cause of a miss, dropping the line if it has expired."""
        line = self.lines.get(name)
        if line is not None:
            cause = TTL if self._clock() >= line.until else LEASE
            self.drop(name, COHERENCE if line.generation.ended else cause)
        return self._miss_causes.pop(name, COLD)

    def by_state(self) -> Iterator[Counter[str]]:
        """Count valid lines by MESI state, some at a time. The cache may change in between."""
        yield Counter({MODIFIED: len(self.writing)})
        for generation in list(self._generations.values()):
            names = list(generation.names)
            for start in range(0, len(names), COUNT_STEP):
                now = self._clock()
                lines = map(self.lines.get, names[start : start + COUNT_STEP])
                yield Counter(line.state for line in lines if line and line.is_valid(now))

    def check(self) -> None:
        """Assert the invariants; the simulator calls it."""
        assert len(self.lines) <= max(0, self.capacity), "the capacity is exact"
        if self.capacity > 0:
            assert self.bytes == sum(line.size for line in self.lines.values()) <= self.max_bytes
        generations = [*self._generations.values(), *self._ended]
        assert sum(len(generation.names) for generation in generations) == len(self.lines)
        assert all(name in line.generation.names for name, line in self.lines.items())


class Sieve(LruCache):
    """SIEVE eviction (Zhang et al., NSDI 2024), which drops lines read only once early.

    A hand sweeps from oldest to newest and evicts the first line not used since its last pass.
    """

    def __init__(self, capacity: int, clock: Callable[[], float]) -> None:
        super().__init__(capacity, clock)
        self._ahead: OrderedDict[Name, None] = OrderedDict()
        """Lines ahead of the hand, oldest first."""
        self._behind: OrderedDict[Name, None] = OrderedDict()
        """Lines that the hand has passed; all are older than those ahead."""

    def _evict(self) -> tuple[Name, Line]:
        left = len(self.lines)  # At most one pass: other threads keep marking lines.
        while True:
            self._wrap_hand()
            name, _ = self._ahead.popitem(last=False)
            line = self.lines[name]
            if not line.used or not left:
                del self.lines[name]
                return name, line
            line.used = False
            self._behind[name] = None
            left -= 1

    def _wrap_hand(self) -> None:
        if not self._ahead:
            self._ahead, self._behind = self._behind, self._ahead

    def _place(self, name: Name, line: Line) -> None:
        before = self.lines.get(name)
        if before is None:
            self._wrap_hand()
            self._ahead[name] = None
        else:
            line.used = before.used
        self.lines[name] = line

    def _on_removed(self, name: Name, line: Line, cause: str) -> None:
        self._ahead.pop(name, None)
        self._behind.pop(name, None)
        super()._on_removed(name, line, cause)

    def check(self) -> None:
        super().check()
        assert self.lines.keys() == self._ahead.keys() | self._behind.keys()
        assert len(self.lines) == len(self._ahead) + len(self._behind)


POLICIES: dict[Eviction, type[LruCache]] = {"lru": LruCache, "sieve": Sieve}
