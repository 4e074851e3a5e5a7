"""Serves clients' reads from this node's cacher or its homes.

A hit never waits for a miss in the same frame. Its lease is checked against a fresh clock reading,
because the process may have been paused since the turn began.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from ..allowances import Allowance
from ..checking import is_valid_name
from ..errors import OVERLOADED, Code
from ..plugin import RESPONSES_BYTES, Failure, GroupId, Port, Request, Result
from .cacher import Cacher
from .cacher.eviction import Line, LruCache
from .home.home import Home
from .messages import ENTRIES_BYTES, READS_MAX, Entries, Entry, Get, GetMany, Name, Read, ReadMany
from .replies import Replies
from .timing import ROUND_S
from .validation import validate

FIRST_WAVE = 32
"""The misses of a `ReadMany` that are fetched before anything is known of their size."""

WAVE_GROWTH = 8

RENEW_S = 0.8 * ROUND_S
"""While reads arrive, homes start a read round this often, so that no read waits for one."""

WAITING_MAX = 1_000
"""`GetMany` requests that wait for read rounds. Further ones go to the cacher."""

_NOT_HOME = Failure(Code.NOT_LEADER, "this node cannot serve the key as its home; send a Read")
_FRAME_FULL = Failure(Code.BUSY, "the responses to this frame are too large; retry", (OVERLOADED,))
_BAD_GROUPS = Failure(Code.MALFORMED, f"send at most {READS_MAX} keys, and one group for each")


class PendingReadMany:
    """A `ReadMany` that waits for some of its keys. It fetches them in waves, so that it can stop
    when the response is full."""

    __slots__ = (
        "bytes",
        "entries",
        "failure",
        "missing",
        "position",
        "request",
        "unfetched",
        "wave",
        "wave_bytes",
    )

    def __init__(
        self,
        request: Request,
        position: int,
        entries: list[Entry | None],
        missed: list[int],
        size: int,
    ) -> None:
        self.request = request
        self.position = position
        self.entries = entries
        self.unfetched = missed
        self.missing = 0
        """The fetches of the current wave that are not complete."""
        self.wave = 0
        """The number of keys in the current wave."""
        self.wave_bytes = 0
        self.bytes = size
        self.failure: Failure | None = None

    def put(self, place: int, entry: Entry) -> None:
        size = len(entry.value)
        self.bytes += size
        self.wave_bytes += size
        if self.bytes <= ENTRIES_BYTES:
            self.entries[place] = entry

    def take_wave(self) -> list[int]:
        """The places to read next, as far as they are likely to fit. Empty if it is complete.

        The estimate is the last wave's mean, so that one large value does not shorten all waves.
        """
        mean_bytes = self.wave_bytes // self.wave if self.wave else 0
        fitting = (ENTRIES_BYTES - self.bytes) // max(mean_bytes, 1)
        if self.failure is not None or fitting <= 0:
            return []
        count = min(self.wave * WAVE_GROWTH or FIRST_WAVE, fitting)
        places = self.unfetched[:count]
        del self.unfetched[:count]
        self.wave = count
        self.wave_bytes = 0
        return places


class CacherReads:
    """Registers with the cacher as (request, position) or (`PendingReadMany`, index)."""

    def __init__(self, cacher: Cacher, lru: LruCache, replies: Replies) -> None:
        self.with_value = 0
        """The keys read that had a value."""
        self._cacher = cacher
        self._lru = lru
        self._replies = replies

    def read(self, request: Request, position: int, read: Read | Get, now: float) -> Result | None:
        """Return the result of a hit. A miss returns None and is answered later."""
        name = (read.cache, read.key)
        line = self._lru.hit_bounded(name) if read.bounded else self._lru.hit(name)
        if line is not None:
            self.with_value += line.version != 0
            return Entry(line.version, line.value or b"", line.state)
        failure = validate(read)
        if failure is not None:
            return failure
        self._cacher.read(name, (request, position), now, bounded=read.bounded)
        return None

    def read_many(
        self,
        request: Request,
        position: int,
        read: ReadMany | GetMany,
        now: float,
        known: Sequence[Entry | None] = (),
    ) -> Result | None:
        """As `read`. `known` has the entries that are already read, in key order."""
        if len(read.keys) > READS_MAX:
            return validate(read)
        hit: Callable[[Name], Line | None]
        hit = self._lru.hit_bounded if read.bounded else self._lru.hit
        cache, size = read.cache, 0
        entries: list[Entry | None] = list(known) or [None] * len(read.keys)
        missed = []
        for place, key in enumerate(read.keys):
            entry = entries[place]
            if entry is None:
                line = hit((cache, key))
                if line is None:
                    missed.append(place)
                    continue
                self.with_value += line.version != 0
                entry = Entry(line.version, line.value or b"", line.state)
            size += len(entry.value)
            entries[place] = entry if size <= ENTRIES_BYTES else None
        if not missed:  # so all names are valid
            return Entries(tuple(entries))
        failure = validate(read)
        if failure is not None:
            return failure
        return self._advance(PendingReadMany(request, position, entries, missed, size), now)

    def _advance(self, many: PendingReadMany, now: float) -> Entries | None:
        """Start the next wave of fetches, or return the result."""
        read: Any = many.request.operations[many.position]
        hit = self._lru.hit_bounded if read.bounded else self._lru.hit
        while not many.missing:
            places = many.take_wave()
            if not places:
                return Entries(tuple(many.entries), many.failure)
            for place in places:
                name = (read.cache, read.keys[place])
                line = hit(name)  # Another reader may have fetched it meanwhile.
                if line is None:
                    many.missing += 1
                    self._cacher.read(name, (many, place), now, bounded=read.bounded)
                else:
                    self.with_value += line.version != 0
                    many.put(place, Entry(line.version, line.value or b"", line.state))
        return None

    def respond(self, now: float) -> None:
        """Answer the misses that the cacher has completed. This may start further fetches."""
        cacher = self._cacher
        while cacher.completed:
            completed, cacher.completed = cacher.completed, []
            for (request, place), result in completed:
                self.with_value += type(result) is Entry and result.version != 0
                if type(request) is PendingReadMany:
                    self._respond_one(request, place, result, now)
                else:
                    self._replies.add(request, place, result)

    def _respond_one(self, many: PendingReadMany, place: int, result: Any, now: float) -> None:
        many.missing -= 1
        if type(result) is Entry:
            many.put(place, result)
        else:
            many.failure = result
        if not many.missing and (entries := self._advance(many, now)) is not None:
            self._replies.add(many.request, many.position, entries)


class HomeReads:
    """Serves `Get` and `GetMany` from the homes' state. Keys that must wait go to the cacher.

    Only absent names are validated: a stored name was validated when it was written. Reading a
    value copies it, so reading stops when the response is full.
    """

    def __init__(
        self,
        port: Port,
        homes: Mapping[GroupId, Home],
        fallback: CacherReads,
        replies: Replies,
        output: Allowance,
        is_external: bool = False,
    ) -> None:
        self.count = 0
        self.absent = 0
        """How many of those keys had no value."""
        self.frame_bytes = 0
        self.turn_bytes = 0
        self._output = output
        """Its limit is what one turn may copy for all frames."""
        self._port = port
        self._homes = {} if is_external else homes
        self._all_homes = homes
        self._fallback = fallback
        self._replies = replies
        self._waiting = 0
        self._clock = self._renew_at = 0.0

    def begin_frame(self) -> None:
        self._clock = self._port.clock()
        self.turn_bytes += self.frame_bytes
        self.frame_bytes = 0

    def end_turn(self) -> None:
        self.turn_bytes = self.frame_bytes = 0

    def get(self, request: Request, position: int, get: Get) -> Result | None:
        """Return the result, or None if it is sent later."""
        home = self._homes.get(get.group)
        if home is None:
            return _NOT_HOME
        if self.frame_bytes >= RESPONSES_BYTES or self.turn_bytes >= self._output.limit:
            return _FRAME_FULL
        if self._clock >= self._renew_at:
            self._renew()
        entry = home.read_now(get.cache, get.key, self._clock)
        if entry is None or not entry.version:
            if entry is None or not _is_valid(get.cache, get.key):
                return self._fallback.read(request, position, get, self._port.now())
            self.absent += 1
        self.count += 1
        self.frame_bytes += len(entry.value)
        return entry

    def get_many(self, request: Request, position: int, get: GetMany) -> Result | None:
        """As `get`. It waits for the read rounds of homes whose confirmation has lapsed, because
        that costs far less than a fetch of each key."""
        if not len(get.keys) == len(get.groups) <= READS_MAX:
            return _BAD_GROUPS
        if self._clock >= self._renew_at:
            self._renew()
        lapsed = [
            home
            for group, home in self._homes.items()
            if self._clock >= home.until and home.serving and group in get.groups
        ]
        if not lapsed or self._waiting >= WAITING_MAX:
            return self._read_many(request, position, get, self._clock)
        # By the end of a slow round, its confirmation has lapsed again. It still covers this read.
        unconfirmed, arrived_at = len(lapsed), self._clock

        def on_round(confirmed: bool) -> None:
            nonlocal unconfirmed
            unconfirmed -= 1
            if not unconfirmed:  # After a failed round, `read_now` still leaves keys to the cacher.
                self._waiting -= 1
                self.begin_frame()
                if (result := self._read_many(request, position, get, arrived_at)) is not None:
                    self._replies.add(request, position, result)

        self._waiting += 1
        for home in lapsed:
            home.read_barrier(on_round)
        return None

    def _read_many(
        self, request: Request, position: int, get: GetMany, clock: float
    ) -> Result | None:
        if self.frame_bytes >= RESPONSES_BYTES or self.turn_bytes >= self._output.limit:
            return _FRAME_FULL
        homes, cache = self._homes, get.cache
        entries: list[Entry | None] = []
        size = unread = 0
        for key, group in zip(get.keys, get.groups, strict=True):
            if group not in homes:
                return _NOT_HOME
            entry = homes[group].read_now(cache, key, clock)
            if entry is not None and entry.version:
                size += len(entry.value)
                if size > ENTRIES_BYTES:
                    break
            elif entry is not None and _is_valid(cache, key):
                self.absent += 1
            else:
                entry = None
                unread += 1
            entries.append(entry)
        self.count += len(entries) - unread
        self.frame_bytes += size
        if size > ENTRIES_BYTES:
            return Entries((*entries, *[None] * (len(get.keys) - len(entries))))
        if unread:
            return self._fallback.read_many(request, position, get, self._port.now(), entries)
        return Entries(tuple(entries))

    def keep_confirmed(self, now: float) -> None:
        """Volatile writes, and the leases of this node's cacher, rely on the same read rounds."""
        if now >= self._renew_at:
            self._clock = now
            self._renew()

    def _renew(self) -> None:
        """Start all homes' rounds together, so that they share frames. While commits keep
        all homes confirmed, none needs a round."""
        homes = [home for home in self._all_homes.values() if home.serving]
        confirmed_at = min([home.until for home in homes], default=0.0) - ROUND_S
        self._renew_at = confirmed_at + RENEW_S
        if self._clock >= self._renew_at:
            self._renew_at = self._clock + RENEW_S
            for home in homes:
                home.read_barrier(lambda confirmed: None)


def _is_valid(cache: str, key: str) -> bool:
    return is_valid_name(cache) and is_valid_name(key)
