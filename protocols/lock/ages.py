"""Dates lock operations by their number. Local to a node, and not part of snapshots."""

from __future__ import annotations

from bisect import bisect_right
from itertools import pairwise
from operator import itemgetter

from ..plugin import Moment

RESOLUTION_US = 500_000
MARKS_MAX = 4_000


class Ages:
    """Samples (operation number, log time), so that no claim needs a timestamp of its own."""

    def __init__(self) -> None:
        self.due_us = 0
        self._marks: list[tuple[int, int]] = []

    def mark(self, moment: Moment) -> None:
        now_us = moment.time_us
        if now_us < self.due_us:
            return
        self.due_us = now_us + RESOLUTION_US
        if len(self._marks) >= MARKS_MAX:
            kept = self._marks[:1]
            for mark, (_, next_us) in pairwise(self._marks[1:]):
                # Keep it if the gap that it would leave exceeds 2 % of its age.
                if next_us - kept[-1][1] > (now_us - next_us) // 50:
                    kept.append(mark)
            self._marks = [*kept, self._marks[-1]]
        self._marks.append((moment.number, now_us))

    def age_us(self, number: int, now_us: int) -> tuple[int, bool]:
        """An operation's age, and whether that is only a lower bound: it came in a snapshot."""
        if not self._marks:
            return 0, True
        place = bisect_right(self._marks, number, key=itemgetter(0))
        return max(0, now_us - self._marks[max(0, place - 1)][1]), place == 0
