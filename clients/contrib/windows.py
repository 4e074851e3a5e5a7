"""The moving and sliding windows of `limits`, on the counters of a durable cache.

Redis checks and counts a hit in one script. Here a hit increments a counter, checks the total, and
takes its cost back if that is over the limit. Compare-and-set on one record would be simpler, but
many processes would starve each other.

Of two hits on different counters, at least one must see the other. So a hit reads the other
counters again after its increment. Each kind of window says how that fits in two round trips.
"""

from __future__ import annotations

import math
import random
import struct
import time
from collections.abc import Callable
from contextlib import suppress
from typing import NamedTuple

from ..cache.cache import AsyncCache
from ..cache.requests import TTL_MAX_S
from ..runtime import clock
from .background import BackgroundCalls
from .connection import GuardedCache
from .names import valid_name

CLOCK = "clock"
"""A key with the longest TTL. The part of it that has passed is the cluster's time."""

BUCKETS = 20
"""A moving window counts hits in a ring of counters, each for this fraction of the window."""

RING = BUCKETS + 2

HITS_MAX = 128
"""Hits of a moving window whose times are recorded. Others expire with their bucket's last hit."""

ATTEMPTS = 6
PAUSE_S = 0.002
"""The first wait for other hits to take their costs back. It doubles with each attempt."""

REFUSED_MAX = 10_000
"""Keys of which a process remembers that their last hit was refused."""

CLOCK_ERROR = 0.001
"""By this part of a window, the cluster's clock may have gained on ours during a hit."""

_HIT = struct.Struct(">dq")
"""A hit's time and cost."""


class Counters:
    """The keys below `root`, and the cluster's clock."""

    def __init__(self, guarded: GuardedCache, root: str) -> None:
        self.cache = guarded.cache
        self.call = guarded.breaker.call
        self.background = BackgroundCalls(guarded)
        self._root = root
        self._clock_offset_s: float | None = None
        self._refused_until: dict[str, float] = {}

    def name(self, part: object, key: str) -> str:
        return valid_name(f"{self._root}{part}/{key}")

    def now(self) -> float:
        while True:
            try:
                return TTL_MAX_S - (self.call(self.cache.ttl, CLOCK) or 0)
            except KeyError:
                self.call(self.cache.add, CLOCK, b"", ttl=TTL_MAX_S)

    def guess_now(self) -> float | None:
        """What `now` would return, judged by the last `read_with_time`."""
        return None if self._clock_offset_s is None else clock.now() + self._clock_offset_s

    def read_with_time(self, names: list[str]) -> tuple[float, dict[str, bytes]]:
        """Return `now` and `read` from one round trip."""
        began = clock.now()
        values = self.background.start(lambda cache: cache.get_many(names))
        now = self.now()
        self._clock_offset_s = now - began
        return now, values()

    def was_refused(self, key: str) -> bool:
        return clock.now() < self._refused_until.get(key, 0.0)

    def note_outcome(self, key: str, expiry: int, *, allowed: bool) -> None:
        if allowed:
            self._refused_until.pop(key, None)
            return
        if len(self._refused_until) >= REFUSED_MAX:
            self._refused_until.clear()
        self._refused_until[key] = clock.now() + expiry

    def read(self, names: list[str]) -> dict[str, bytes]:
        return self.call(self.cache.get_many, names)

    def seconds_left(self, name: str) -> float:
        try:
            return self.call(self.cache.ttl, name) or 0.0
        except KeyError:
            return 0.0

    def incr(self, name: str, amount: int, ttl: float) -> int:
        return self.call(self.cache.incr, name, amount, ttl=_valid_ttl(ttl))

    def take_back(self, name: str, amount: int) -> None:
        with suppress(KeyError):
            self.call(self.cache.incr, name, -amount, create=False)

    def delete(self, names: list[str]) -> None:
        self.call(self.background.wait_for_all)
        self.call(self.cache.delete_many, names)

    def reset(self) -> int:
        """Delete all keys, and return how many of them were counters."""
        self.call(self.background.wait_for_all)
        for part in ("hits/", "start/"):
            self.call(self.cache.delete_prefix, self._root + part)
        return self.call(self.cache.delete_prefix, self._root)


def _count(values: dict[str, bytes], name: str) -> int:
    return max(0, int(values.get(name, 0)))  # a cost may be taken back after its counter expired


def _valid_ttl(seconds: float) -> float:
    return min(seconds, TTL_MAX_S)


def _decide(attempt: Callable[[bool], bool | None]) -> bool:
    """Repeat an attempt while it returns None: it saw costs that others may yet take back, or a
    shortcut has failed. Its argument is true for the first one, which alone may take shortcuts."""
    for number in range(ATTEMPTS):
        if number:
            time.sleep(random.random() * PAUSE_S * 2**number)
        if (allowed := attempt(number == 0)) is not None:
            return allowed
    return False


class _Ring(NamedTuple):
    """A reading of a moving window. The lists of buckets end with the current one."""

    now: float
    names: list[str]
    counts: list[int]
    expired: int
    """The part of the counts that has left the window."""
    hits: list[tuple[float, int]]

    @property
    def used(self) -> int:
        return sum(self.counts) - self.expired


class MovingWindow:
    """The counters decide. A record of the hits' times frees each hit on time, before its bucket
    expires. Concurrent hits may overwrite each other there, which can only free a hit later.

    A hit guesses its bucket, and increments that while it reads the clock and the ring. After a
    refusal it reads first, so that a flood of refused hits writes nothing.
    """

    def __init__(self, counters: Counters, key: str, limit: int, expiry: int) -> None:
        self._counters = counters
        self._key = key
        self._limit = limit
        self._expiry = expiry
        self._hits = counters.name("hits", key)

    @staticmethod
    def names(counters: Counters, key: str) -> list[str]:
        return [counters.name(part, key) for part in ("hits", *map(_slot, range(RING)))]

    def acquire(self, amount: int) -> bool:
        allowed = amount <= self._limit and _decide(lambda first: self._attempt(amount, first))
        self._counters.note_outcome(self._key, self._expiry, allowed=allowed)
        return allowed

    def state(self) -> tuple[float, int]:
        """Return the age of the oldest hit in seconds, and the total cost."""
        ring = self._read()
        if not ring.used:
            return 0.0, 0
        counts = [ring.counts[0], ring.counts[1] - ring.expired, *ring.counts[2:]]
        oldest = next(index for index, count in enumerate(counts) if count)
        bucket = self._bucket(ring.now) - (RING - 1) + oldest
        ages = [ring.now - at for at, _ in ring.hits if self._bucket(at) == bucket]
        age = max((age for age in ages if age <= self._expiry), default=None)
        if age is None:
            age = self._expiry - self._counters.seconds_left(ring.names[oldest])
        return age, min(self._limit, ring.used)

    def _attempt(self, amount: int, may_guess: bool) -> bool | None:
        counters = self._counters
        guess = counters.guess_now()
        if may_guess and guess is not None and not counters.was_refused(self._key):
            return self._attempt_at(guess, amount)
        ring = self._read()
        if ring.used + amount > self._limit:
            return None if ring.used > self._limit else False
        name = ring.names[-1]
        return self._confirm(ring, name, counters.incr(name, amount, self._expiry), amount)

    def _attempt_at(self, guess: float, amount: int) -> bool | None:
        counters, began, ttl = self._counters, clock.now(), _valid_ttl(self._expiry)
        name = counters.name(_slot(self._bucket(guess)), self._key)
        counted = counters.background.start(lambda cache: cache.incr(name, amount, ttl=ttl))
        ring = self._read()
        count = counted()
        others = ring.used - ring.counts[ring.names.index(name)] + count - amount
        # All counters are summed, so a neighbour will do when the hit is at a bucket's edge.
        is_close = abs(ring.now - guess) <= min(clock.now() - began, self._expiry / BUCKETS)
        is_placed = name == ring.names[-1] or is_close
        if is_placed and others + amount <= self._limit:
            return self._confirm(ring, name, count, amount)
        counters.take_back(name, amount)
        return False if is_placed and others <= self._limit else None

    def _confirm(self, ring: _Ring, name: str, count: int, amount: int) -> bool | None:
        """Decide on a hit that has raised the counter `name` to `count`."""
        counters, ttl = self._counters, _valid_ttl(self._expiry)
        touched = counters.background.start(lambda cache: cache.touch(name, ttl))
        values = counters.read([other for other in [*ring.names, self._hits] if other != name])
        again = self._ring_of(ring.now, values)
        if not touched():
            return None  # the counter has expired meanwhile, and this hit with it
        if count + again.used > self._limit:
            counters.take_back(name, amount)
            return None
        if name == ring.names[-1] and len(again.hits) < HITS_MAX:
            record = b"".join(_HIT.pack(*hit) for hit in [*again.hits, (ring.now, amount)])
            life = _valid_ttl(self._expiry * RING / BUCKETS)  # it outlives the counters
            counters.background.start(lambda cache: cache.set(self._hits, record, ttl=life))
        return True

    def _read(self) -> _Ring:
        return self._ring_of(*self._counters.read_with_time(self.names(self._counters, self._key)))

    def _ring_of(self, now: float, values: dict[str, bytes]) -> _Ring:
        edge = self._bucket(now) - BUCKETS  # the bucket in which the window starts
        slots = map(_slot, range(edge - 1, edge - 1 + RING))
        names = [self._counters.name(slot, self._key) for slot in slots]
        counts = self._counts(names, values)
        recorded = _HIT.iter_unpack(values.get(self._hits, b""))
        hits = [(at, cost) for at, cost in recorded if self._bucket(at) >= edge]
        expired = sum(cost for at, cost in hits if at < now - self._expiry)
        return _Ring(now, names, counts, expired=min(expired, counts[1]), hits=hits)

    def _counts(self, names: list[str], values: dict[str, bytes]) -> list[int]:
        counts = [_count(values, name) for name in names]
        # The first counter is outside the window, or another hit has begun the next bucket in it.
        if counts[0] and not self._counters.seconds_left(names[0]):
            counts[0] = 0  # reads return a key for a moment after its expiry
        return counts

    def _bucket(self, at: float) -> int:
        return int(at * BUCKETS // self._expiry)


def _slot(bucket: int) -> str:
    return f"bucket{bucket % RING}"


class _Window(NamedTuple):
    number: int
    left_s: float
    previous_count: int
    current_count: int
    save_start: Callable[[], bool]
    """Waits until `start` is stored. False if another hit has stored its own first."""


class SlidingWindow:
    """One counter for each window. As in Redis, the first hit starts a window, and others follow
    it without a gap for as long as each is used. The key `start` has the latest one's start.

    Only hits on either side of a window's edge use different counters. So a hit reads again while
    it increments, and starts over if its window has ended by then. A slow hit could start over
    forever, so a later attempt counts in both windows instead. A hit that cannot tell whether its
    window has ended reads a third time.
    """

    def __init__(self, counters: Counters, key: str, expiry: int) -> None:
        self._counters = counters
        self._key = key
        self._expiry = expiry
        self._start = counters.name("start", key)

    def acquire(self, limit: int, amount: int) -> bool:
        return amount <= limit and _decide(lambda first: self._attempt(limit, amount, first))

    def state(self) -> tuple[int, float, int, float]:
        """Return the count and the seconds left of the previous window, then of the current."""
        window = self._read(create=False)
        if window is None:
            return 0, 0.0, 0, 0.0
        window.save_start()
        previous_s = window.left_s if window.previous_count else 0.0
        return window.previous_count, previous_s, window.current_count, window.left_s + self._expiry

    def clear(self) -> None:
        self._counters.delete([self._start, *self._names_around(self._counters.now())])

    def _attempt(self, limit: int, amount: int, is_first: bool) -> bool | None:
        counters, began = self._counters, clock.now()
        window = self._read(create=True)
        assert window is not None
        weight = window.left_s / self._expiry
        used = math.floor(window.previous_count * weight) + window.current_count
        if used + amount > limit:
            return False if window.save_start() and used <= limit else None
        before, name, after = (self._name(window.number + step) for step in (-1, 0, 1))
        neighbours = counters.background.start(lambda cache: cache.get_many([before, after]))
        current = counters.incr(name, amount, window.left_s + self._expiry)
        took_s = clock.now() - began

        def room_beside(values: dict[str, bytes]) -> int:
            previous = math.floor(_count(values, before) * weight)
            return limit - previous - current - _count(values, after)

        room = room_beside(neighbours())
        is_late = took_s >= window.left_s
        if window.save_start() and not (is_late and is_first) and room >= 0:
            if is_late:
                counters.incr(after, amount, window.left_s + 2 * self._expiry)
                room = room_beside(counters.read([before, after])) + amount
                if room < 0:
                    counters.take_back(after, amount)
            elif window.left_s <= took_s + CLOCK_ERROR * self._expiry:
                room = room_beside(counters.read([before, after]))
            if room >= 0:
                return True
        counters.take_back(name, amount)
        return None

    def _read(self, *, create: bool) -> _Window | None:
        expiry = self._expiry
        now, values = self._read_counters()
        stored = values.get(self._start)
        aligned = int(now // expiry)
        if stored is not None:
            start = float(stored)
        elif self._name(aligned - 1) in values or self._name(aligned) in values:
            start = aligned * expiry  # Counters that were stored without it are aligned.
        elif create:
            start = now
        else:
            return None
        passed = max(0, (now - start) // expiry)
        start += passed * expiry
        left_s = min(expiry, start + expiry - now)

        async def save(cache: AsyncCache) -> bool:
            value, ttl = repr(start).encode(), _valid_ttl(left_s + expiry)
            if not passed:
                return await cache.add(self._start, value, ttl=ttl)
            await cache.set(self._start, value, ttl=ttl)
            return True

        is_saved = stored and not passed
        number = int(start // expiry)
        return _Window(
            number=number,
            left_s=left_s,
            previous_count=_count(values, self._name(number - 1)),
            current_count=_count(values, self._name(number)),
            save_start=(lambda: True) if is_saved else self._counters.background.start(save),
        )

    def _read_counters(self) -> tuple[float, dict[str, bytes]]:
        """Their names depend on the time, so a wrong guess of it costs a round trip."""
        counters = self._counters
        guessed = self._names_around(counters.guess_now() or 0.0)
        now, values = counters.read_with_time([self._start, *guessed])
        if (names := self._names_around(now)) != guessed:
            values = counters.read([self._start, *names])
        return now, values

    def _names_around(self, now: float) -> list[str]:
        """Return all counters that can be in use, wherever the windows start."""
        aligned = int(now // self._expiry)
        return [self._name(number) for number in range(aligned - 2, aligned + 2)]

    def _name(self, number: int) -> str:
        return self._counters.name(number, self._key)
