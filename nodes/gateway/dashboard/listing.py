"""Searches, sorts and pages large listings in slices, between which the node takes its turns."""

from __future__ import annotations

import asyncio
import heapq
import unicodedata
from collections.abc import Callable, Coroutine, Sequence
from itertools import islice
from time import monotonic
from typing import Any, Generic, Literal, TypeVar

import msgspec

from ....protocols.users.rules import READ, Rights
from ..routes.queries import Count, Limit

SLICE = 2_000
PAGE_S = 0.1
T = TypeVar("T")


class Listing(msgspec.Struct):
    search: str = ""
    order: Literal["asc", "desc"] = "asc"
    offset: Count = 0
    limit: Limit = 50


async def matching(
    names: Sequence[str], search: str, rights: Rights, kind: str | None
) -> list[str]:
    """The readable names that contain `search`. Without a `kind` of rule, all are readable."""
    search = _folded(search.strip())
    found: list[str] = []
    for start in range(0, len(names), SLICE):
        some = names[start : start + SLICE]
        if search:
            some = [name for name in some if search in _folded(name)]
        if kind is not None and not rights.user.admin:
            some = [name for name in some if rights.allows(kind, READ, name)]
        found += some
        await asyncio.sleep(0)
    return found


def _folded(text: str) -> str:
    """The same for texts that differ only in case, or in how their accents are encoded."""
    return unicodedata.normalize("NFC", text.casefold())


async def select(
    names: Sequence[str],
    value: Callable[[str], float] | None,
    query: Listing,
    rights: Rights,
    kind: str | None,
) -> tuple[list[str], int]:
    """One page of the `matching` names, and their total."""
    return await page_of(await matching(names, query.search, rights, kind), value, query)


async def page_of(
    names: Sequence[str], value: Callable[[str], float] | None, query: Listing
) -> tuple[list[str], int]:
    """One page of the names, by `value` and then by name, and their total."""
    end, total = query.offset + query.limit, len(names)
    sign = -1 if query.order == "desc" else 1
    reverse = value is None and sign < 0
    best = heapq.nlargest if reverse else heapq.nsmallest
    runs: list[list[tuple[float, str]]] = []
    for start in range(0, len(names), SLICE):
        some = names[start : start + SLICE]
        runs.append(best(end, [(sign * value(name) if value else 0, name) for name in some]))
        await asyncio.sleep(0)
    if query.offset >= total:
        return [], total
    merged = heapq.merge(*runs, reverse=reverse)
    for left in range(query.offset, 0, -SLICE):
        list(islice(merged, min(left, SLICE)))
        await asyncio.sleep(0)
    return [name for _, name in islice(merged, query.limit)], total


class Pages:
    """Requests one page at a time, because a leader serves all that it has in one turn. A dead
    partition delays the others by only `PAGE_S`."""

    def __init__(self) -> None:
        self._lock = asyncio.Lock()

    async def read(self, request: Callable[[], Coroutine[Any, Any, T]]) -> T:
        async with self._lock:
            task = asyncio.create_task(request())
            task.add_done_callback(lambda task: task.cancelled() or task.exception())
            await asyncio.wait([task], timeout=PAGE_S)
        return await task


class Shared(Generic[T]):
    """One reading for all viewers. `read` also returns how many items it had to visit: a reading
    is reused for a second per 1,000 of them, which bounds its share of the CPU."""

    def __init__(self, read: Callable[[], Coroutine[Any, Any, tuple[T, int]]]) -> None:
        self._read = read
        self._task: asyncio.Task[T] | None = None
        self._until = 0.0

    async def get(self) -> T:
        if self._task is None or (self._task.done() and monotonic() >= self._until):
            self._task = asyncio.create_task(self._refresh())
            # Its callers may all have disconnected by the time it fails.
            self._task.add_done_callback(lambda task: task.cancelled() or task.exception())
        return await asyncio.shield(self._task)

    def expire(self) -> None:
        self._until = 0.0

    async def _refresh(self) -> T:
        value, items = await self._read()
        self._until = monotonic() + min(30.0, max(1.0, items / 1_000))
        return value
