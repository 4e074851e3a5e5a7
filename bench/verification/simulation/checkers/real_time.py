"""Checks that a partition's real time never outruns simulated time, so nothing expires early."""

from __future__ import annotations

import math

from .....protocols.records import COMMANDS, NOOP, ClockMark, EntryRecord, GroupId
from ..clock import DRIFT_MAX
from ..violation import Violation
from .shadow import Committed

SLACK_S = 0.1
"""Drift that no clock mark has recorded yet."""


class RealTimeChecker:
    def __init__(self) -> None:
        self._entries: dict[tuple[GroupId, int, int], tuple[float, int, int, bytes]] = {}
        """By group, index and term: simulated time of creation, log time, kind and clock mark."""

    def written(self, now: float, record: EntryRecord) -> None:
        entry = record.entry
        facts = (now, entry.time_us, entry.kind, entry.payload if entry.kind == NOOP else b"")
        self._entries.setdefault((record.group, entry.index, entry.term), facts)

    def verify(self, committed: Committed) -> None:
        for group, slots in committed.items():
            outage_us, least_ahead_s = 0, math.inf
            for index, (slot, _) in enumerate(slots, 1):
                now, time_us, kind, mark = self._entries[group, index, slot.term]
                if mark:
                    outage_us = ClockMark.decode(mark).outage_us
                ahead_s = (time_us + outage_us) / 1e6 - now * (1 + DRIFT_MAX)
                early_s = ahead_s - least_ahead_s
                if outage_us and early_s > SLACK_S:
                    raise Violation(f"entry {index} of group {group} expires {early_s:g} s early")
                if kind == COMMANDS:  # it may start a TTL
                    least_ahead_s = min(least_ahead_s, ahead_s)
