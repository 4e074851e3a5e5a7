"""Counters in a cache, for Dramatiq's rate limiters and barriers.

A counter is stored with the ids of its latest writes, so a write whose response is lost counts
once. A barrier's member has the same id in each run. It also gets a key of its own, its *mark*,
before the counter drops that id.

Each update is a read and a `cas`. Workers that finish together would mostly spoil each other's
`cas`. So the threads of a process share one, and processes that collide spread their attempts.
"""

from __future__ import annotations

import contextlib
import random
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass

from ...cache.cache import Cache
from ...cache.keys import key as stored_key

WRITES_MAX = 64
"""How many of its latest writes a counter remembers."""
BATCH_MAX = WRITES_MAX // 4
SPREAD_ATTEMPTS = 8
"""After a lone update's collision, attempts are spread over at least the time that so many take."""
SPREAD_MAX_S = 2.0
SPREAD_GROWTH, SPREAD_DECAY = 3.0, 0.75
"""After a collision, and after a success. They balance when one attempt in five collides."""


@dataclass(eq=False)
class Update:
    """Replaces a count with `change(count)`, unless that is None. An absent count is None."""

    change: Callable[[int | None], int | None]
    ttl_s: float
    write: bytes
    is_member: bool
    outcome: bool | Exception | None = None
    needs_mark: bool = False


class Counter:
    """This process's updates of one counter."""

    def __init__(self, cache: Cache, key: str) -> None:
        self._cache = cache
        self._key = key
        self._waiting: dict[Update, None] = {}
        self._turn = threading.Lock()
        self._spread_s = 0.0
        self._next_at = 0.0

    def apply(self, update: Update) -> bool:
        """Apply an update atomically, and return whether it has changed the count."""
        update.outcome = None
        self._waiting[update] = None
        try:
            with self._turn:
                while update.outcome is None:
                    self._attempt()
        finally:
            self._waiting.pop(update, None)
        if isinstance(update.outcome, Exception):
            raise update.outcome
        if update.needs_mark:  # Now, so that nobody has to write it between a read and a `cas`.
            self._cache.set(self._mark(update.write), (0, ()), ttl=update.ttl_s)
        return bool(update.outcome)

    def _attempt(self) -> None:
        time.sleep(max(0.0, self._next_at - time.monotonic()))
        batch = [one for one in list(self._waiting) if one.outcome is None][:BATCH_MAX]
        began = time.monotonic()
        outcomes: list[bool | Exception] | None
        try:
            outcomes = self._write(batch)
        except Exception as error:  # Or each thread would wait for a timeout of its own.
            outcomes = [error] * len(batch)
        if outcomes is None:
            self._on_collision(batch, time.monotonic() - began)
        else:
            self._spread_s *= SPREAD_DECAY
            for update, outcome in zip(batch, outcomes, strict=True):
                update.outcome = outcome
        self._next_at = time.monotonic() + random.random() * self._spread_s

    def _on_collision(self, batch: list[Update], took_s: float) -> None:
        """Lengthen the random pause between attempts, after another process has written first.

        A larger batch pauses less, because one `cas` serves all its updates.
        """
        least_s = SPREAD_ATTEMPTS * took_s / len(batch)
        grown_s = self._spread_s * SPREAD_GROWTH ** (1 / len(batch))
        # A limiter stays busy, so a process that kept yielding would never get its turn.
        is_barrier = any(update.is_member for update in batch)
        self._spread_s = min(max(least_s, grown_s if is_barrier else 0), SPREAD_MAX_S)

    def _write(self, batch: list[Update]) -> list[bool | Exception] | None:
        """Return each update's outcome, or None if another process has written first."""
        name, ttl_s = stored_key(self._key), max(update.ttl_s for update in batch)
        try:
            (count, writes), version, _ = self._cache.get_with_meta(name)
        except KeyError:
            count, writes, version = None, [], 0
        members = [update.write for update in batch if update.is_member]
        may_drop = writes[WRITES_MAX - len(batch) :] if members else []
        marks = self._cache.get_many(map(self._mark, members + may_drop)) if may_drop else {}
        outcomes: list[bool | Exception] = []
        added: list[bytes] = []
        for update in batch:
            is_applied = update.write in added + writes or self._mark(update.write) in marks
            new = None if is_applied else update.change(count)
            if new is not None:
                count = new
                added.insert(0, update.write)
                update.needs_mark = update.is_member and new > WRITES_MAX
            outcomes.append(is_applied or new is not None)
        if not added:
            self._ensure_expiry(name, ttl_s)
            return outcomes
        dropped = map(self._mark, (added + writes)[WRITES_MAX:] if members else ())
        if unmarked := [mark for mark in dropped if mark not in marks]:
            self._cache.set_many(dict.fromkeys(unmarked, (0, ())), ttl=ttl_s)
        stored = count, (added + writes)[:WRITES_MAX]
        return outcomes if self._cache.cas(name, stored, version, ttl_s) else None

    def _ensure_expiry(self, name: str, ttl_s: float) -> None:
        """A stored counter may lack its expiry, and would then hold its limit for ever."""
        with contextlib.suppress(KeyError):
            if self._cache.ttl(name) is None:
                self._cache.touch(name, ttl_s)

    def _mark(self, write: bytes) -> str:
        return stored_key("counted", self._key, write.hex())
