"""A departure from the paper: every entry carries a time, so that replicas agree on what is due.

*Log time* follows the leader's monotonic clock, and stands still while there is no running leader.
The leader of a partition also counts the time that was skipped, which `raft/timing/clocks.py`
confirms and records in a *mark*.
"""

from __future__ import annotations

from ....plugin import FOREVER
from ...settings import Settings

OUTAGE_MAX_US = 1 << 52
"""What a new leader may have skipped: more than a century."""


class LogClock:
    """Only partitions count outages. Group 0 uses log time alone."""

    def __init__(self, time_us: int, settings: Settings, counts_outages: bool) -> None:
        self.time_us = time_us
        self.term = 0
        """The term of the leader that `time_us` came from."""
        self.clock_us = 0
        """On a leader, the monotonic clock when `time_us` last moved."""
        self.step_us = settings.time_step_us
        self.offset_us = 0
        """While hibernating as a follower, our log time minus the leader's clock."""
        self.skipped_us = 0
        """The most that log time has missed since the last mark."""
        self.outage_us = 0
        """The total of the last mark, applied or not."""
        self.stall_us = int(settings.election_timeout_max_s * 1e6)
        """A longer stall holds up reads."""
        self.deferred_mark: float = 0
        """Reads wait for a mark that a transfer deferred: its index, FOREVER until it has one."""
        self._counts_outages = counts_outages

    # --- on a follower ---

    def observe(self, term: int, time_us: int) -> None:
        """Adopt the log time sent by the leader of `term`."""
        if term > self.term:
            self.term = term
            self.time_us = time_us
        elif time_us > self.time_us:
            self.time_us = time_us

    def on_snapshot(self, time_us: int) -> None:
        self.time_us = max(self.time_us, time_us)

    def hibernate(self, time_us: int, leader_clock_us: int) -> None:
        self.offset_us = time_us - leader_clock_us

    # --- on a leader ---

    def take_over(self, term: int, last_term: int, last_us: int, now_us: int) -> None:
        """Choose the log time from which a new leader continues, given its last entry.

        A heartbeat's time is used only if its sender also wrote our last entry. Another leader may
        have counted further ahead, and using its time would expire our entries' deadlines early.
        """
        if self.term != last_term or last_us > self.time_us:
            self.time_us = last_us
        self.term = term
        self.clock_us = now_us
        self._skip(OUTAGE_MAX_US)

    def advance(self, now_us: int, rest_end_us: int) -> None:
        """Move with the clock, by at most `step_us` after `Turn.rest_end_us` or the last call."""
        step_us = now_us - self.clock_us
        if step_us > self.step_us:
            stalled_us = now_us - max(self.clock_us, rest_end_us)
            skipped_us = max(0, stalled_us - self.step_us)
            self._skip(skipped_us)
            step_us -= skipped_us
        self.clock_us = now_us
        self.time_us += step_us

    def stand_still(self, now_us: int) -> None:
        """Count the time until `now_us` as an outage."""
        self._skip(now_us - self.clock_us)
        self.clock_us = now_us

    def _skip(self, time_us: int) -> None:
        if self._counts_outages:
            self.skipped_us += time_us

    def step_down(self) -> None:
        self.skipped_us = 0
        self.deferred_mark = 0

    # --- outages ---

    def continue_from_mark(self, outage_us: int) -> None:
        self.outage_us = outage_us

    def require_mark(self) -> None:
        self.skipped_us = self.skipped_us or 1

    def settle_outage(self, missed_us: int) -> None:
        """Replace the skipped time by what a majority has confirmed of it."""
        self.outage_us += missed_us
        self.skipped_us = 0

    def defer_mark(self) -> None:
        self.deferred_mark = FOREVER

    def on_mark_appended(self, index: int) -> None:
        self.deferred_mark = min(self.deferred_mark, index)
