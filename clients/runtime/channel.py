"""The interface through which locks, queues and caches reach the cluster."""

from __future__ import annotations

import functools
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from typing import Any, Protocol, TypeVar, cast

from ..core.records import Call
from .driver import Driver, Part

T = TypeVar("T")
F = TypeVar("F", bound=Callable[..., Coroutine[Any, Any, Any]])


class Channel(Protocol):
    """Implemented by `Driver`, whose awaitables suspend a task, and by `LoopThread`, whose
    awaitables block a thread. A coroutine that awaits only its channel works with both."""

    @property
    def driver(self) -> Driver:
        """The driver. Use its core only from code started by `run`."""

    @property
    def closed(self) -> bool:
        """Whether `close` was called."""

    @property
    def now(self) -> Callable[[], float]:
        """The clock of deadlines."""

    async def request(self, call: Call, cancel: bool = False) -> Any:
        """Submit a call and return its result, which may be a `Failure` or an exception.

        If the wait is cancelled or interrupted, the call is withdrawn if it acquires something or
        `cancel` is set. Otherwise it completes in the background.
        """

    def attach(self) -> object:
        """Connect on first use."""

    def future(self) -> Any:
        """Create an awaitable for `Call.future`."""

    def submit(self, call: Call) -> None:
        """Start a call."""

    def join_later(self, part: Part) -> None:
        """Add a part that its caller does not wait for. In a burst of such parts, it may wait a few
        milliseconds to share a turn. Later calls do not overtake it."""

    def join_soon(self, part: Part) -> None:
        """As `join_later`, but in the next turn."""

    def submit_all(self, calls: Sequence[Call]) -> None:
        """Give each call a future and start them in one turn, so that they share frames.

        A call that the client refuses ends with `Busy`, and the others go on.
        """

    def submit_soon(self, call: Call) -> None:
        """Start a call that nobody waits for, from any thread. A no-op after close."""

    def cancel(self, call: Call) -> None:
        """Withdraw a call and give back anything it acquired."""

    def set_deadline(self, call: Call, deadline: float | None) -> None:
        """Set the deadline of a call in flight."""

    def commit(self, step: Callable[..., object], /, *args: Any) -> object:
        """Run the step that starts a release. If interrupted, it runs again: make it idempotent."""

    def run(
        self,
        start: Callable[[], Coroutine[Any, Any, T]],
        undo: Callable[[T], object] | None = None,
        releases: bool = False,
    ) -> Awaitable[T]:
        """Run `start()` on the driver's loop. See `on_loop` for the arguments."""

    def can_wait(self) -> bool:
        """False on a sync client's own loop thread, where the garbage collector may run user
        code."""

    def caller(self) -> object:
        """Return the calling task, or the id of the calling thread."""


def on_loop(
    undo: Callable[[Any, Any], object] | None = None, releases: bool = False
) -> Callable[[F], F]:
    """Run a method's body on the driver's loop, out of reach of other threads and signal handlers.

    For methods that read the core, need timers, or update shared state in several steps. It costs
    the sync API a task. The body uses the driver, not the channel or another `on_loop` method.

    Interrupting the calling thread cancels the body, or calls `undo(self, result)` if it had just
    succeeded. With `releases`, the body runs to its end instead.
    """

    def decorate(method: F) -> F:
        @functools.wraps(method)
        async def run(self: Any, /, *args: Any, **kwargs: Any) -> Any:
            start = functools.partial(method, self, *args, **kwargs)
            return await self._channel.run(start, undo and functools.partial(undo, self), releases)

        return cast(F, run)

    return decorate
