"""Keeps a flood of HTTP requests from delaying the node's turns, or other requests."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Hashable
from itertools import chain, islice, zip_longest
from time import monotonic

from ....protocols.allowances import Allowance
from .errors import HttpError

SLICE_S = 0.005
"""An iteration of the loop starts no further handler after this long."""

WOKEN_MAX = 32
"""Waiting requests that may try to start in one iteration."""

QUIET_ITERATIONS = 3
"""A request takes up to so many iterations of the loop from its socket to its handler."""

GATHER_S = 0.002
"""How long a call waits for others, at most."""

BULK_BYTES = 16 << 10
"""A body up to this size never waits for memory."""

BULK_IN_FLIGHT_BYTES = 8 << 20
"""Of large bodies in the gateway's client, where small writes wait behind them."""

BULK_WAIT_S = 10.0


class Pacer:
    """Starts handlers in slices of time, between which the node runs. Routes take turns."""

    def __init__(self) -> None:
        self._waiting: dict[Hashable, dict[asyncio.Event, None]] = {}
        """By route, the next one first."""
        self._until: float | None = None
        """The end of the current slice."""
        self._scheduled = False

    def admits(self) -> bool:
        """Whether the caller may run without `wait`."""
        return not self._waiting and self._has_time()

    async def wait(self, route: Hashable) -> None:
        """Return when the caller may run up to its next `await`."""
        if self.admits():
            return
        woken = asyncio.Event()
        lane = self._waiting.setdefault(route, {})
        lane[woken] = None
        try:
            while await woken.wait() and not self._has_time():
                woken.clear()
        finally:
            del lane[woken]
            del self._waiting[route]
            if lane:
                self._waiting[route] = lane

    def _has_time(self) -> bool:
        if self._until is not None:
            return monotonic() < self._until
        self._until = monotonic() + SLICE_S
        self._schedule()
        return True

    def _schedule(self) -> None:
        if not self._scheduled:
            self._scheduled = True
            asyncio.get_running_loop().call_soon(self._end_slice)

    def _end_slice(self) -> None:
        self._scheduled = False
        self._until = None
        if self._waiting:
            in_turns = chain.from_iterable(zip_longest(*self._waiting.values()))
            for woken in islice(filter(None, in_turns), WOKEN_MAX):
                woken.set()
            self._schedule()


class Gatherer:
    """Holds back the gateway's calls while further requests keep arriving.

    A commit costs the nodes as much as ten requests, and callers do not send in step. There
    is no timer, so a lone request waits only for a few empty iterations of the loop.
    """

    def __init__(self) -> None:
        self._calls = 0
        self._quiet = 0
        self._until = 0.0

    def expects_more(self, calls: int) -> bool:
        """Called once per iteration with the number of unsent calls, until it returns False."""
        if not self._calls:
            self._until = monotonic() + GATHER_S
        self._quiet = self._quiet + 1 if calls == self._calls else 0
        goes_on = self._quiet < QUIET_ITERATIONS and monotonic() < self._until
        self._calls = calls if goes_on else 0
        return self._calls > 0


class BulkWindow:
    """Admits requests in order, while those admitted have reserved less than the limit."""

    def __init__(self, allowance: Allowance) -> None:
        self._allowance = allowance
        self.reserved_bytes = 0
        self._first = asyncio.Lock()
        """Held by the request that is next."""
        self._freed = asyncio.Event()

    def reserve(self, size: int) -> contextlib.AbstractAsyncContextManager[None]:
        """Entering raises `HttpError` if the memory is not free in time."""
        return self._reserve(size) if size > BULK_BYTES else contextlib.nullcontext()

    @contextlib.asynccontextmanager
    async def _reserve(self, size: int) -> AsyncIterator[None]:
        try:
            async with asyncio.timeout(BULK_WAIT_S), self._first:
                while self.reserved_bytes >= self._allowance.limit:
                    self._freed.clear()
                    await self._freed.wait()
        except TimeoutError:
            text = f"the request waited for {BULK_WAIT_S:g} s behind other large ones; retry later"
            raise HttpError(429, "Busy", text) from None
        self.reserved_bytes += size
        try:
            yield
        finally:
            self.reserved_bytes -= size
            self._freed.set()
