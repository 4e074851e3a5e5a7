"""Bookkeeping common to all calls: completing each exactly once, and deadlines."""

from __future__ import annotations

import heapq
from collections.abc import Callable, Iterable, Iterator, MutableSequence

from .policy import NEVER
from .records import DONE, Call

RESPONSE_GRACE_S = 0.1
"""Minimum wait for the first response, so that a tiny timeout can still acquire a free lock."""


class Deadlines:
    """A heap of call deadlines.

    Completed calls still hold their payloads. They are pruned when the heap exceeds `prune_above`
    entries and has doubled, which costs constant amortized time.
    """

    def __init__(
        self, prune_above: int = 1_024, lengthen: Callable[[float], float] = float
    ) -> None:
        """`lengthen` adapts a wait for a response to the network."""
        self.lengthen = lengthen
        self._heap: list[tuple[float, int, Call]] = []
        self._added = 0
        self._limit = self._prune_above = prune_above

    def __len__(self) -> int:
        return len(self._heap)

    def set(self, call: Call, deadline: float) -> None:
        call.deadline = deadline
        self._added += 1
        heapq.heappush(self._heap, (deadline, self._added, call))
        if len(self._heap) > self._limit:
            self._heap = [entry for entry in self._heap if not entry[2].completed]
            heapq.heapify(self._heap)
            self._limit = max(self._prune_above, 2 * len(self._heap))

    def allow_grace(self, call: Call, now: float) -> bool:
        """Postpone the deadline and return True if the call is within `RESPONSE_GRACE_S`."""
        if now >= call.submitted_at + self.lengthen(RESPONSE_GRACE_S):
            return False
        self.set(call, now + RESPONSE_GRACE_S / 10)
        return True

    def earliest(self) -> float:
        """Return the first deadline, even if its call has completed, or `NEVER`."""
        return self._heap[0][0] if self._heap else NEVER

    def earliest_pending(self) -> float | None:
        """Return the first deadline of a call that has not completed."""
        heap = self._heap
        while heap and heap[0][2].completed:
            heapq.heappop(heap)
        return heap[0][0] if heap else None

    def pop_due(self, now: float) -> Iterator[tuple[float, Call]]:
        """Yield the due entries of pending calls, including superseded deadlines."""
        while self._heap and self._heap[0][0] <= now:
            deadline, _, call = heapq.heappop(self._heap)
            if not call.completed:
                yield deadline, call


class Completions:
    """Gives each call its result exactly once and collects the calls for the driver."""

    def __init__(self) -> None:
        self.ready: list[Call] = []

    def complete(self, call: Call, result: object) -> None:
        """Report a result to the caller. The request itself may still be in flight."""
        if not call.completed:
            call.completed = True
            call.result = result
            if call.done is None:
                self.ready.append(call)
            else:
                call.done(call)

    def complete_all(self, calls: Iterable[Call], results: Iterable[object]) -> None:
        """Complete a client plugin's requests that shared an operation."""
        for call, result in zip(calls, results, strict=False):
            if not call.completed:
                call.state, call.completed, call.result = DONE, True, result
                if call.done is None:
                    self.ready.append(call)
                else:
                    call.done(call)


class AbandonedCalls:
    """Lazily removes calls that were cancelled before sending, so cancelling is O(1)."""

    def __init__(self) -> None:
        self.count = 0
        self._sources: list[Callable[[], Iterable[MutableSequence[Call]]]] = []

    def register(self, send_queues: Callable[[], Iterable[MutableSequence[Call]]]) -> None:
        """Include the lists that `send_queues` returns in every sweep."""
        self._sources.append(send_queues)

    def add(self, call: Call) -> None:
        call.state = DONE
        self.count += 1

    def sweep(self) -> None:
        if self.count:
            self.count = 0
            for send_queues in self._sources:
                for calls in send_queues():
                    kept = [call for call in calls if call.state != DONE]
                    calls.clear()
                    calls.extend(kept)
