"""Checks `group_concurrency` and `max_rate` against the leases that the replicas hold."""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable

from .....protocols.plugin import Moment
from .....protocols.queue.messages import IDS_PER_OPERATION
from .....protocols.queue.state.queue import Queue
from ..mix import QueueLimits
from ..violation import Violation
from .queues import QueueChecker

POLL_S = 0.02
SECOND_US = 1_000_000


class LimitChecker:
    """Samples one queue, which gets its limits once. It misses leases that end between samples."""

    def __init__(
        self, queues: QueueChecker, name: str, limits: QueueLimits, reach: Callable[[str], None]
    ) -> None:
        self.is_watching = False
        self.is_lifted = False
        """Whether a process has begun to remove the rate."""
        self._queues = queues
        self._name = name
        self._limits = limits
        self._reach = reach
        self._token = self._time_us = 0
        self._had_rate = False
        self._earliest_us: deque[int] = deque(maxlen=limits.per_second + 1)
        """For each of the last leases, the log time of the sample before it."""

    def watch(self) -> None:
        self.is_watching = True
        if latest := self._queues.latest(self._name):
            queue, moment = latest
            self._check_concurrency(queue)
            self._check_rate(queue, moment)
        scheduler = self._queues.scheduler
        scheduler.at(scheduler.awake_s + POLL_S, self.watch)

    def _check_concurrency(self, queue: Queue) -> None:
        groups = Counter(one.row.group for one in queue.store.leased.values() if one.row.group)
        for group, count in groups.most_common(1):
            if count > self._limits.group_concurrency:
                raise Violation(f"{self._name}: the group {group} has {count} leases")
            if count > 1:
                self._reach("group_concurrency")

    def _check_rate(self, queue: Queue, moment: Moment) -> None:
        new = [one.token for one in queue.store.leased.values() if one.token >= self._token]
        time_us, times_us = moment.time_us, self._earliest_us
        for _ in new if self._had_rate and not self.is_lifted else ():
            times_us.append(self._time_us)
            if len(times_us) == times_us.maxlen and time_us - times_us[0] < SECOND_US:
                raise Violation(f"{self._name}: {len(times_us)} leases within a second")
            if len(times_us) == times_us.maxlen and time_us - times_us[0] < 2 * SECOND_US:
                self._reach("rate_limit")
        self._token = (moment.number + 1) * IDS_PER_OPERATION
        self._time_us, self._had_rate = time_us, bool(queue.max_rate)
