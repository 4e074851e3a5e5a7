"""Sorted sets with ranks, expiry and a blocking pop. A set lives in the partition of its name."""

from __future__ import annotations

import math
from bisect import bisect_left, insort
from collections.abc import Iterable
from typing import NamedTuple

import msgspec

from coterie.protocols.checking import BAD_NAME, is_valid_name
from coterie.protocols.errors import Code
from coterie.protocols.plugin import (
    Failure,
    Internal,
    Moment,
    Operation,
    Query,
    Result,
    StateMachine,
)
from coterie.protocols.traits import Returns, declare, reads, writes
from coterie.protocols.waiting import WaitingPlugin

MEMBERS_MAX = 100_000  # in one partition
STEP = 1_000  # members per response, expiry and snapshot chunk
TTL_MAX_S = 366 * 86_400
EMPTY = Failure(Code.WOULD_BLOCK, "the sorted set is empty")


class Ranked(Result, frozen=True, tag=0):
    rank: int | None = None  # from 0, for the lowest score; None if it is not a member
    score: float | None = None


class Members(Result, frozen=True, tag=1):
    members: tuple[tuple[str, float], ...]


class First(Result, frozen=True, tag=2):
    member: str
    score: float
    deadline_us: int


class Counted(Result, frozen=True, tag=3):
    members: int


@declare(permission=writes("name"), key="name", adds_state=True)
class Add(Operation, Returns[Ranked], frozen=True, tag=4):
    name: str
    member: str
    score: float
    ttl_s: float = 0.0  # 0 for no expiry


@declare(permission=writes("name"), key="name", adds_state=False)
class Remove(Operation, Returns[Counted], frozen=True, tag=5):
    name: str
    member: str


@declare(permission=writes("name"), key="name", adds_state=False)
@declare(ready=lambda pop: Peek(pop.name), undo=lambda pop, first: PutBack(pop.name, first))
class Pop(Operation, Returns[First], frozen=True, tag=6):
    name: str


@declare(permission=writes("name"), key="name", adds_state=True)
class PutBack(Operation, Returns[Ranked], frozen=True, tag=7):
    name: str
    first: First


@declare(permission=reads("name"), key="name")
class Peek(Query, Returns[First], frozen=True, tag=8):
    name: str
    linger_us: int = 0


@declare(permission=reads("name"), key="name")
class Rank(Query, Returns[Ranked], frozen=True, tag=9):
    name: str
    member: str


@declare(permission=reads("name"), key="name")
class Range(Query, Returns[Members], frozen=True, tag=10):
    name: str
    start: int = 0
    count: int = 100


class Count(Query, Returns[Counted], frozen=True, tag=11):
    """The members of all sets in a partition, for `call_all`."""


@declare(adds_state=False)
class Expire(Internal, frozen=True, tag=12):
    """Remove overdue members. Until then they are hidden, but count in ranks and sizes."""


class Row(NamedTuple):
    name: str
    score: float
    member: str
    deadline_us: int

    def is_live(self, moment: Moment) -> bool:
        return not (self.deadline_us and moment.is_overdue(self.deadline_us))


class Sets(StateMachine):
    def __init__(self) -> None:
        self.rows: dict[tuple[str, str], Row] = {}
        self.ranked: list[Row] = []  # sorted, so that each set's rows are adjacent
        self.deadlines: list[tuple[int, str, str]] = []  # sorted

    def apply(self, moment: Moment, operation: Add | Remove | Pop | PutBack | Expire) -> Result:
        match operation:
            case Add(name, member, score, ttl_s):
                if not 0 <= ttl_s <= TTL_MAX_S:
                    return Failure(Code.MALFORMED, f"ttl_s must be from 0 to {TTL_MAX_S}")
                deadline_us = moment.real_time_us + math.ceil(ttl_s * 1e6) if ttl_s else 0
                return self._add(Row(name, score, member, deadline_us), MEMBERS_MAX)
            case PutBack(name, First(member, score, deadline_us)):
                newer = self.rows.get((name, member))
                # Others may have taken its room meanwhile.
                return self._add(newer or Row(name, score, member, deadline_us), 2 * MEMBERS_MAX)
            case Remove(name, member):
                return Counted(self._remove(name, member))
            case Pop(name):
                first = self.query(moment, Peek(name))
                if isinstance(first, First):
                    self._remove(name, first.member)
                return first
        due = [one for one in self.deadlines[:STEP] if moment.is_overdue(one[0])]
        return Counted(sum(self._remove(name, member) for _, name, member in due))

    def query(self, moment: Moment, query: Peek | Rank | Range | Count) -> Result:
        match query:
            case Peek(name):
                rows = self._range(moment, name, 0, 1) or self._range(moment, name, 1, STEP)
                return First(rows[0].member, rows[0].score, rows[0].deadline_us) if rows else EMPTY
            case Rank(name, member):
                row = self.rows.get((name, member))
                return self._rank(row) if row and row.is_live(moment) else Ranked()
            case Range(name, start, count):
                if start < 0 or not 0 <= count <= STEP:
                    return Failure(Code.MALFORMED, f"start is at least 0, and count 0 to {STEP}")
                rows = self._range(moment, name, start, count)
                return Members(tuple((row.member, row.score) for row in rows))
        return Counted(len(self.rows))

    def next_internal(self) -> tuple[int, Internal] | None:
        return (self.deadlines[0][0], Expire()) if self.deadlines else None

    def _range(self, moment: Moment, name: str, start: int, count: int) -> list[Row]:
        start += bisect_left(self.ranked, (name,))
        end = min(start + count, bisect_left(self.ranked, (name, math.inf)))
        return [row for row in self.ranked[start:end] if row.is_live(moment)]

    def _rank(self, row: Row) -> Ranked:
        rank = bisect_left(self.ranked, row) - bisect_left(self.ranked, (row.name,))
        return Ranked(rank, row.score)

    def _add(self, row: Row, limit: float = math.inf) -> Result:
        if not (is_valid_name(row.name) and is_valid_name(row.member)):
            return BAD_NAME
        if not math.isfinite(row.score):
            return Failure(Code.MALFORMED, "a score must be finite")
        if not self._remove(row.name, row.member) and len(self.rows) >= limit:
            return Failure(Code.FULL, f"this partition has {limit} members; remove some")
        self.rows[row.name, row.member] = row
        insort(self.ranked, row)
        if row.deadline_us:
            insort(self.deadlines, (row.deadline_us, row.name, row.member))
        return self._rank(row)

    def _remove(self, name: str, member: str) -> int:
        if (row := self.rows.pop((name, member), None)) is None:
            return 0
        del self.ranked[bisect_left(self.ranked, row)]
        if row.deadline_us:
            del self.deadlines[bisect_left(self.deadlines, (row.deadline_us, name, member))]
        return 1

    def snapshot(self) -> Iterable[bytes]:
        rows = self.ranked.copy()
        return (msgspec.msgpack.encode(rows[n : n + STEP]) for n in range(0, len(rows), STEP))

    def restore(self, chunk: bytes) -> None:
        for row in msgspec.msgpack.decode(chunk, type=list[Row]):
            self._add(row)

    def size(self) -> int:
        return len(self.rows)

    def check(self) -> None:
        assert self.ranked == sorted(self.rows.values())


class SortedSets(WaitingPlugin):
    name = "sortedset"
    version = 1
    placement = "partitioned"
    messages = (
        Ranked, Members, First, Counted, Add, Remove, Pop, PutBack, Peek, Rank, Range, Count, Expire
    )  # fmt: skip

    def machine(self, group: int) -> Sets:
        return Sets()
