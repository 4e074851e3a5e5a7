"""Moves a group's time on for a third-party plugin, when the plugin needs it.

A machine knows only the time of the last entry, which stands still in a quiet group. A read must
not use the leader's clock instead: the next leader's may be behind, and an expired item would
return. So a read that depends on the time first commits an empty entry. Other reads write nothing.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from ..hooks import MachineHooks, has_hook
from ..plugin import CONTROL, FOREVER, GroupId, Internal, Moment, Port
from ..replica.replica import Replica
from .instance import OnFault
from .replica_plugins import plugins_of

STALE_US = 20_000
"""How old a time a read may see. `is_overdue` is exact."""

PAUSE_S = 0.02
"""Between a group's timed operations, so that close deadlines share an entry."""

STUCK_PAUSE_S = 1.0
"""The pause after one that changed neither the next time nor the machine's size."""

TICK_US = 5_000_000
"""Group 0 restarts from the time of its last entry, so it writes one while a deadline is ahead."""


class NeedsTime(BaseException):
    """Abandons a query. It must pass the plugin's own `except Exception`."""


class WatchedMoment:
    """A `Moment` that is `lag_us` old, and raises `NeedsTime` where that matters."""

    __slots__ = ("_lag_us", "_moment")

    def __init__(self, moment: Moment, lag_us: int) -> None:
        self._moment = moment
        self._lag_us = lag_us

    def __getattr__(self, name: str) -> Any:
        if name in ("time_us", "real_time_us") and self._lag_us > STALE_US:
            raise NeedsTime
        return getattr(self._moment, name)

    def is_overdue(self, deadline_us: int) -> bool:
        if not self._moment.is_overdue(deadline_us - self._lag_us):
            return False
        if not self._moment.is_overdue(deadline_us):
            raise NeedsTime
        return True


class TimedOperations:
    """Says when to propose the `next_internal()` of a plugin's machines, one at a time each."""

    def __init__(
        self, plugin: str, port: Port, replicas: Mapping[GroupId, Replica], on_fault: OnFault
    ) -> None:
        self._on_fault = on_fault
        self._plugin = plugin
        self._port = port
        self._replicas = replicas
        self._paused_until_s: dict[GroupId, float] = {}
        self._last: dict[GroupId, tuple[int, int]] = {}

    def deadline(self) -> float:
        return min([at_s for at_s, *_ in self._upcoming()], default=FOREVER)

    def take_due(self) -> list[tuple[GroupId, list[Internal], float]]:
        """Each batch comes with the pause to pass to `on_finished`."""
        due = []
        for at_s, group, operations, progress in self._upcoming():
            if at_s <= self._port.now():
                is_stuck = self._last.get(group) == progress
                self._last[group] = progress
                self._paused_until_s[group] = FOREVER
                due.append((group, operations, STUCK_PAUSE_S if is_stuck else PAUSE_S))
        return due

    def on_finished(self, group: GroupId, pause_s: float) -> None:
        self._paused_until_s[group] = self._port.now() + pause_s

    def _upcoming(self) -> list[tuple[float, GroupId, list[Internal], tuple[int, int]]]:
        port = self._port
        upcoming = []
        for group, replica in self._replicas.items():
            if port.leader(group)[0] != port.node:
                continue
            machine = plugins_of(replica).machine(self._plugin)
            try:
                has_deadlines = has_hook(machine, MachineHooks.next_internal)
                found = machine.next_internal() if has_deadlines else None
                if found is not None:
                    at_us = found[0]
                    operations = [found[1]]
                    if group == CONTROL and at_us > replica.time_us + TICK_US:
                        at_us = replica.time_us + TICK_US
                        operations = []
                    left_s = max(0, at_us - port.real_time_us(group)) / 1e6
                    at_s = max(port.now() + left_s, self._paused_until_s.get(group, 0.0))
                    size = machine.size() if at_s <= port.now() else 0
                    upcoming.append((at_s, group, operations, (at_us, size)))
            except BaseException as error:
                self._on_fault(self._plugin, "next_internal", error)
        return upcoming
