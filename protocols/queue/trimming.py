"""Frees the empty containers of the queues that have become idle, on every replica.

A queue could free each container as it empties. But one whose workers keep up would then build it
again for every message. Only queues that have changed are visited, and the timer ends with them.
"""

from __future__ import annotations

from collections import defaultdict

from ..plugin import FOREVER, GroupId, Port
from .state.queue import BETWEEN_JOBS_US
from .state.records import STEP
from .state.table import QueueTable

IDLE_S = BETWEEN_JOBS_US / 1e6
"""A queue is trimmed after a whole period of this length without a change."""


class Trimmer:
    """Keeps the names of the queues that changed in this period, and in the one before."""

    def __init__(self) -> None:
        self.due_at = FOREVER
        self._recent: defaultdict[GroupId, dict[str, None]] = defaultdict(dict)
        self._earlier: dict[GroupId, dict[str, None]] = {}

    def on_changed(self, group: GroupId, names: dict[str, None], port: Port) -> None:
        if self.due_at == FOREVER:
            self.due_at = port.now() + IDLE_S
        self._recent[group].update(names)

    def step(self, port: Port) -> None:
        """Trim some queues of one partition. After the last, begin the next period."""
        if self._earlier:
            group, names = self._earlier.popitem()
            if group in port.groups():
                self._trim(port, group, names)
        if not self._earlier:
            self._earlier, self._recent = self._recent, defaultdict(dict)
            self.due_at = port.now() + IDLE_S if self._earlier else FOREVER

    def _trim(self, port: Port, group: GroupId, names: dict[str, None]) -> None:
        table, recent = port.machine(group), self._recent.get(group, ())
        assert isinstance(table, QueueTable)
        for _ in range(min(STEP, len(names))):
            name, _ = names.popitem()
            if name in table.queues and name not in recent and name not in table.dirty:
                table.queues[name].trim()
        if names:
            self._earlier[group] = names
