"""Wakes the callers that wait for a task's result, through a topic for each task.

An announcement only ends the pause between two reads of the result, and nobody waits for it to be
sent or subscribed to. So if one is lost or refused, the caller's next read finds the result.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections.abc import Callable, Coroutine, Iterator
from dataclasses import dataclass
from functools import lru_cache, partial
from typing import Any

from ....bus.timers import monotonic, timeout
from ...core.records import Call
from ...core.topics.records import PublishRequest
from ...errors import CoterieError, PermissionDenied, unexpected
from ...runtime.channel import Channel, on_loop
from ...runtime.sync_api import blocking
from ...topics import AsyncTopic

logger = logging.getLogger("coterie.celery")

FIRST_PAUSES_S = (0.002, 0.002, 0.004, 0.004, 0.008)
"""A caller subscribes only after these pauses. A read costs less than a subscription or an
announcement, which each need a quorum, so polling finds a short task's result sooner."""

REFUSED_S = 300.0
"""How long a refusal is believed. Asking for each task would fill the nodes' audit log."""

UNHEARD_MAX = 10
PROBE_S = 0.5
"""Nobody waits for most results, and announcing one costs half as much as storing it. So after
`UNHEARD_MAX` announcements without a listener, a kind of task gets only one in this time."""
DOUBLINGS_MAX = 4
"""That time doubles with each further one, or a lightly loaded process would announce them all."""
KINDS_MAX = 1_000


@dataclass
class _Audience:
    """Whether anyone waits for the results of the tasks with one name."""

    unheard: int = 0
    announced_at: float = 0.0


class Announcements:
    """One per client."""

    def __init__(self, channel: Channel) -> None:
        self._channel = channel
        self._refused_until = 0.0
        self._audience_of = lru_cache(KINDS_MAX)(lambda task_name: _Audience())

    def announce(self, topic: str, task_name: str | None) -> None:
        audience, now = self._audience_of(task_name), monotonic()
        pause_s = PROBE_S * 2 ** min(audience.unheard - UNHEARD_MAX, DOUBLINGS_MAX)
        is_wanted = audience.unheard < UNHEARD_MAX or now >= audience.announced_at + pause_s
        if is_wanted and now >= self._refused_until:
            audience.announced_at = now
            on_sent = partial(self._on_sent, audience)
            self._channel.submit_soon(PublishRequest(topic=topic, body=b"", done=on_sent))

    @contextlib.contextmanager
    def listening(self, topic: str) -> Iterator[Callable[[float], None]]:
        """Yield a function like `time.sleep`, which returns early if the result may be new."""
        listener = _Listener(self._channel, lambda wake: self._listen(topic, wake))
        try:
            yield listener.pause
        finally:
            listener.close()

    async def _listen(self, topic: str, wake: Callable[[], None]) -> None:
        if monotonic() < self._refused_until:
            return
        try:
            async with AsyncTopic(self._channel.driver, topic).subscribe(max_length=1) as messages:
                wake()  # The result may have come before the subscription.
                async for _ in messages:
                    wake()
        except CoterieError as error:
            self._on_error(error)

    def _on_sent(self, audience: _Audience, call: Call) -> None:
        if isinstance(call.result, int):
            audience.unheard = 0 if call.result else audience.unheard + 1
        else:
            self._on_error(unexpected(call.result))

    def _on_error(self, error: BaseException) -> None:
        if isinstance(error, PermissionDenied):
            if not self._refused_until:
                logger.info("Results are found only by polling: %s", error)
            self._refused_until = monotonic() + REFUSED_S


class _Listener:
    """Runs `listen(wake)` on the client's loop, from the end of the first pauses until `close`."""

    def __init__(
        self, channel: Channel, listen: Callable[[Callable[[], None]], Coroutine[Any, Any, None]]
    ) -> None:
        self._impl = self  # for `blocking`
        self._channel = channel
        self._listen = listen
        self._woken = asyncio.Event()
        self._task: asyncio.Task[None] | None = None
        self._closed = False
        self._first_pauses = iter(FIRST_PAUSES_S)

    def pause(self, seconds: float) -> None:
        if (short_s := next(self._first_pauses, None)) is not None:
            time.sleep(min(short_s, seconds))
        else:
            self._wait(seconds)

    @on_loop()
    async def _until_woken(self, seconds: float) -> None:
        self._task = self._task or asyncio.create_task(self._listen(self._woken.set))
        if self._closed:  # A signal interrupted the caller before this began.
            self._task.cancel()
        with contextlib.suppress(TimeoutError):
            async with timeout(seconds):
                await self._woken.wait()
        self._woken.clear()

    _wait = blocking(_until_woken)

    def close(self) -> None:
        self._closed = True
        if self._task is not None:
            with contextlib.suppress(RuntimeError):  # the client has closed
                self._task.get_loop().call_soon_threadsafe(self._task.cancel)
