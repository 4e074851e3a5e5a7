"""A circuit breaker for the calls of a web process.

Each call to a cluster that is down waits for the client's timeout, so a few requests would occupy
every worker of a site. The breaker opens when a call has timed out, which a failover does not
cause. While it is open, calls fail at once. Probes run on the client's loop and close it on the
first response, so no request has to wait to find out.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Sequence
from typing import ParamSpec, TypeAlias, TypeVar

from ..errors import NO_RESPONSE_ERRORS, CoterieError, Unavailable
from ..runtime import forks
from ..runtime.channel import Channel, on_loop
from ..runtime.clock import now
from ..runtime.sync_api import blocking

P = ParamSpec("P")
T = TypeVar("T")
Probe: TypeAlias = Callable[[], Awaitable[object]]

TIMED_OUT = 0.9
"""A call that failed after this share of the client's timeout counts as timed out."""

GRACE_S = 0.5
"""Calls wait this long for new probes, because the timeout may have concerned one partition."""

PROBE_PAUSE_S = 0.1


class Breaker:
    """Guards the calls to `subject`. It reports a timeout to `on_timeout`, which should open it."""

    def __init__(
        self,
        channel: Channel,
        subject: str,
        probes: Sequence[Probe],
        on_timeout: Callable[[str], None],
    ) -> None:
        self._impl, self._channel = self, channel  # for `blocking` and `on_loop`
        self._subject = subject
        self._probes = probes
        self._on_timeout = on_timeout
        self._timed_out_s = TIMED_OUT * channel.driver.settings.timeout
        self.after_fork()
        forks.register(self)

    def after_fork(self) -> None:
        self._probing: asyncio.Task[None] | None = None
        self._opened_at = 0.0
        self.cause: str | None = None
        """The error that opened the breaker, or None while it is closed."""

    def call(self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
        """Call `function`, or raise `Unavailable` if the breaker is open."""
        if self.cause is not None:
            self._refuse()
        started = now()
        try:
            return function(*args, **kwargs)
        except NO_RESPONSE_ERRORS as error:
            if now() - started >= self._timed_out_s:
                self._on_timeout(str(error))
            raise

    def _refuse(self) -> None:
        forks.check()
        while (cause := self.cause) is not None:
            if now() >= self._opened_at + GRACE_S:
                raise Unavailable(
                    f"{self._subject} is down, so the call was not sent. Calls resume when the "
                    f"cluster responds. The first error was: {cause}"
                )
            time.sleep(0.005)

    @on_loop()
    async def _open(self, cause: str) -> None:
        if self._probing is None:
            self._opened_at, self.cause = now(), cause
            self._probing = asyncio.create_task(self._close_on_response())

    open = blocking(_open)

    async def _close_on_response(self) -> None:
        tasks = [asyncio.create_task(_until_response(probe)) for probe in self._probes]
        try:
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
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
