"""Sends acks for kombu's thread, and wakes it for deliveries. It waits for neither."""

from __future__ import annotations

import contextlib
import logging
import os
import socket
import threading
from collections import deque
from collections.abc import Iterable
from functools import partial

from .....bus.signals import reraise_if_from_signal
from .....protocols.plugin import Failure
from .....protocols.queue.messages import RELEASE
from ....errors import CoterieError
from ....queues.message import Message
from ....queues.sharing import BackgroundSettlement
from ....runtime.channel import Channel
from ....runtime.loop_thread import LoopThread
from ....runtime.sync_api import blocking
from ..._shared.breaker import Breaker

logger = logging.getLogger("coterie.celery")

SETTLING_MAX = 1_000


def settle_soon(message: Message, verb: int = RELEASE) -> None:
    """For a signal handler or the client's thread, which may neither take a lock nor wait."""
    request = message._request(verb)
    message._mark_settled()
    message._channel.submit_soon(request)


class Settlements:
    """Acks, rejects and releases messages without waiting, so that many share one timeout.

    The client batches them, and retries for as long as the process lives. Leases outlast an
    outage, so a late ack still prevents a repeat. If the process ends first, the lease expires.
    """

    def __init__(self, breaker: Breaker) -> None:
        self._breaker = breaker
        self._pending: deque[tuple[Message, BackgroundSettlement, bool]] = deque()
        self._unsent: deque[tuple[Channel, BackgroundSettlement]] = deque()
        self._is_held = False
        self._lock = threading.RLock()

    def hold(self) -> None:
        """Send nothing until `resume` or `wait`."""
        self._is_held = True

    def resume(self) -> None:
        """The client's thread calls this too, so it takes no lock."""
        self._is_held = False
        self._send()

    def add(
        self,
        message: Message,
        verb: int,
        reason: str = "",
        *,
        sends: bool = True,
        warns: bool = True,
    ) -> BackgroundSettlement:
        """Without `sends`, the caller must pass the result to `flush`. `warns` of a refusal."""
        channel = message._channel
        channel.attach()
        request = BackgroundSettlement(message._lease, message._row(verb, 0, reason))
        message._mark_settled()
        with self._lock:
            self._pending.append((message, request, warns))
            if sends:
                self._unsent.append((channel, request))
            if not self._is_held:
                self._send()
        self._collect()
        if len(self._pending) >= SETTLING_MAX:
            self.wait()
        return request

    def release(self, messages: Iterable[Message]) -> None:
        for message in messages:
            self.add(message, RELEASE)

    def flush(self, thread: LoopThread, *requests: BackgroundSettlement) -> None:
        """Wait until these and all others have left this process, but not for the responses."""
        with self._lock:
            self._send()
        thread.send(*requests)

    def wait(self) -> None:
        """Wait until all are stored, for at most one timeout, and not during an outage."""
        with self._lock:
            # Not only those at the head: one queue's partition may be down while others work.
            done = [request.is_done for _, request, _ in self._pending]
            ordered = sorted(zip(done, self._pending, strict=True), key=lambda each: not each[0])
            self._pending = deque(entry for _, entry in ordered)
            self._collect()
            self._send()
            pending = list(self._pending)
        if pending and not self._breaker.is_open:
            with contextlib.suppress(CoterieError):  # the client has closed
                if not _Completion(pending[0][0]._channel).wait([one[1] for one in pending]):
                    self._breaker.open("an acknowledgement was not confirmed in time")
            self._collect()

    def _send(self) -> None:
        with contextlib.suppress(IndexError):  # another thread took the last one
            while self._unsent:
                channel, request = self._unsent.popleft()
                channel.join_soon(request)

    def _collect(self) -> None:
        with self._lock:
            while self._pending and self._pending[0][1].is_done:
                message, request, warns = self._pending.popleft()
                if warns and type(request.result) is Failure:
                    logger.warning("%r was not settled: %s", message, request.result.text)


class _Completion:
    """Blocks a thread or greenlet until earlier requests have responses."""

    def __init__(self, channel: Channel) -> None:
        self._impl = self
        self._channel = channel

    async def _wait(self, requests: list[BackgroundSettlement]) -> bool:
        """Return False if the cluster did not answer in time."""
        driver = self._channel.driver
        done = await self._channel.run(
            partial(
                driver.until,
                lambda: all(request.is_done for request in requests),
                driver.settings.timeout,
            )
        )
        return done and not any(isinstance(one.result, CoterieError) for one in requests)

    wait = blocking(_wait)


class Wakeup:
    """A socket that becomes readable when there is something to deliver."""

    def __init__(self) -> None:
        self._open()

    def _open(self) -> None:
        self._pid = os.getpid()
        self.socket, self._writer = socket.socketpair()
        self._writer.setblocking(False)

    def reopen_if_inherited(self) -> None:
        """uWSGI's workers inherit kombu's pool, and would take each other's wake-ups."""
        if self._pid != os.getpid():
            self.close()
            self._open()

    def set(self) -> None:
        try:
            self._writer.send(b"\0")
        except OSError as error:  # full or closed
            reraise_if_from_signal(error)

    def wait(self, timeout: float | None) -> None:
        if timeout != self.socket.gettimeout():
            self.socket.settimeout(timeout)
        try:
            self.socket.recv(4096)
        except (BlockingIOError, TimeoutError) as error:
            reraise_if_from_signal(error)

    def close(self) -> None:
        self.socket.close()
        self._writer.close()
