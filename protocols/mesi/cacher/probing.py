"""Tells a cacher's lost fetches from those in a full link, by the rule of `common/resends.py`.

The probe is a lease renewal, which takes the same way as a fetch and finds a new home as it would.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable

from ...common.resends import Probes

PROBES_MAX = 64
"""Unanswered probes to remember, per group."""


class HomeProbes:
    def __init__(self, flowed_at: Callable[[int], float]) -> None:
        self._flowed_at = flowed_at
        self.due: dict[int, None] = {}
        """The groups to probe at the end of the turn."""
        self.unanswered: dict[int, deque[tuple[int, float]]] = {}
        """By group, the number and time of each probe, oldest first."""
        self._sent_at: dict[int, float] = {}
        self._probes: defaultdict[int, Probes] = defaultdict(Probes)

    def request(self, group: int, interval_s: float, now: float) -> float:
        """Probe unless that was done within the interval. Return when the next one is due."""
        if group not in self._sent_at or now >= self._sent_at[group] + interval_s:
            self.due[group], self._sent_at[group] = None, now
        return self._sent_at[group] + interval_s

    def on_sent(self, group: int, number: int, now: float) -> None:
        del self.due[group]
        self.unanswered.setdefault(group, deque(maxlen=PROBES_MAX)).append((number, now))

    def on_response(self, group: int, number: int, now: float) -> bool:
        """Return whether it answers a probe. A home that grants no lease names no `number`."""
        waiting = self.unanswered[group]
        number = number or waiting[0][0]
        sent_at = None
        while waiting and waiting[0][0] <= number:
            _, sent_at = waiting.popleft()
        if not waiting:
            del self.unanswered[group]
        if sent_at is not None:
            self._probes[group].on_response(sent_at, now)
        return sent_at is not None

    def have_overtaken(self, group: int, sent_at: float) -> bool:
        return self._probes[group].have_overtaken(sent_at, self._flowed_at(group))
