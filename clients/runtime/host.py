"""What a client takes from its machine: clocks, randomness and connections.

The async API reaches these only through its driver's `Host`, and timers only through its event
loop. So the simulator runs it unchanged, on a host and a loop of its own. Code for threads, forks
and the interpreter's exit uses the real machine directly.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Mapping
from random import Random, SystemRandom
from typing import NamedTuple, Protocol

from ...bus.zeromq.options import RawSocket
from ..core.core import Core
from ..core.sending.window import WindowSizes
from ..terminal import escape_logs
from . import clock
from .connections import Connections, Owner

escape_logs()


class WallClock(Protocol):
    def time_ns(self) -> int: ...


class Transport(Protocol):
    """Carries a core's frames on one event loop. `Connections` is the real one."""

    @property
    def relay_of(self) -> Mapping[str, str]:
        """The relay's address for each endpoint that is relayed."""

    def receive(self, core: Core) -> None:
        """Pass the frames that have arrived to the core."""

    def send(self, core: Core) -> None:
        """Flush the core, and send its frames."""

    def poll(self) -> None:
        """Report input that has arrived during `send`."""

    def secure(self, raw: RawSocket, endpoint: str, /) -> None:
        """Set the keys of a further socket."""

    def close(self) -> None: ...


Connect = Callable[
    [Owner, asyncio.AbstractEventLoop, Callable[[], None], Callable[[str], None]], Transport
]
"""The callbacks report that frames have arrived, and why the nodes refuse the client's keys."""


class Host(NamedTuple):
    """The defaults are the real machine."""

    now: Callable[[], float] = clock.now
    wall: WallClock = time
    random: Random = SystemRandom()
    connect: Connect = Connections
    uses_zeromq: bool = True
    window_sizes: WindowSizes = WindowSizes()
    warn: Callable[[str], None] = logging.getLogger("coterie.client").warning


REAL_HOST = Host()
