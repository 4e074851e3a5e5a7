"""The moving and sliding windows of `limits`, on the counters of a durable cache.

Redis checks and counts a hit in one script. Here a hit increments a counter, checks the total, and
takes its cost back if that is over the limit. Compare-and-set on one record would be simpler, but
many processes would starve each other. Every release uses the same counters, so they count jointly.
"""

from __future__ import annotations

import math
import random
import struct
import time
from collections.abc import Callable
from contextlib import suppress
from typing import NamedTuple

from ..cache.requests import TTL_MAX_S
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

_HIT = struct.Struct(">dq")
"""A hit's time and cost."""


class Counters:
    """The keys below `root`, and the cluster's clock."""

    def __init__(self, guarded: GuardedCache, root: str) -> None:
        self.cache = guarded.cache
        self.call = guarded.breaker.call
        self._root = root

    def name(self, part: object, key: str) -> str:
        return valid_name(f"{self._root}{part}/{key}")

    def now(self) -> float:
        while True:
            try:
                return TTL_MAX_S - (self.call(self.cache.ttl, CLOCK) or 0)
            except KeyError:
                self.call(self.cache.add, CLOCK, b"", ttl=TTL_MAX_S)

    def read(self, names: list[str]) -> dict[str, bytes]:
        return self.call(self.cache.get_many, names)

    def counts(self, names: list[str]) -> list[int]:
        values = self.read(names)
        return [_count(values, name) for name in names]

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
        self.call(self.cache.delete_many, names)

    def reset(self) -> int:
        """Delete all keys, and return how many of them were counters."""
        for part in ("hits/", "start/"):
            self.call(self.cache.delete_prefix, self._root + part)
        return self.call(self.cache.delete_prefix, self._root)


def _count(values: dict[str, bytes], name: str) -> int:
    return max(0, int(values.get(name, 0)))  # a cost may be taken back after its counter expired


def _valid_ttl(seconds: float) -> float:
    return min(seconds, TTL_MAX_S)


def _decide(attempt: Callable[[], bool | None]) -> bool:
    """Repeat an attempt while it returns None: it saw costs that others may yet take back."""
    for number in range(ATTEMPTS):
        if number:
            time.sleep(random.random() * PAUSE_S * 2**number)
        if (allowed := attempt()) is not None:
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
    expires. Concurrent hits may overwrite each other there, which can only free a hit later."""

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
        return amount <= self._limit and _decide(lambda: self._attempt(amount))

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

    def _attempt(self, amount: int) -> bool | None:
        counters = self._counters
        ring = self._read()
        if ring.used + amount > self._limit:
            return None if ring.used > self._limit else False
        *earlier, current = ring.names
        count = counters.incr(current, amount, self._expiry)
        # Read again, so that of two hits in different buckets at least one sees the other.
        counts = self._counts(earlier, counters.read(earlier))
        if count + sum(counts) - min(ring.expired, counts[1]) > self._limit:
            counters.take_back(current, amount)
            return None
        if not counters.call(counters.cache.touch, current, _valid_ttl(self._expiry)):
            return None  # the counter has expired meanwhile, and this hit with it
        if len(ring.hits) < HITS_MAX:
            record = b"".join(_HIT.pack(*hit) for hit in [*ring.hits, (ring.now, amount)])
            ttl = _valid_ttl(self._expiry * RING / BUCKETS)  # it outlives the counters
            counters.call(counters.cache.set, self._hits, record, ttl=ttl)
        return True

    def _read(self) -> _Ring:
        now = self._counters.now()
        edge = self._bucket(now) - BUCKETS  # the bucket in which the window starts
        slots = map(_slot, range(edge - 1, edge - 1 + RING))
        names = [self._counters.name(slot, self._key) for slot in slots]
        values = self._counters.read([*names, self._hits])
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


class SlidingWindow:
    """One counter for each window. As in Redis, the first hit starts a window, and others follow
    it without a gap for as long as each is used. The key `start` has the latest one's start."""

    def __init__(self, counters: Counters, key: str, expiry: int) -> None:
        self._counters = counters
        self._key = key
        self._expiry = expiry
        self._start = counters.name("start", key)

    def acquire(self, limit: int, amount: int) -> bool:
        return amount <= limit and _decide(lambda: self._attempt(limit, amount))

    def state(self) -> tuple[int, float, int, float]:
        """Return the count and the seconds left of the previous window, then of the current."""
        window = self._read(create=False)
        if window is None:
            return 0, 0.0, 0, 0.0
        previous_s = window.left_s if window.previous_count else 0.0
        return window.previous_count, previous_s, window.current_count, window.left_s + self._expiry

    def clear(self) -> None:
        self._counters.delete([self._start, *self._names_around(self._counters.now())])

    def _attempt(self, limit: int, amount: int) -> bool | None:
        window = self._read(create=True)
        assert window is not None
        weight = window.left_s / self._expiry
        used = math.floor(window.previous_count * weight) + window.current_count
        if used + amount > limit:
            return None if used > limit else False
        before, name, after = (self._name(window.number + step) for step in (-1, 0, 1))
        current = self._counters.incr(name, amount, window.left_s + self._expiry)
        # Read again, so that of two hits on either side of a boundary at least one sees the other.
        previous, following = self._counters.counts([before, after])
        if math.floor(previous * weight) + current + following <= limit:
            return True
        self._counters.take_back(name, amount)
        return None

    def _read(self, *, create: bool) -> _Window | None:
        counters, expiry = self._counters, self._expiry
        while True:
            now = counters.now()
            values = counters.read([self._start, *self._names_around(now)])
            stored = values.get(self._start)
            aligned = int(now // expiry)
            if stored is not None:
                start = float(stored)
            elif self._name(aligned - 1) in values or self._name(aligned) in values:
                start = aligned * expiry  # as releases without `start` counted them
            elif create:
                start = now
            else:
                return None
            passed = max(0, (now - start) // expiry)
            start += passed * expiry
            left_s = min(expiry, start + expiry - now)
            value, ttl = repr(start).encode(), _valid_ttl(left_s + expiry)
            if passed:
                counters.call(counters.cache.set, self._start, value, ttl=ttl)
            elif not stored and not counters.call(counters.cache.add, self._start, value, ttl=ttl):
                continue
            number = int(start // expiry)
            return _Window(
                number=number,
                left_s=left_s,
                previous_count=_count(values, self._name(number - 1)),
                current_count=_count(values, self._name(number)),
            )

    def _names_around(self, now: float) -> list[str]:
        """Return all counters that can be in use, wherever the windows start."""
        aligned = int(now // self._expiry)
        return [self._name(number) for number in range(aligned - 2, aligned + 2)]

    def _name(self, number: int) -> str:
        return self._counters.name(number, self._key)
