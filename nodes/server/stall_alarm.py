"""Logs where a node is stuck, as in a plugin's code that never returns. It interrupts nothing.

The event loop postpones an alarm every two seconds, so a turn does no work for this.
A thread could not do the job: it needs a private API to see the main thread's stack, and it never
runs while a regular expression holds the GIL. A signal handler has neither problem.

Some C code lets no handler run. A second alarm, on CPU time, then has `faulthandler` write the
stack. Neither alarm reports a process that was only paused.
"""

from __future__ import annotations

import asyncio
import faulthandler
import logging
import signal
import sys
import traceback
from types import FrameType

from ...bus.timers import until_next_period
from ...protocols.plugin_hosting.running_code import plugin_that_runs
from ..monitoring import logs
from ..system import monotonic_s

PERIOD_S = 2.0
"""Between two postponements, and between two alarms once they have begun."""

FIRST_ALARM_S = 5.0
REPEAT_S = 60.0
C_CODE_CPU_S = 15.0
FRAMES_MAX = 12

STUCK = "stuck"
"""The event in a node's log."""


class StallAlarm:
    """Watches the main thread while it is used as a context manager."""

    def __init__(self) -> None:
        self._is_serving = False
        self._postponed_at = 0.0
        self._alarms = 0
        self._report_at = 0.0
        self._is_watching = False

    def __enter__(self) -> StallAlarm:
        signal.signal(signal.SIGALRM, self._on_alarm)
        if sys.__stderr__ is None:
            signal.signal(signal.SIGVTALRM, signal.SIG_IGN)
        else:
            faulthandler.register(signal.SIGVTALRM, sys.__stderr__, all_threads=True)
        self._is_watching = True
        self._postpone()
        return self

    def __exit__(self, *_: object) -> None:
        self._is_watching = False
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.setitimer(signal.ITIMER_VIRTUAL, 0)

    def watch(self, loop: asyncio.AbstractEventLoop) -> None:
        """Postpone the alarms for as long as the loop runs. Call it once the node has loaded."""
        if not self._is_watching:  # An alarm during the interpreter's exit would kill the process.
            return
        self._is_serving = True
        self._postpone()
        loop.call_later(until_next_period(loop, PERIOD_S), self.watch, loop)

    def _postpone(self) -> None:
        self._postponed_at = monotonic_s()
        self._alarms = 0
        signal.setitimer(signal.ITIMER_REAL, FIRST_ALARM_S, PERIOD_S)
        signal.setitimer(signal.ITIMER_VIRTUAL, C_CODE_CPU_S)

    def _on_alarm(self, number: int, frame: FrameType | None) -> None:
        if not self._is_watching:
            return
        signal.setitimer(signal.ITIMER_VIRTUAL, C_CODE_CPU_S)
        self._alarms += 1
        now = monotonic_s()
        # One alarm also comes at the end of a pause.
        if self._alarms < 2 or now < self._report_at or frame is None:
            return
        frames = list(traceback.walk_stack(frame))
        plugin = plugin_that_runs(one for one, _ in frames)
        if plugin is None and not self._is_serving:  # A start takes long if there is much data.
            return
        self._report_at = now + REPEAT_S
        _report(plugin, now - self._postponed_at, frames[:FRAMES_MAX])


def _report(plugin: str | None, seconds: float, frames: list[tuple[FrameType, int]]) -> None:
    if plugin is None:
        reason = f"the node has been busy with one step for about {seconds:.0f} s"
    else:
        reason = (
            f"the node has been busy for about {seconds:.0f} s, and is in the code of the plugin"
            f" {plugin!r}. If this repeats, see 'A plugin never returns' in docs/runbook.md"
        )
    places = (f"{one.f_code.co_name} ({one.f_code.co_filename}:{line})" for one, line in frames)
    logs.log(logs.error, STUCK, reason=reason, where=", called by ".join(places))
    for handler in logging.getLogger().handlers:
        handler.flush()  # The stuck code may never give the log's thread the GIL.
