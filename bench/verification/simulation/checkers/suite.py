"""The checkers that the workloads of one run share."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence

from .....protocols.errors import Code
from .....protocols.mesi.messages import Settings, WriteBack
from .....protocols.plugin import Failure, Request, Result
from ..mix import COUNTING_CACHES, SCHEDULED_QUEUE, SCHEDULES
from ..node import SimulatedNode
from ..scenario import Scenario
from ..scheduler import Scheduler
from ..store import SimulatedStore
from .base import Checker
from .cache import CacheChecker, NodeCacheChecker
from .cache_keys import CacheKeysChecker
from .counter import CounterChecker
from .counts import CountChecker
from .events import EventChecker
from .job_rules import JobRules
from .locks import LockChecker
from .queue_limits import LimitChecker
from .queues import QueueChecker
from .schedules import ScheduleChecker
from .shadow import Committed
from .strict import StrictChecker
from .topics import TopicChecker


class Checkers:
    def __init__(
        self,
        scenario: Scenario,
        scheduler: Scheduler,
        nodes: Mapping[str, SimulatedNode],
        store: SimulatedStore | None,
        committed: Committed,
    ) -> None:
        self._scheduler = scheduler
        count = scenario.drawn.groups - 1
        self.reached: set[str] = set()
        """The names of the `PATHS` that the run has reached."""
        self.with_short_requests: set[int] = set()
        """Clients whose requests can expire within a cache's lease, which real ones cannot."""
        self.strict = StrictChecker()
        self.locks = LockChecker()
        self.events = EventChecker()
        self.counter = CounterChecker(nodes)
        self.partitions = {group: CounterChecker(nodes, group) for group in range(1, count + 1)}
        self.caches = {
            mode.name: CacheChecker(mode, scenario, scheduler, store if mode.durable else None)
            for mode in scenario.caches.modes
        }
        listed = scenario.listed_cache
        self.cache_keys: CacheKeysChecker | None = None
        if listed is not None:
            self.cache_keys = CacheKeysChecker(listed, scheduler, store if listed.durable else None)
        has_counts = scenario.caches.enabled and not scenario.caches.memory_bytes
        self.counts = [
            CountChecker(mode, scheduler, store if mode.durable else None)
            for mode in (COUNTING_CACHES if has_counts else ())
        ]
        self.settings: dict[tuple[str, int], Settings] = {}
        """The first settings that a client saw, by cache and group (0: any)."""
        self.fence_tokens: Counter[str] = Counter()
        self.written_versions: Counter[tuple[str, str]] = Counter()
        """The highest that a client was told of, for the fences and caches that get deleted."""
        self.revisions: Counter[str] = Counter()
        self.invalidated: Counter[str] = Counter()
        """Each memoized record's revision, and the highest whose `invalidate` has returned."""
        self.node_caches = NodeCacheChecker(nodes)
        self.queues = QueueChecker(nodes, scheduler, committed, scenario.queues, count)
        self.queue_limits = {
            name: LimitChecker(self.queues, name, limits, self.reached.add)
            for name, limits in scenario.queue_limits.items()
        }
        self.queues.unordered.update(
            name for name, limits in scenario.queue_limits.items() if limits.group_concurrency > 1
        )
        self.schedules = {
            name: ScheduleChecker(scheduler, name, period_s, self.reached.add)
            for name, (_, period_s) in SCHEDULES.items()
        }
        self.job_rules = JobRules(self.reached.add)
        self.topics = TopicChecker()
        self.healed_s: float | None = None
        """When the faults stopped."""

    def missing_runs(self) -> str:
        """Describe a schedule's run that has yet to come, or return "". A schedule that was
        declared by a wrong clock alone may start up to an hour late."""
        if self.queues.listed_as_lost(SCHEDULED_QUEUE):
            return ""
        has_wrong_clock = any(node.clock.wall_error_s for node in self.queues.nodes.values())
        until_s = None if has_wrong_clock else self.healed_s
        checkers = [one for one in self.schedules.values() if not one.is_closed]
        return "; ".join(filter(None, (checker.missing(until_s) for checker in checkers)))

    def begin_strict(self) -> None:
        self.strict.enabled = True
        for cache in self.caches.values():
            cache.strict = True

    def on_response(self, request: Request, results: Sequence[Result]) -> None:
        """Note the write-backs that a node refuses. Their client may never get the response."""
        may_expire = request.client in self.with_short_requests
        codes = (Code.FULL, Code.STALE_REQUEST) if may_expire else (Code.FULL,)
        for write, result in zip(request.operations, results, strict=True):
            is_refused = type(result) is Failure and result.code in codes
            if is_refused and type(write) is WriteBack and write.term:
                if write.cache in self.caches:
                    self.caches[write.cache].refused.setdefault(write.key, []).append(write.value)
                elif self.cache_keys is not None:
                    self.cache_keys.refused_s[write.key] = self._scheduler.now

    def __iter__(self) -> Iterator[Checker]:
        yield from (
            self.job_rules,
            self.locks,
            self.counter,
            *self.caches.values(),
            self.node_caches,
        )
        yield from (*self.partitions.values(), self.queues, self.topics)
