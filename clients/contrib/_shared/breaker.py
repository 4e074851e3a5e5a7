"""A circuit breaker, so that the timeouts of an outage do not add up.

Each call to a cluster that is down waits for the client's timeout. A few requests would occupy
every worker of a site, and a Celery worker would wait once for each step of its shutdown.
The breaker opens when a call has timed out, which a failover does not cause. While it is open,
calls fail at once. Probes run on the client's loop and close it on the first response, so no
call has to wait to find out.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from typing import ParamSpec, TypeAlias, TypeVar

from ...errors import NO_RESPONSE_ERRORS, CoterieError, Unavailable
from ...runtime import forks
from ...runtime.channel import Channel, on_loop
from ...runtime.clock import now
from ...runtime.sync_api import blocking

P = ParamSpec("P")
T = TypeVar("T")
Probe: TypeAlias = Callable[[], Awaitable[object]]

TIMED_OUT = 0.9
"""A call that failed after this share of the client's timeout counts as timed out."""

GRACE_S = 0.5
"""Calls wait this long for new probes, because the timeout may have concerned one partition."""

PROBE_PAUSE_S = 0.1


class Breaker:
    """Guards the calls to `subject`.

    A timeout opens it. If there is an `on_timeout`, that must do so instead. After `open_s` the
    breaker closes without a response, and the next call waits in full.
    """

    def __init__(
        self,
        channel: Channel,
        subject: str,
        probes: Sequence[Probe],
        on_timeout: Callable[[str], None] | None = None,
        open_s: float | None = None,
    ) -> None:
        self._impl, self._channel = self, channel  # for `blocking` and `on_loop`
        self._subject = subject
        self._probes = probes
        self._on_timeout = on_timeout or self.open
        self._open_s = open_s
        self._timed_out_s = TIMED_OUT * channel.driver.settings.timeout
        self.after_fork()
        forks.register(self)

    def after_fork(self) -> None:
        self._probing: asyncio.Task[None] | None = None
        self._opened_at = 0.0
        self.cause: str | None = None
        """The error that opened the breaker, or None while it is closed."""

    @property
    def is_open(self) -> bool:
        return self.cause is not None

    def call(self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
        """Do `check`, and call `function` as under `watch`, which would slow a near cache's hit."""
        if self.cause is not None:
            self.check()
        started = now()
        try:
            return function(*args, **kwargs)
        except NO_RESPONSE_ERRORS as error:
            if self._has_timed_out(started):
                self._on_timeout(str(error))
            raise

    def check(self, grace: bool = True) -> None:
        """Raise `Unavailable` if the breaker is open. With `grace`, first wait for new probes."""
        forks.check()
        while (cause := self.cause) is not None:
            if not grace or now() >= self._opened_at + GRACE_S:
                raise Unavailable(
                    f"{self._subject} is down, so the call was not sent. Calls resume when the "
                    f"cluster responds. The first error was: {cause}"
                )
            time.sleep(0.005)

    @contextlib.contextmanager
    def watch(self, on_loop: bool = False) -> Iterator[None]:
        """Open if the block times out. Pass `on_loop` if it runs on the client's loop."""
        started = now()
        try:
            yield
        except NO_RESPONSE_ERRORS as error:
            if self._has_timed_out(started):
                (self._start_probes if on_loop else self._on_timeout)(str(error))
            raise

    def _has_timed_out(self, started: float) -> bool:
        return now() - started >= self._timed_out_s

    @on_loop()
    async def _open(self, cause: str) -> None:
        self._start_probes(cause)

    open = blocking(_open)

    def _start_probes(self, cause: str) -> None:
        if self._probing is None:
            self._opened_at, self.cause = now(), cause
            self._probing = asyncio.create_task(self._close_on_response())

    async def _close_on_response(self) -> None:
        tasks = [asyncio.create_task(_until_response(probe)) for probe in self._probes]
        try:
            await asyncio.wait(tasks, timeout=self._open_s, return_when=asyncio.FIRST_COMPLETED)
        finally:
            self._probing = self.cause = None
            for task in tasks:
                task.cancel()


async def _until_response(probe: Probe) -> None:
    while True:
        try:
            await probe()
        except NO_RESPONSE_ERRORS:
            await asyncio.sleep(PROBE_PAUSE_S)
            continue
        except CoterieError:
            pass  # a refusal is a response too, and the next call reports it
        return
