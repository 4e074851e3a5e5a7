"""Limits the votes of a restarted replica, whose disk may be an older copy of itself.

Such a replica has forgotten votes and acknowledgements, and cannot tell. Its vote could elect a
leader that lacks committed entries. So until a leader has caught it up, it first learns the logs
of the other voters from their vote requests, and supports only the most up-to-date one.

It gives up only on voters that are unreachable. Otherwise a bare majority could never restart.

- For a voter that it has not heard from, it waits for a grace period.
- For a voter that showed a longer log, it waits until that voter has been silent for as many of
  the longest election timeouts. A candidate with a slow disk backs off that far.
- With proof of a rollback, it waits without limit for a majority of the others. A restart discards
  the proof.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from ....records import NodeId
from ...settings import Settings

Position = tuple[int, int]
"""(term, index) of a log's last entry. Greater is more up to date."""


class _CandidateLog(NamedTuple):
    log: Position
    at_s: float


class VoteGuard:
    """Times are on the guard's own clock, which leaves out pauses of this process."""

    def __init__(self, settings: Settings) -> None:
        self.rolled_back = False
        self._grace_s = settings.restart_grace_s
        self._silence_s = settings.longer_log_wait_s
        self._logs: dict[NodeId, Position] = {}  # the latest ones, since the last leader
        self._longest: dict[NodeId, _CandidateLog] = {}
        self._waiting_since_s: float | None = None
        self._clock_s = 0.0
        self._ticked_at: float | None = None

    def tick(self, now: float, step_max_s: float) -> None:
        """Advance the clock. A paused process hears nobody, so a longer step counts in part."""
        if self._ticked_at is not None:
            self._clock_s += min(now - self._ticked_at, step_max_s)
        self._ticked_at = now

    def on_leader(self) -> None:
        """A leader is alive, so the logs may grow, and must be learned again."""
        self._logs.clear()
        self._waiting_since_s = None

    def on_candidate(self, node: NodeId, log: Position) -> None:
        self._logs[node] = log
        # A delayed request shows an earlier log, and must not hide the later one.
        if node not in self._longest or log >= self._longest[node].log:
            self._longest[node] = _CandidateLog(log, self._clock_s)

    def holders_beyond(self, log: Position) -> list[NodeId]:
        """The nodes that recently showed a log more up to date than `log`."""
        return [
            node
            for node, shown in self._longest.items()
            if shown.log > log and self._clock_s < shown.at_s + self._silence_s
        ]

    def permits(self, log: Position, others: Sequence[NodeId] | None) -> bool:
        """Whether to support a candidate with `log`. `others` are the other voters, if known."""
        if self._waiting_since_s is None:
            self._waiting_since_s = self._clock_s
        if self.holders_beyond(log):
            return False
        grace_over = self._clock_s >= self._waiting_since_s + self._grace_s
        if grace_over and not self.rolled_back:
            return True
        if others is None or any(shown > log for shown in self._logs.values()):
            return False
        seen = sum(node in self._logs for node in others)
        # A majority of the others meets every past quorum that included this replica. But its
        # members may be rolled back too, so all get the grace.
        return seen == len(others) or (grace_over and 2 * seen > len(others))
