"""Detects a connection whose bytes are accepted but never arrive, as behind a stuck proxy.

TCP keepalive cannot, because the proxy answers it. So a connection that has sent something must
also receive something. One that sends nothing is not watched, and costs no timer and no traffic.

Where the kernel does not count received bytes, a large response on a slow link looks like silence.
There the limit doubles each time it is reached, until the largest response fits.

The time for a large frame is only a guess, and must not cost a client its session or a call.
So a connection that shows no progress for half of the time that was left counts as silent anyway.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable

from ..connections.loop_socket import LoopSocket
from ..frame import PEER_FRAME_BYTES
from ..timers import Timer, call_later, monotonic
from ..zeromq.monitor import Monitor
from ..zeromq.tcp_info import bytes_acked, bytes_read, bytes_written

CHECK_S = 0.5
PROBE_S = 2.0
SILENCE_S = 5.0

SLOWEST_BYTES_PER_S = 100_000
"""A large frame extends the limit by the time that it takes to send at this rate."""

SMALL_BYTES = 16_384
"""Frames up to this size get no extension."""

TRANSIT_MAX_S = 60.0
"""How long a large frame may count as still in transit behind other large frames."""


class Watchdog:
    """Calls `on_silent` if nothing is received for `SILENCE_S` after a send. Before that it calls
    `probe`, which should send a request that is sure to get a response. `patience` scales both.

    `check_s` is the resolution of these times, by default `CHECK_S`. Each check that finds the
    connection silent calls `on_late` with the seconds of silence. `time_left_s` says how soon the
    owner needs a response.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        socket: LoopSocket | None,
        on_silent: Callable[[], None],
        probe: Callable[[], None] = lambda: None,
        response_bytes_max: int = PEER_FRAME_BYTES,
        patience: float = 1.0,
        check_s: float | None = None,
        on_late: Callable[[float], None] = lambda _: None,
        time_left_s: Callable[[], float] = lambda: math.inf,
    ) -> None:
        self._loop, self._socket, self._on_silent, self._probe = loop, socket, on_silent, probe
        self._probe_s, self._silence_s = patience * PROBE_S, patience * SILENCE_S
        self._silence_max_s = SILENCE_S + response_bytes_max / SLOWEST_BYTES_PER_S
        self._uncounted_s = 0.0
        """The time allowed for a large response, where the kernel does not count its bytes."""
        self._on_late, self._time_left_s = on_late, time_left_s
        self._stalled_s = 0.0
        """How much of a large frame's time has passed since the last progress."""
        self.is_overdue = False
        self._bytes_acked = self._bytes_unacked = 0
        self._uploaded = self._uploaded_at_check = 0
        """The bytes that were acknowledged out of a backlog."""
        self._has_probed = False
        self._check_s = check_s or CHECK_S
        self._counts_bytes = response_bytes_max > 0
        self._timer: Timer | None = None
        self._waiting = False
        """Whether something was sent after the last frame was received."""
        self._extension_s = self._in_transit_until = 0.0
        """For the largest frame that may be in transit. A response does not end the extension,
        because it may belong to an earlier request."""
        self._checks = 0
        """Silent checks in a row. Unlike a clock, this ignores a stall of our own process."""
        self._bytes_read = 0
        self._monitor: Monitor | None = None
        """Identifies the connection that was sent on."""

    def watch(self, socket: LoopSocket | None) -> None:
        """Start over with another socket."""
        self._socket = socket
        self.on_received()

    def on_sent(self, size: int) -> None:
        if size > SMALL_BYTES:
            self._extend(size / SLOWEST_BYTES_PER_S)
        if not self._waiting and self._socket is not None:
            self._waiting, self._monitor = True, self._socket.monitor
            if self._timer is None:
                self._timer = call_later(self._loop, self._check_s, self._check)

    def on_received(self) -> None:
        self._waiting, self._checks, self._has_probed = False, 0, False
        self._stalled_s, self.is_overdue = 0.0, False

    def on_relay_progress(self) -> None:
        self._in_transit_until = max(self._in_transit_until, monotonic() + PROBE_S)

    def is_in_transit(self) -> bool:
        """Whether a large frame may still be on its way."""
        return monotonic() < self._in_transit_until

    def on_given_up(self) -> None:
        """The connection is replaced for its silence, which may have been a large response."""
        if not self._bytes_read:
            limit_s = min(2 * (self._silence_s + self._uncounted_s), self._silence_max_s)
            self._uncounted_s = limit_s - self._silence_s

    def probe(self) -> None:
        """Probe now, unless this silence has had its probe."""
        if self._waiting and not self._has_probed:
            self._has_probed = True
            self._probe()

    def is_silent(self) -> bool:
        """Whether a response has been missing for a check, beyond a large frame's time."""
        return self.is_overdue or self._silent_s() > 0

    def _silent_s(self) -> float:
        return self._checks * self._check_s - self._extension_s - self._uncounted_s

    def close(self) -> None:
        """Stop the timer, until the next send after `on_received`."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _extend(self, seconds: float) -> None:
        now = monotonic()
        self._extension_s = max(self._extension_s, seconds)
        until = max(now, self._in_transit_until) + seconds
        self._in_transit_until = min(until, now + TRANSIT_MAX_S)

    def _check(self) -> None:
        self._timer = None
        socket = self._socket
        if socket is None or not socket.connected or socket.monitor is not self._monitor:
            self.on_received()
            return
        if not self._waiting:
            return
        if not self._checks and not self.is_in_transit():
            self._extension_s = 0.0
        is_uploading = self._is_uploading(socket)
        self._checks = 0 if self._has_input(socket) or is_uploading else self._checks + 1
        if self._silent_s() >= self._silence_s:
            self.on_given_up()
            self.on_received()
            self._on_silent()
            return
        self._timer = call_later(self._loop, self._check_s, self._check)
        if self._checks == round(self._probe_s / self._check_s):
            self.probe()
        if self._extension_s or self._uncounted_s:
            has_progress = not self._checks
            self._stalled_s = 0.0 if has_progress else self._stalled_s + self._check_s
            self.is_overdue = not has_progress and self._stalled_s >= self._time_left_s()
        if self.is_silent():
            self._on_late(self._stalled_s if self.is_overdue else self._silent_s())

    def bytes_moved(self) -> int:
        """A count that rises while input arrives or a backlog drains, where the kernel tells."""
        if self._socket is None:
            return 0
        self._count_upload(self._socket)
        return self._uploaded + sum(map(bytes_read, self._socket.monitor.connections()))

    def bytes_uploaded(self) -> int:
        """The backlog's part of the last `bytes_moved`."""
        return self._uploaded

    def _is_uploading(self, socket: LoopSocket) -> bool:
        self._count_upload(socket)
        before, self._uploaded_at_check = self._uploaded_at_check, self._uploaded
        return self._uploaded > before

    def _count_upload(self, socket: LoopSocket) -> None:
        """Only a backlog counts. A stuck proxy acknowledges bytes too, but at once or never."""
        acked, had_backlog = self._bytes_acked, self._bytes_unacked > SMALL_BYTES
        connections = socket.monitor.connections()
        self._bytes_acked = sum(map(bytes_acked, connections))
        self._bytes_unacked = sum(map(bytes_written, connections)) - self._bytes_acked
        if had_backlog:
            self._uploaded += max(0, self._bytes_acked - acked)

    def _has_input(self, socket: LoopSocket) -> bool:
        """Whether a message waits to be read, or a part of one has arrived."""
        before = self._bytes_read
        if self._counts_bytes:
            self._bytes_read = sum(map(bytes_read, socket.monitor.connections()))
        return socket.poll_outside_turn() or self._bytes_read != before
