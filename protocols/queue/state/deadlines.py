"""A hierarchical bucket index of deadlines.

A deadline is reported within one tick (16 ms) after it passes, never before. Adding and dropping
are O(1) and leave no tombstones, because most leases are settled long before they expire.

Every replica keeps the index in case it becomes leader. Expiries are checked again when applied, so
its internal order is not replicated state.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Generic, TypeVar

TICK_BITS, SPAN_BITS = 14, 10
"""A tick has 2**14 us; a span 2**10 ticks (17 s); an era 2**10 spans (5 hours)."""

T = TypeVar("T")


class Deadlines(Generic[T]):
    """Numbered items, each with a value and one deadline."""

    __slots__ = ("_bound", "_eras", "_spans", "_ticks")

    def __init__(self) -> None:
        self._ticks: dict[int, dict[int, T]] = {}
        self._spans: dict[int, dict[int, None]] = {}
        self._eras: dict[int, dict[int, None]] = {}
        self._bound = 0
        """A lower bound on the earliest tick."""

    def __bool__(self) -> bool:
        return bool(self._ticks)

    @property
    def ticks(self) -> int:
        """The number of distinct ticks."""
        return len(self._ticks)

    def add(self, deadline_us: int, number: int, value: T) -> None:
        tick = deadline_us >> TICK_BITS
        items = self._ticks.get(tick)
        if items is None:
            items = self._open(tick)
        items[number] = value

    def add_all(self, deadline_us: int, numbers: Iterable[int], value: T) -> None:
        """Add items that share a deadline."""
        tick = deadline_us >> TICK_BITS
        items = self._ticks.get(tick)
        if items is None:
            items = self._open(tick)
        items.update(dict.fromkeys(numbers, value))

    def drop(self, deadline_us: int, number: int) -> None:
        """Remove an item, which must exist."""
        tick = deadline_us >> TICK_BITS
        items = self._ticks[tick]
        del items[number]
        if not items:
            self._close(tick)

    def drop_all(self, deadline_us: int, numbers: Iterable[int]) -> None:
        """Remove items that share a deadline."""
        tick = deadline_us >> TICK_BITS
        items = self._ticks[tick]
        for number in numbers:
            del items[number]
        if not items:
            self._close(tick)

    def _open(self, tick: int) -> dict[int, T]:
        if not self._ticks or tick < self._bound:
            self._bound = tick
        items: dict[int, T] = {}
        self._ticks[tick] = items
        span = tick >> SPAN_BITS
        ticks = self._spans.get(span)
        if ticks is None:
            ticks = self._spans[span] = {}
            self._eras.setdefault(span >> SPAN_BITS, {})[span] = None
        ticks[tick] = None
        return items

    def _close(self, tick: int) -> None:
        del self._ticks[tick]
        span = tick >> SPAN_BITS
        ticks = self._spans[span]
        del ticks[tick]
        if not ticks:
            era = span >> SPAN_BITS
            del self._spans[span]
            del self._eras[era][span]
            if not self._eras[era]:
                del self._eras[era]

    def next_us(self) -> int | None:
        """A lower bound on when `due` finds something, or None if empty. `due` tightens it."""
        return (self._bound + 1) << TICK_BITS if self._ticks else None

    def due(self, time_us: int, limit: int) -> list[tuple[int, T]]:
        """Return up to `limit` items whose tick has passed, earliest tick first."""
        found: list[tuple[int, T]] = []
        for place, tick in enumerate(self._ordered()):
            if place == 0:
                self._bound = tick
            if (tick + 1) << TICK_BITS > time_us:
                break
            for item in self._ticks[tick].items():
                if len(found) >= limit:
                    return found
                found.append(item)
        return found

    def _ordered(self) -> Iterator[int]:
        for era in sorted(self._eras):
            for span in sorted(self._eras[era]):
                yield from sorted(self._spans[span])
