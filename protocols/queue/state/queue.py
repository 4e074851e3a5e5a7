"""One queue: its settings, its counters and its messages.

Its rules are in `putting.py`, `leasing.py`, `settling.py`, `requeueing.py`, `dead_letters.py`,
`edits.py`, `cancelled.py` and `batching.py`.

Time. Delays, TTLs, ages and the retention of dead letters count real time. Leases and the
deduplication window count log time, because a client can neither settle nor retry during an outage.

Every operation does bounded work. Larger jobs are paged, or detach their messages to be freed
later.

Failure texts and dead-letter reasons are replicated state. Rewording one makes replicas of
different versions diverge.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Collection, Iterator
from itertools import chain

from ...errors import Code
from ...limits.names import prefix_of
from ...plugin import Failure
from ..messages import QueueSettings, QueueStats
from ..settings import Sources, Values, all_values, mask_of, with_values
from .dedup import DedupWindow
from .garbage import free_all, free_dead, free_ready
from .outcomes import Outcomes
from .pace import Pace
from .records import LEASED_MAX, MESSAGE_BYTES
from .schedules import Schedules
from .store import MessageStore, Shared
from .turns import set_group_rules

TAKE_VISIBILITY_MIN_US = 1_000_000
"""A shorter lease could often end before the response to its `Take` arrives."""

BETWEEN_JOBS_US = 2_000_000
"""How long a client still counts as a worker after it has settled its last lease."""

_DEFAULTS = QueueSettings()

_LONG = Failure(Code.FULL, "the queue has max_length messages; take some out and retry")
_BIG = Failure(Code.FULL, "the queue has max_bytes of messages; take some out and retry")
TOO_LARGE = Failure(Code.TOO_LARGE, "more than the whole queue may hold (max_length, max_bytes)")

PLAIN_ROW = (0, MESSAGE_BYTES)


class Queue:
    __slots__ = (
        "acked", "crowd", "declared", "dedup", "delivered", "dropped", "duplicates", "expired",
        "finished", "last_row", "name", "outcomes", "pace", "paused", "prefix", "put_count",
        "redelivered", "refused", "schedules", "settings", "sources", "store",
    )  # fmt: skip

    def __init__(self, name: str, shared: Shared, settings: QueueSettings) -> None:
        self.name = name
        self.prefix = prefix_of(name)
        self.settings = settings
        self.sources: Sources | None = None
        """None until the first `DeclareSettings` or `ConfigureSettings`."""
        self.declared = 0
        """The settings that programs have declared, as `Put.expects` names them."""
        self.paused = False
        self.pace: Pace | None = None
        """None without a `max_rate`."""
        self.schedules: Schedules | None = None
        self.store = MessageStore(name, shared)
        self.dedup = DedupWindow(name, shared, self.store.usage)
        # Lifetime counters, part of the replicated state.
        self.put_count = self.dropped = self.duplicates = 0
        self.delivered = self.redelivered = self.acked = self.expired = 0
        self.outcomes = Outcomes()
        # For `activity.py`, and not replicated.
        self.finished: OrderedDict[int, int] = OrderedDict()
        """By client: the real time at which it settled its last lease, if that was recent."""
        self.refused = (0, 0, 0)
        """The real time, count and bytes of the last put that found no room."""
        self.last_row = PLAIN_ROW
        """The fixed memory and the overhead of each row of the last put."""
        self.crowd = (0.0, 0, 0)
        """Until when a count of many consumers is used, that count, and the idle ones."""

    # --- settings ---------------------------------------------------------------------------------

    def stored_values(self) -> Values:
        return all_values(self.settings, self.store.dead_retention_us)

    def current_sources(self) -> Sources:
        return self.sources or Sources.of_stored(self.stored_values())

    def configured(self) -> tuple[str, ...]:
        if self.sources is None and self.settings == _DEFAULTS and not self.store.dead_retention_us:
            return ()  # A census reads every queue.
        return self.current_sources().outranking()

    def set_sources(self, sources: Sources) -> None:
        self.sources = sources
        self.declared = mask_of(sources.passed, sources.defaults)
        values = sources.in_force()
        self.settings, dead_retention_us = with_values(self.settings, values)
        if dead_retention_us != self.store.dead_retention_us:
            self.store.set_dead_retention(dead_retention_us)
        set_group_rules(self.store, values["group_concurrency"], values["group_order"])
        self.store.keeps_cancelled = values["keep_cancelled"]
        if (rate := values["max_rate"]) != self.max_rate:
            self.pace = Pace(rate) if rate else None
        if (rate := values["group_rate"]) != self.store.paces.rate:
            self.store.own_paces().set_rate(rate)

    @property
    def is_paced(self) -> bool:
        """Whether a rate limits when its jobs start. Then none may be prefetched."""
        return self.pace is not None or bool(self.store.paces.rate)

    @property
    def max_rate(self) -> str:
        return self.pace.rate if self.pace else ""

    def own_schedules(self) -> Schedules:
        """`schedules`, for adding to them."""
        self.schedules = self.schedules or Schedules(self.store.usage)
        return self.schedules

    @property
    def schedule_names(self) -> Collection[str]:
        return self.schedules.by_name if self.schedules else ()

    # --- limits -----------------------------------------------------------------------------------

    def has_room(self, count: int, total: int) -> bool:
        return self.refusal(count, total) is None

    def limit_reached(self, count: int, total: int) -> str:
        """The setting that leaves no room for these messages, or ""."""
        if 0 < self.settings.max_length < self.store.length + count:
            return "max_length"
        return "" if self.has_room(count, total) else "max_bytes"

    def refusal(self, count: int, total: int) -> Failure | None:
        """Explain why `count` more messages of `total` bytes do not fit, or return None."""
        settings = self.settings
        if settings.max_length:
            if count > settings.max_length:
                return TOO_LARGE
            if self.store.length + count > settings.max_length:
                return _LONG
        if settings.max_bytes:
            if total > settings.max_bytes:
                return TOO_LARGE
            if self.store.bytes + total > settings.max_bytes:
                return _BIG
        return None

    @property
    def leases_left(self) -> int:
        """How many more messages may be leased."""
        return LEASED_MAX - len(self.store.leased)

    @property
    def allows_take(self) -> bool:
        """A `Take` counts a delivery even if its response is lost. That may cost a message its
        first delivery, but never its last."""
        settings = self.settings
        can_spare_one = not self.store.retrying and settings.max_deliveries > 1
        return can_spare_one and settings.visibility_us >= TAKE_VISIBILITY_MIN_US

    # --- the whole queue --------------------------------------------------------------------------

    def on_finished(self, client: int, time_us: int) -> None:
        """Note that a client has settled its last lease."""
        finished = self.finished
        finished[client] = time_us
        finished.move_to_end(client)
        while len(finished) > 1 and next(iter(finished.values())) <= time_us - BETWEEN_JOBS_US:
            finished.popitem(last=False)

    def trim(self) -> None:
        """Free what only a queue in use needs. It must have been idle for `BETWEEN_JOBS_US`."""
        self.finished.clear()
        self.store.trim()

    def purge(self) -> tuple[int, Iterator[None]]:
        """Drop ready and delayed messages. Return their count and the steps that free them."""
        if self.store.batches.unfinished:
            self.store.batches.on_purge(self.store.leased)
        return self.store.length, free_ready(self.store)

    def purge_dead(self) -> tuple[int, Iterator[None]]:
        """As `purge`, for the dead letters."""
        return len(self.store.dead), free_dead(self.store)

    def delete(self) -> Iterator[None]:
        """Drop everything and return the steps that free it."""
        if self.schedules is not None:
            self.store.usage.add_fixed(-self.schedules.memory())
        self.store.usage.add_fixed(-self.store.batches.memory())
        return chain(free_all(self.store), self.dedup.free())

    def drained(self) -> bool:
        """Nothing is ready, delayed or leased."""
        return not self.store.length and not self.store.leased

    def stats(self, time_us: int) -> QueueStats:
        """What every replica knows. `activity.py` adds the rest."""
        store, failures = self.store, self.outcomes.failures
        oldest = store.oldest_ready_us()
        incomplete = store.batches.get(next(iter(store.batches.incomplete), ""))
        has_work = bool(store.ready or store.leased or store.retrying)
        may_hold_failed = bool(store.retrying or store.leased or store.dead)
        return QueueStats(
            self.name,
            self.settings,
            self.paused,
            ready=store.ready,
            delayed=len(store.delayed),
            leased=len(store.leased),
            dead=len(store.dead),
            bytes=store.bytes,
            oldest_us=max(0, time_us - oldest) if oldest is not None else 0,
            put=self.put_count,
            delivered=self.delivered,
            redelivered=self.redelivered,
            acked=self.acked,
            dropped=self.dropped,
            expired=self.expired,
            duplicates=self.duplicates,
            held=store.blocked,
            behind_delay=store.behind_delay,
            dead_retention_us=store.dead_retention_us,
            unreadable=store.aside.count,
            running=len(store.running),
            longest_us=max(0, time_us - next(iter(store.running.values()), time_us)),
            retrying=store.retrying,
            failed=failures.count,
            failing=may_hold_failed and failures.is_failing(time_us, self.acked, has_work),
            group_concurrency=store.group_concurrency,
            group_order=store.group_order,
            max_rate=self.max_rate,
            group_rate=store.paces.rate,
            incomplete_batch=incomplete.row(time_us) if incomplete else None,
            schedules=len(self.schedule_names),
            schedule_failure=self.schedules.first_failure() if self.schedules else "",
        )

    def check(self) -> None:
        store = self.store
        self.dedup.check()
        assert len(store.leased) <= LEASED_MAX
        for record in store.leased.values():
            assert record.token and record.due_us, record
        for record in store.delayed.values():
            assert record.due_us, record
