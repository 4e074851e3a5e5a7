"""Acks that the program does not wait for.

Each is an ordinary settlement. The window here bounds how many finished messages a crash
can redeliver: beyond it, a caller waits until there is room, or for its own ack.
"""

from __future__ import annotations

import contextlib
import threading
from collections import deque
from typing import Any

from ...protocols.queue.messages import Settlement
from ..core.queues.records import Lease, QueueState
from ..errors import CoterieError, unexpected
from ..runtime.channel import Channel
from ..runtime.driver import Driver
from ..runtime.state import ClientState
from ..runtime.threads import report_in_thread, running_loop
from .sharing import BackgroundSettlement

UNCONFIRMED_MAX = 250
"""Per client."""

UNCONFIRMED_S = 0.25

REPORT_WAIT_S = 0.5
"""How long to wait for another thread's report. Its hook may itself be waiting for this thread, in
`join` or `close`."""


class PendingAck(BackgroundSettlement):
    """An ack in the window."""

    __slots__ = ("_acks", "_waiters", "sent_at")

    def __init__(self, acks: UnconfirmedAcks, lease: Lease, row: Settlement) -> None:
        super().__init__(lease, row)
        self.sent_at = acks.now()
        self._acks = acks
        self._waiters: list[Any] = []

    def set_result(self, result: object) -> None:
        if result is not None:
            self._acks.failures.append((self, unexpected(result)))
        self.is_done = True
        self._acks.on_done()
        for waiter in self._waiters:
            if not waiter.done():
                with contextlib.suppress(RuntimeError):  # its loop has closed
                    waiter.set_result(None)

    async def wait(self, channel: Channel) -> None:
        """Wait for the response, or for the client's timeout."""
        if not self.is_done:
            waiter = channel.future()
            self._waiters.append(waiter)
            if not self.is_done:  # the loop's thread may have missed the waiter
                await waiter


class UnconfirmedAcks(ClientState):
    """One client's window. Application threads append to it, and the loop removes."""

    def __init__(self, driver: Driver) -> None:
        self._driver = driver
        self.now = driver.now
        self.after_fork()

    def after_fork(self) -> None:
        self.pending: deque[PendingAck] = deque()
        self.failures: deque[tuple[PendingAck, BaseException]] = deque()
        self._reporting = threading.RLock()
        self._report_scheduled = False

    def is_full(self) -> bool:
        try:
            oldest = self.pending[0]
        except IndexError:
            return False
        return len(self.pending) >= UNCONFIRMED_MAX or self.now() - oldest.sent_at > UNCONFIRMED_S

    def on_done(self) -> None:
        pending = self.pending
        try:
            while pending and pending[0].is_done:
                pending.popleft()
        except IndexError:  # while the client closes, any thread fails calls
            pass
        if self.failures and not self._report_scheduled:
            self._report_scheduled = True
            with contextlib.suppress(RuntimeError):  # no thread can start at exit
                self._driver.run_callbacks([self.report_failures])

    async def wait_for_room(self, channel: Channel, queue: QueueState) -> None:
        """Wait for a queue's oldest acks until the window is not full, and report those that
        failed. Another queue's acks may wait for a partition that is down."""
        for ack in self.pending.copy():
            if ack.lease.queue is queue and self.is_full():
                await ack.wait(channel)
        self.report_failures()

    async def wait(self, channel: Channel, queue: str) -> None:
        """Wait for the acks that have been sent to a queue, and report those that failed."""
        with contextlib.suppress(CoterieError):  # the client has closed, which waits for them
            for ack in self.pending.copy():
                if ack.lease.queue.name == queue:
                    await ack.wait(channel)
        self.report_failures()

    def report_failures(self) -> None:
        reporting = self._reporting  # a hook may fork
        locked = reporting.acquire(timeout=REPORT_WAIT_S)
        try:
            self._report_scheduled = False
            while failure := self._take_failure():
                ack, error = failure
                queue = ack.lease.queue.name
                self._report(f"the ack of message {ack.row.id} of {queue!r} failed", error)
        finally:
            if locked:
                reporting.release()

    def _take_failure(self) -> tuple[PendingAck, BaseException] | None:
        try:
            return self.failures.popleft()
        except IndexError:
            return None

    def _report(self, text: str, error: BaseException) -> None:
        """Use the hook that gets a handler's errors."""
        loop = None if self._driver.is_sync else running_loop()
        if loop is not None:
            loop.call_exception_handler({"message": text, "exception": error})
        else:
            error.add_note(text)
            report_in_thread(error)

    def has_unsent_writes(self) -> bool:
        return bool(self.pending)

    def on_closed(self) -> None:
        self.report_failures()
