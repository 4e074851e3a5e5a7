"""The rules of one queue: put, lease, settle, expire, redrive and purge.

Puts. A refused row is not stored, and drops nothing. Messages dropped to make room are counted;
one put drops a bounded number and is retried if that was not enough.

Leases. A settlement with the wrong token is STALE and changes nothing. An expired lease stays valid
until the message is leased again; a settled one does not. A delivery counts once it has begun, and
a message is dead-lettered as soon as `max_deliveries` have failed.

Suspects. A message that kills its consumer takes that consumer's other leases
with it. So a message becomes a suspect when a delivery after its first, or its last but one,
expires. A client holds one suspect of a queue at a time, which separates them before their last
delivery. From its third delivery on, a suspect first waits for a while and then goes behind the
messages that were there, so the others make progress. A nack shows that it is survivable.

Order. Messages of one priority rank by when they became ready: by their put, or by the end of their
last delay. A delayed message holds up its group, and keeps its place in it, only if it has no key
and the queue's `group_concurrency` is 1.

Time. Delays, TTLs, ages and the retention of dead letters count real time. Leases and the
deduplication window count log time, because a client can neither settle nor retry during an outage.

Every operation does bounded work. Larger jobs are paged, or detach their messages to be freed
later.

Failure texts and dead-letter reasons are replicated state. Rewording one makes replicas of
different versions diverge.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Collection, Iterator, Sequence
from itertools import chain, groupby, islice
from operator import attrgetter

import msgspec
from msgspec.structs import replace

from ... import features
from ...common.scopes import user_of
from ...errors import Code
from ...limits.names import prefix_of
from ...migration import rules
from ...plugin import Failure, Moment, Result
from ..messages import (
    ACK,
    BEGIN,
    DONE,
    DROP_OLDEST,
    DROPPING,
    EXTEND,
    IDS_PER_OPERATION,
    NACK,
    REJECTED,
    RELEASE,
    STALE,
    Counted,
    Lease,
    Put,
    QueueSettings,
    QueueStats,
    Redrive,
    ResolveByCause,
    Row,
    Settlement,
    Stored,
)
from ..settings import Sources, Values, all_values, mask_of, with_values
from .causes import EXPIRED, Cause
from .dedup import DedupWindow
from .files import BLOCK_ROWS
from .fresh import UNLIMITED
from .garbage import free_all, free_dead, free_ready
from .lease_runs import RUN_MIN, plain_run
from .outcomes import Outcomes
from .pace import Pace
from .records import (
    APART,
    BULK_MIN,
    DEAD_MAX,
    LEASE_BYTES,
    LEASED_MAX,
    MESSAGE_BYTES,
    SPARED,
    STEP,
    SUSPECT,
    Batch,
    DedupEntry,
    Record,
    size,
)
from .schedules import Schedules
from .store import MessageStore, Shared

LEASE_COUNT_MAX = STEP
"""Messages leased by one `Lease`."""

MASS_EXPIRY_SKIPS = 8
"""An entry can have a `Lease` for every worker. If each removed `STEP` expired messages, it would
take seconds. So during a mass expiry, each removes only this many more than it asks for."""

TAKE_VISIBILITY_MIN_US = 1_000_000
"""A shorter lease could often end before the response to its `Take` arrives."""

REASON_MAX = 1_000
"""Characters of a reason that are kept."""

BACKOFF_MAX_US = 60_000_000
"""A suspect waits for a random part of the visibility timeout, or of this if it is less. Suspects
of different queues then do not keep meeting in one worker."""

BETWEEN_JOBS_US = 2_000_000
"""How long a client still counts as a worker after it has settled its last lease."""

_DEFAULTS = QueueSettings()
_GOLDEN = 0x9E3779B97F4A7C15

_LONG = Failure(Code.FULL, "the queue has max_length messages; take some out and retry")
_BIG = Failure(Code.FULL, "the queue has max_bytes of messages; take some out and retry")
_PROMISED = Failure(Code.FULL, "the queue's room goes to producers that have waited longer")
_DROPPING = Failure(Code.FULL, "many old messages have to go first; put it again", (DROPPING,))
_TOO_LARGE = Failure(Code.TOO_LARGE, "more than the whole queue may hold (max_length, max_bytes)")


class _Run(msgspec.Struct):
    """Consecutive rows being collected into one batch."""

    first: int = 0
    rows: list[Row] = []
    total: int = 0

    def accepts(self, message: int, row: Row) -> bool:
        return (
            message == self.first + len(self.rows)
            and row.priority == self.rows[0].priority
            and not _needs_record(row)
        )

    def add(self, message: int, row: Row) -> None:
        if not self.rows:
            self.first = message
        self.rows.append(row)
        self.total += size(row)


PLAIN_ROW = (0, MESSAGE_BYTES)


class Queue:
    """Applies the queue's settings to its `MessageStore` and `DedupWindow`."""

    __slots__ = (
        "_drops_left", "acked", "crowd", "declared", "dedup", "delivered", "dropped", "duplicates",
        "expired", "finished", "last_row", "leaves", "name", "outcomes", "pace", "paused", "prefix",
        "put_count", "redelivered", "refused", "schedules", "settings", "sources",
        "store",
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
        self._drops_left = 0
        self.leaves: tuple[int, int] | None = None
        """The messages and bytes that the put being applied must leave room for."""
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
        self.store.set_group_concurrency(values["group_concurrency"])
        if (rate := values["max_rate"]) != self.max_rate:
            self.pace = Pace(rate) if rate else None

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

    # --- puts -------------------------------------------------------------------------------------

    def put(self, moment: Moment, put: Put) -> Result:
        rows, first = put.rows, moment.number * IDS_PER_OPERATION
        if not rows:
            return Stored(())
        if self.dedup.entries:
            self.dedup.expire(moment.time_us, self.settings.dedup_us)
        total = _batch_size(rows)
        if total is not None and self.has_room(len(rows), total):
            self._put_fresh(first, rows, moment, total)
            return Stored(tuple(range(first, first + len(rows))))
        self._drops_left = STEP + len(rows)
        if len(rows) >= BULK_MIN and _are_only_delayed(rows):
            total = sum(map(size, rows))
            if self.has_room(len(rows), total):
                self._put_all_delayed(first, rows, moment, total)
                return Stored(tuple(range(first, first + len(rows))))
        if put.atomic:
            return self._put_atomic(first, rows, moment)
        return self._put_each(first, rows, moment)

    def has_room(self, count: int, total: int) -> bool:
        return self._refusal(count, total) is None

    def limit_reached(self, count: int, total: int) -> str:
        """The setting that leaves no room for these messages, or ""."""
        if 0 < self.settings.max_length < self.store.length + count:
            return "max_length"
        return "" if self.has_room(count, total) else "max_bytes"

    def _refusal(self, count: int, total: int) -> Failure | None:
        """Explain why `count` more messages of `total` bytes do not fit, or return None."""
        settings = self.settings
        if settings.max_length:
            if count > settings.max_length:
                return _TOO_LARGE
            if self.store.length + count > settings.max_length:
                return _LONG
        if settings.max_bytes:
            if total > settings.max_bytes:
                return _TOO_LARGE
            if self.store.bytes + total > settings.max_bytes:
                return _BIG
        return None if self.leaves is None else self._refusal_for_others(count, total, *self.leaves)

    def _refusal_for_others(
        self, count: int, total: int, others: int, others_total: int
    ) -> Failure | None:
        settings, store = self.settings, self.store
        is_long = count > 0 and 0 < settings.max_length < store.length + count + others
        is_big = total > 0 and 0 < settings.max_bytes < store.bytes + total + others_total
        return _PROMISED if is_long or is_big else None

    def _fits_after_dropping(self, count: int, total: int) -> bool:
        settings, store = self.settings, self.store
        long = settings.max_length and store.pinned + count > settings.max_length
        return not long and not (0 < settings.max_bytes < store.pinned_bytes + total)

    def make_room_for(self, moment: Moment, row: Row, replaced: Sequence[Record]) -> Failure | None:
        """As `_make_room`, for a put of one row. It needs none if it fits in place of others."""
        growth = size(row) - sum([size(record.row) for record in replaced])
        if self.has_room(1 - len(replaced), growth):
            return None
        self._drops_left = STEP
        return self._make_room(moment, 1, size(row))

    def _make_room(
        self, moment: Moment, count: int, total: int, *, ready: bool = False
    ) -> Failure | None:
        """Drop old messages if the settings allow it (only ready ones with `ready`). Return a
        failure if there is still no room."""
        while True:
            refused = self._refusal(count, total)
            if refused is None or refused is _TOO_LARGE:
                return refused
            if self.settings.on_full != DROP_OLDEST:
                self.refused = (moment.real_time_us, count, total)
                return refused
            if moment.supports(rules.CHECKED_DROP_OLDEST) and not self._fits_after_dropping(
                count, total
            ):
                return refused
            if not self._drops_left:
                return _DROPPING
            dropped = self._drop_ready(count, total)
            if not dropped and not ready:
                dropped = int(self.store.drop_delayed())
            if not dropped:
                return refused
            self._drops_left -= dropped
            self.dropped += dropped
            self.outcomes.dropped.add(moment.real_time_us, dropped)

    def _drop_ready(self, count: int, total: int) -> int:
        """Drop up to a block of the ready messages that are in the way, and return how many."""
        most = min(self._drops_left, BLOCK_ROWS)
        excess = self.store.length + count - self.settings.max_length
        if self.settings.max_length and excess > 0:
            return self.store.drop_oldest_ready(min(most, excess), UNLIMITED)
        excess_bytes = self.store.bytes + total - self.settings.max_bytes
        return self.store.drop_oldest_ready(most, excess_bytes)

    def _measure_new(self, rows: Sequence[Row], moment: Moment) -> tuple[int, int]:
        """Return the number and size of the rows that are not duplicates."""
        new: dict[str, None] = {}
        count = total = 0
        window_us = self.settings.dedup_us
        for row in rows:
            if row.dedup_id:
                if row.dedup_id in new or self.dedup.find(row.dedup_id, moment.time_us, window_us):
                    continue
                new[row.dedup_id] = None
            count += 1
            total += size(row)
        return count, total

    def _put_atomic(self, first: int, rows: Sequence[Row], moment: Moment) -> Result:
        count, total = self._measure_new(rows, moment)
        refused = self._make_room(moment, count, total) if count else None
        if refused is not None:
            return refused
        return Stored(tuple(self._place(first, rows, moment, checked=True)[0]))

    def _put_each(self, first: int, rows: Sequence[Row], moment: Moment) -> Result:
        if self.settings.on_full == DROP_OLDEST:
            # Drop in bulk what the rows would drop one by one. They are sure to, if all of them
            # are new and fit together.
            count, total = self._measure_new(rows, moment)
            if count == len(rows) and self._fits_after_dropping(count, total):
                self._make_room(moment, count, total, ready=True)
        ids, refused = self._place(first, rows, moment, checked=False)
        return Stored(tuple(ids), refused)

    def _place(
        self, first: int, rows: Sequence[Row], moment: Moment, *, checked: bool
    ) -> tuple[list[int], Failure | None]:
        """Store rows until one does not fit; `checked` means that all fit. Return the ids and the
        reason for stopping early."""
        ids: list[int] = []
        run, window_us = _Run(), self.settings.dedup_us
        for message, row in enumerate(rows, first):
            known = (
                self.dedup.find(row.dedup_id, moment.time_us, window_us) if row.dedup_id else None
            )
            if known is not None:
                self.duplicates += 1
                ids.append(known.id)
                continue
            if run.rows and not run.accepts(message, row):
                self._put_run(run, moment)
            if not checked:
                refused = self._make_room_beside(run, row, moment)
                if refused is not None:
                    self._put_run(run, moment)
                    return ids, refused
            if row.dedup_id:
                self.dedup.add(DedupEntry(row.dedup_id, message, moment.time_us), window_us)
            ids.append(message)
            if _needs_record(row):
                self.put_record(message, row, moment)
            else:
                run.add(message, row)
        self._put_run(run, moment)
        return ids, None

    def _make_room_beside(self, run: _Run, row: Row, moment: Moment) -> Failure | None:
        """Make room for `row` in addition to `run`, which is not stored yet."""
        total = size(row)
        # The run's rows are ready too, so they must be dropped before any delayed message.
        count = len(run.rows) + 1
        refused = self._make_room(moment, count, run.total + total, ready=bool(run.rows))
        if refused is None or not run.rows:
            return refused
        self._put_run(run, moment)  # so that the first of them may be dropped
        return self._make_room(moment, 1, total)

    def _put_run(self, run: _Run, moment: Moment) -> None:
        if run.rows:
            self._put_fresh(run.first, tuple(run.rows), moment, run.total)
            run.rows.clear()
            run.total = 0

    def _put_fresh(self, first: int, rows: tuple[Row, ...], moment: Moment, total: int) -> None:
        self.store.put_fresh(Batch(first, moment.real_time_us, rows), total)
        self.put_count += len(rows)

    def put_record(self, message: int, row: Row, moment: Moment) -> None:
        """Store a message with a record of its own, whatever the queue's limits are."""
        self.put_count += 1
        record = Record(message, row, moment.real_time_us)
        self.store.usage.add_record(record)
        if row.delay_us:
            self._delay(record, moment, row.delay_us)
        else:
            self.store.put_waiting(record)

    def _put_all_delayed(self, first: int, rows: Sequence[Row], moment: Moment, total: int) -> None:
        """As `put_record` for delayed rows of `total` bytes, without groups."""
        at_us = moment.real_time_us
        records = [
            Record(message, row, at_us, due_us=_due_us(row, at_us, moment, row.delay_us))
            for message, row in enumerate(rows, first)
        ]
        self.put_count += len(rows)
        self.store.usage.add_resident_records(range(first, first + len(rows)), rows, total)
        self.store.put_all_delayed(records, total)

    # --- leases ---------------------------------------------------------------------------------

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

    def lease(self, moment: Moment, lease: Lease) -> int:
        """Lease messages under consecutive tokens and return how many."""
        count = min(lease.count, LEASE_COUNT_MAX, self.leases_left)
        if self.pace is not None:
            count = min(count, self.pace.allowed(moment.time_us))
        token, due_us = (
            moment.number * IDS_PER_OPERATION,
            moment.time_us + self.settings.visibility_us,
        )
        shared = self.store.shared
        given = 0
        left = LEASE_BYTES
        skipped = 0
        while given < count and left > 0 and not self.paused and skipped < STEP:
            fresh = self.store.fresh
            has_fresh = fresh.count and not lease.no_fresh
            first = self.store.next_waiting(lease.client) if self.store.waiting.count else None
            if first is not None and (not has_fresh or first[0] < fresh.first_rank):
                record = first[1]
                if shared.unreadable and shared.is_unreadable(record.row):
                    self.store.set_aside(record)
                    skipped += 1
                    continue
                if record.is_overdue(moment):
                    self.store.take_waiting(record)
                    self._expire_ttl(record, moment)
                    skipped += 1
                    if skipped == count + MASS_EXPIRY_SKIPS and self._is_mass_expiry(moment):
                        break
                else:
                    left -= self._lease_one(moment, record, lease, token + given, due_us)
                    given += 1
                continue
            if not has_fresh:
                break
            if shared.unreadable and self.store.set_fresh_aside():
                skipped += 1
                continue
            taken = fresh.take(count - given, left, below=first[0] if first else None)
            self.store.lease_fresh(lease, token + given, due_us, taken)
            given += taken.number
            left -= taken.total
        if given:
            self._on_leased(moment, lease, range(token, token + given))
        return given

    def _is_mass_expiry(self, moment: Moment) -> bool:
        is_supported = moment.supports(rules.MASS_EXPIRY)
        return is_supported and self.store.ttls.has_more_due_than(STEP, moment.real_time_us)

    def _on_leased(self, moment: Moment, lease: Lease, tokens: range) -> None:
        store, key = self.store, (lease.client, lease.consumer)
        if self.pace is not None:
            self.pace.on_leased(moment.time_us, len(tokens))
        if not moment.client:  # the leader's own proposal, and so not a `Take`
            store.streams[key] = None
        if lease.begun:
            self.delivered += len(tokens)
            if moment.supports(rules.QUEUE_ACTIVITY):
                holder, time_us = store.holders[key], moment.real_time_us
                for token in tokens:
                    store.running[holder[token]] = time_us

    def _lease_one(
        self, moment: Moment, record: Record, lease: Lease, token: int, due_us: int
    ) -> int:
        """Lease a waiting record and return its size."""
        deliveries, begun = record.deliveries, lease.begun
        if begun and deliveries:
            self.redelivered += 1
        self.store.lease_waiting(
            record,
            Record(
                record.id,
                record.row,
                record.at_us,
                deliveries + 1 if begun else deliveries,
                token,
                lease.client,
                lease.consumer,
                begun,
                due_us,
                SUSPECT if record.reason else "",
            ),
            turn=token if record.row.group and moment.supports(rules.TURNS) else 0,
        )
        return size(record.row)

    # --- settlements ----------------------------------------------------------------------------

    def settle(
        self, moment: Moment, rows: Sequence[Settlement], worker: str = ""
    ) -> tuple[int, ...]:
        store, outcomes, acked = self.store, list[int](), list[Record]()
        is_tracked, time_us = moment.supports(rules.QUEUE_ACTIVITY), moment.real_time_us
        was_busy = is_tracked and moment.client in store.clients
        is_batch = is_tracked and len(rows) >= RUN_MIN
        for row in self._settle_runs(moment, rows, outcomes, acked) if is_batch else rows:
            record = store.leased.get(row.id)
            if record is None or record.token != row.token:
                outcomes.append(self._settle_late(moment, row, worker))
                continue
            if row.verb == ACK:
                store.take_leased(record)
                acked.append(record)
                if len(acked) == 1:  # The others are from the same worker.
                    self.outcomes.on_ack(time_us, row.reason)
                self.acked += 1
            elif row.verb != BEGIN:
                self._keep_cause(moment, row, worker)
                self._settle(moment, record, row)
            elif not record.begun:
                store.renew_leased(record, self._begin(record, moment.time_us))
                if is_tracked:
                    store.running[row.id] = time_us
            outcomes.append(DONE)
        self._drop_acked(acked)
        if was_busy and moment.client not in store.clients:
            self._on_finished(moment.client, time_us)
        return tuple(outcomes)

    def _settle_runs(
        self, moment: Moment, rows: Sequence[Settlement], outcomes: list[int], acked: list[Record]
    ) -> Iterator[Settlement]:
        """Apply each plain run of starts or acks at once, and yield the other rows."""
        for verb, same in groupby(rows, attrgetter("verb")):
            run = list(same)
            leases = plain_run(self.store, run) if len(run) >= RUN_MIN else None
            if leases is not None and verb == ACK:
                leases.take()
                if not acked:
                    self.outcomes.on_ack(moment.real_time_us, run[0].reason)
                acked += leases.records
                self.acked += len(run)
            elif leases is not None and verb == BEGIN and leases.are_undelivered():
                leases.begin(moment.time_us + self.settings.visibility_us, moment.real_time_us)
                self.delivered += len(run)
            else:
                yield from run
                continue
            outcomes += [DONE] * len(run)

    def _on_finished(self, client: int, time_us: int) -> None:
        finished = self.finished
        finished[client] = time_us
        finished.move_to_end(client)
        while len(finished) > 1 and next(iter(finished.values())) <= time_us - BETWEEN_JOBS_US:
            finished.popitem(last=False)

    def settle_own(
        self, moment: Moment, rows: Sequence[Settlement], worker: str = ""
    ) -> tuple[int, ...]:
        """Like `settle`, but a message last leased to another user counts as unknown."""
        store, user, own = self.store, user_of(moment.client), []
        for row in rows:
            record = (
                store.leased.get(row.id)
                or store.waiting.get(row.id)
                or store.delayed.get(row.id)
                or store.dead.get(row.id)
            )
            own.append(row if record and user_of(record.client) == user else Settlement(0, 0, ACK))
        return self.settle(moment, own, worker)

    def _keep_cause(self, moment: Moment, row: Settlement, worker: str) -> None:
        if row.verb in (NACK, REJECTED) and moment.supports(rules.FAILURE_CAUSES):
            self.store.own_causes().set(row.id, Cause.of(row, worker, moment.real_time_us))

    def _settle(self, moment: Moment, record: Record, row: Settlement) -> None:
        """Apply any verb but ACK and BEGIN to a current lease."""
        verb = row.verb
        if verb not in (NACK, RELEASE, REJECTED):
            self.store.extend_leased(record, moment.time_us + row.argument_us)
            self._ensure_start(moment, record.id)
            return
        self.store.take_leased(record)
        if verb != RELEASE:
            self.outcomes.on_failure(moment, record.id, self.acked)
        if verb == NACK:
            self._fail_delivery(record, moment, row.argument_us, "refused")
        elif verb == RELEASE:
            self._release(record, moment, row.argument_us)
        else:
            self._dead_letter(record, moment, row.reason)

    def _release(self, record: Record, moment: Moment, delay_us: int) -> None:
        may_delay = moment.supports(rules.DELAYED_RELEASE)
        self._return(_uncounted(record, moment), moment, delay_us if may_delay else 0)

    def _return(self, record: Record, moment: Moment, delay_us: int = 0) -> None:
        """Requeue a message after a lease. If it is ready at once, its group keeps its turn."""
        self._requeue(record, moment, delay_us)
        if record.row.group and not delay_us:
            self.store.set_turn(record.row.group, 0)

    def _ensure_start(self, moment: Moment, message: int) -> None:
        """Time a job from now if its lease had expired, or is older than the cluster version."""
        record = self.store.leased.get(message)
        if record is not None and record.begun and moment.supports(rules.QUEUE_ACTIVITY):
            self.store.running.setdefault(message, moment.real_time_us)

    def _settle_late(self, moment: Moment, row: Settlement, worker: str) -> int:
        """Settle under an expired lease, which is valid until the message is leased again."""
        store = self.store
        message, verb, time_us = row.id, row.verb, moment.time_us
        place = next((p for p in (store.waiting, store.delayed, store.dead) if message in p), None)
        if place is None or not row.token or place[message].token != row.token:
            return STALE
        record = place[message]
        lives = place is not store.dead
        if verb in (EXTEND, BEGIN) and not self._may_lease_again(record):
            return STALE
        if not lives and verb not in (ACK, REJECTED):
            return STALE
        take = store.take_waiting if place is store.waiting else store.take_delayed
        (take if lives else store.take_dead)(record)
        self._keep_cause(moment, row, worker)
        if verb == ACK:
            self.outcomes.on_ack(moment.real_time_us, row.reason)
            self._drop_acked([record])
            self.acked += 1
        elif verb == NACK:
            self._return(_refused(record, moment), moment, row.argument_us)
        elif verb == RELEASE:
            self._release(record, moment, row.argument_us)
        elif verb == REJECTED:
            self._dead_letter(record, moment, row.reason)
        elif verb == EXTEND:
            store.put_leased(replace(record, due_us=time_us + row.argument_us))
        else:
            store.put_leased(self._begin(record, time_us))
        self._ensure_start(moment, message)
        return DONE

    def _may_lease_again(self, record: Record) -> bool:
        """Whether an expired lease may resume."""
        in_flight = self.store.in_flight.get(record.row.group, 0)
        return self.leases_left > 0 and in_flight < self.store.group_concurrency

    def _begin(self, record: Record, time_us: int) -> Record:
        """Count a delivery, and return its record with the visibility timeout restarted."""
        due_us = time_us + self.settings.visibility_us
        if record.begun:  # already counted before its lease expired
            return replace(record, due_us=due_us)
        self.delivered += 1
        if record.deliveries:
            self.redelivered += 1
        return replace(record, begun=True, deliveries=record.deliveries + 1, due_us=due_us)

    # --- expiry ---------------------------------------------------------------------------------

    def expire(
        self, moment: Moment, message: int, deadline_us: int, worker: str = "", earlier: int = 0
    ) -> bool:
        """Apply a deadline that the leader saw pass. Return False if it no longer holds.

        `earlier` counts the deadlines that this operation has already applied.
        """
        store = self.store
        if deadline_us > moment.real_time_us:
            return False
        record = store.leased.get(message)
        if record is not None and record.due_us == deadline_us <= moment.time_us:
            store.take_leased(record)
            if record.begun and moment.supports(rules.FAILURE_CAUSES):
                store.own_causes().set(message, Cause(EXPIRED, "", worker, moment.real_time_us))
            if record.begun:
                self.outcomes.on_failure(moment, record.id, self.acked)
            why = "its last lease ran out"
            self._fail_delivery(record, moment, delay_us=0, why=why, expired=True)
            return True
        record = store.delayed.get(message)
        if record is not None and record.due_us == deadline_us:
            ready_us = deadline_us if moment.supports(rules.QUEUE_ACTIVITY) else 0
            self._end_delay(record, moment, ready_us, earlier)
            return True
        record = store.waiting.get(message)
        if record is not None and record.row.ttl_us and record.expires_us == deadline_us:
            store.take_waiting(record)
            self._expire_ttl(record, moment)
            return True
        if store.dead_timer == (deadline_us, message):
            self._expire_dead(moment)
            return True
        return False

    def _expire_dead(self, moment: Moment) -> None:
        store = self.store
        for _ in range(STEP):
            if store.dead_timer is None or store.dead_timer[0] > moment.real_time_us:
                return
            record = store.dead[store.dead_timer[1]]
            store.take_dead(record)
            store.forget(record)
            self.expired += 1

    def recall(self, moment: Moment, client: int, consumer: int, up_to: int, limit: int) -> int:
        """Requeue a consumer's prefetched messages with tokens up to `up_to`."""
        fetched: list[Record] = []
        for token, message in self.store.holders.get((client, consumer), {}).items():
            record = self.store.leased[message]
            if token <= up_to and not record.begun and len(fetched) < limit:
                fetched.append(record)
        for record in fetched:
            self.store.take_leased(record)
            self._return(_settled(record, moment), moment)
        return len(fetched)

    # --- moves ----------------------------------------------------------------------------------

    def _drop_acked(self, records: Sequence[Record]) -> None:
        self.store.usage.drop_records(records)
        if self.store.causes.live:
            for record in records:
                self.store.causes.drop_live(record.id)
        if self.store.keys.by_id.count:
            for record in records:
                self.store.keys.discard(record.id)

    def _expire_ttl(self, record: Record, moment: Moment) -> None:
        self.expired += 1
        self.outcomes.expired.add(moment.real_time_us)
        self.store.forget(record)

    def _fail_delivery(
        self, record: Record, moment: Moment, delay_us: int, why: str, *, expired: bool = False
    ) -> None:
        """After a failed delivery, requeue the message or dead-letter it."""
        over = record.deliveries - self.settings.max_deliveries
        # Over a limit that was lowered, a message that never ran apart gets one more delivery.
        spared = (
            expired
            and over > 0
            and record.reason != SUSPECT
            and moment.supports(rules.POISON_ISOLATION)
        )
        if record.begun and over >= 0 and not spared:
            reason = f"delivered {record.deliveries} times; {why}"
            self._dead_letter(record, moment, reason, token=record.token if expired else 0)
        elif not expired:
            self._return(_refused(record, moment), moment, delay_us)
        elif self._is_suspect(record, moment):
            suspect = replace(record, reason=SPARED if spared else SUSPECT)
            self._return(suspect, moment, self._backoff_us(record))
        else:
            self._return(record, moment)

    def _is_suspect(self, expired: Record, moment: Moment) -> bool:
        least = min(2, self.settings.max_deliveries - 1)
        return (
            expired.begun
            and expired.deliveries >= least
            and moment.supports(rules.POISON_ISOLATION)
        )

    def _backoff_us(self, expired: Record) -> int:
        if expired.deliveries < 2:
            return 0
        draw = (expired.token + expired.due_us) * _GOLDEN >> 32
        return draw % min(self.settings.visibility_us, BACKOFF_MAX_US)

    def _requeue(
        self, record: Record, moment: Moment, delay_us: int = 0, ready_us: int = 0
    ) -> None:
        """Requeue at the original position, now or after a delay, unless the ttl has passed."""
        if delay_us > 0:
            self._delay(record, moment, delay_us)
        elif record.row.ttl_us and record.expires_us <= moment.real_time_us:
            self._expire_ttl(record, moment)
        else:
            self.store.put_waiting(replace(record, due_us=ready_us))

    def _delay(self, record: Record, moment: Moment, delay_us: int) -> None:
        due_us = _due_us(record.row, record.at_us, moment, delay_us)
        if record.row.group and self._lets_group_pass(record):
            record = record.apart()
        self.store.put_delayed(replace(record, due_us=due_us))

    def _lets_group_pass(self, record: Record) -> bool:
        """Whether the rest of its group goes on while a message is delayed."""
        return self.store.group_concurrency > 1 or record.id in self.store.keys.by_id

    def _end_delay(self, record: Record, moment: Moment, ready_us: int, earlier: int) -> None:
        """Make a delayed message ready, behind those that are ready already."""
        store, group = self.store, record.row.group
        store.take_delayed(record)
        position = moment.number * IDS_PER_OPERATION + earlier
        if not moment.supports(rules.TURNS):
            self._requeue(record, moment, ready_us=ready_us)
        elif not group or record.row.delay_us == APART or self._lets_group_pass(record):
            self._requeue(record.at_position(position), moment, ready_us=ready_us)
        else:
            self._requeue(record, moment, ready_us=ready_us)
            if (found := store.groups.get(group)) and found.offered == record.id:
                store.set_turn(group, position)

    def set_delay(self, record: Record, moment: Moment, delay_us: int, earlier: int) -> None:
        """Make a ready or delayed message due after `delay_us`. `earlier` is as for `expire`."""
        if delay_us:
            self.store.take_unleased(record)
            self._delay(_settled(record, moment), moment, delay_us)
        elif record.id in self.store.delayed:
            self._end_delay(record, moment, moment.real_time_us, earlier)

    def _dead_letter(self, record: Record, moment: Moment, reason: str, *, token: int = 0) -> None:
        store = self.store
        reason = reason[:REASON_MAX]
        died_us = moment.real_time_us if moment.supports(rules.DEAD_LETTER_TIMES) else 0
        record = replace(record, token=token, begun=False, due_us=died_us, reason=reason)
        if moment.supports(rules.DEAD_LETTER_NOTES):
            record = store.split_off_note(record)
        store.put_dead(record)
        if len(store.dead) > DEAD_MAX and not moment.supports(rules.KEPT_DEAD_LETTERS):
            self._drop_dead(store.dead[store.dead_order.first[0]], moment)

    def _drop_dead(self, record: Record, moment: Moment) -> None:
        self.store.take_dead(record)
        self.store.forget(record)
        self.dropped += 1
        self.outcomes.dropped.add(moment.real_time_us)

    # --- the whole queue --------------------------------------------------------------------------

    def trim(self) -> None:
        """Free what only a queue in use needs. It must have been idle for `BETWEEN_JOBS_US`."""
        self.finished.clear()
        self.store.trim()

    def purge(self) -> tuple[int, Iterator[None]]:
        """Drop ready and delayed messages. Return their count and the steps that free them."""
        return self.store.length, free_ready(self.store)

    def purge_dead(self) -> tuple[int, Iterator[None]]:
        """As `purge`, for the dead letters."""
        return len(self.store.dead), free_dead(self.store)

    def drop_dead_letters(self, moment: Moment, count: int, kept: int) -> int:
        """Drop those that died first, and return how many."""
        count = max(0, min(count, STEP, self.store.dead.count - kept))
        for record in list(islice(self.store.dead.values(), count)):
            self._drop_dead(record, moment)
        return count

    def discard(self, ids: Sequence[int]) -> int:
        """Delete these dead letters, and return how many there were."""
        store = self.store
        before = store.dead.count
        for record in filter(None, map(store.dead.get, ids)):
            store.take_dead(record)
            store.forget(record)
        return before - store.dead.count

    def end_delays(self, moment: Moment, ids: Sequence[int]) -> int:
        """Make these delayed messages ready, and return how many there were."""
        delayed = self.store.delayed
        before = delayed.count
        for record in filter(None, map(delayed.get, ids)):
            self._end_delay(record, moment, moment.real_time_us, before - delayed.count)
        return before - delayed.count

    def delete(self) -> Iterator[None]:
        """Drop everything and return the steps that free it."""
        if self.schedules is not None:
            self.store.usage.add_fixed(-self.schedules.memory())
        return chain(free_all(self.store), self.dedup.free())

    def redrive(self, time_us: int, redrive: Redrive) -> Counted:
        """Make dead letters ready again, even if that exceeds `max_length`."""
        store = self.store
        if redrive.ids:
            ids = [i for i in dict.fromkeys(redrive.ids[:STEP]) if i in store.dead]
            following = None
        else:
            above = store.dead_order.starting_at(redrive.above + 1)
            ids = [message for message, _ in islice(above, STEP)]
            following = next(above, None)
        self._requeue_dead(time_us, ids)
        return Counted(len(ids), following is not None, last=ids[-1] if ids else 0)

    def resolve_by_cause(self, time_us: int, operation: ResolveByCause) -> Counted:
        """Redrive or discard those of the next dead letters that the operation selects."""
        causes = self.store.causes
        above = self.store.dead_order.starting_at(operation.above + 1)
        seen = [message for message, _ in islice(above, STEP)]
        more = next(above, None) is not None
        ids = [one for one in seen if causes.is_among(one, operation.causes) != operation.inverted]
        if operation.discard:
            self.discard(ids)
        else:
            self._requeue_dead(time_us, ids)
        if not operation.inverted and not any(label in causes.labels for label in operation.causes):
            more = False
        return Counted(len(ids), more, last=seen[-1] if seen else 0)

    def _requeue_dead(self, time_us: int, ids: Sequence[int]) -> None:
        for message in ids:
            record = self.store.dead[message]
            self.store.take_dead(record)
            self.store.put_waiting(Record(record.id, record.row, time_us))

    def drained(self) -> bool:
        """Nothing is ready, delayed or leased."""
        return not self.store.length and not self.store.leased

    def stats(self, time_us: int) -> QueueStats:
        """What every replica knows. `activity.py` adds the rest."""
        store, failures = self.store, self.outcomes.failures
        oldest = store.oldest_ready_us()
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
            max_rate=self.max_rate,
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


def _needs_record(row: Row) -> bool:
    """Whether the row cannot be stored in a batch."""
    return bool(row.delay_us or row.ttl_us or row.group)


def _are_only_delayed(rows: Sequence[Row]) -> bool:
    """Whether each row has a delay, and needs neither a group nor deduplication."""
    return all(row.delay_us and not row.group and not row.dedup_id for row in rows)


def _due_us(row: Row, put_at_us: int, moment: Moment, delay_us: int) -> int:
    """When a delay that starts now ends. That is with the ttl at the latest, so that an expired
    message blocks nothing."""
    due_us = moment.real_time_us + delay_us
    if row.ttl_us and moment.supports(rules.TTL_ENDS_DELAY):
        return min(due_us, put_at_us + row.ttl_us)
    return due_us


def _batch_size(rows: Sequence[Row]) -> int | None:
    """Return the size of rows that form one batch and need no deduplication; otherwise None."""
    priority, total = rows[0].priority, 0
    for row in rows:
        if row.delay_us or row.ttl_us or row.group or row.dedup_id or row.priority != priority:
            return None
        total += len(row.body) if not row.headers else size(row)
    return total


def _settled(record: Record, moment: Moment) -> Record:
    """Clear the lease, so that further use of its token is STALE. It stays `was_leased`."""
    keeps_client = not record.deliveries and moment.supports(features.RETURNED_RECORDS)
    client = record.client if keeps_client else 0
    return replace(record, token=0, client=client, consumer=0, begun=False)


def _refused(record: Record, moment: Moment) -> Record:
    """A nack ends a suspicion, but must not earn a spared message another extra delivery."""
    return replace(_settled(record, moment), reason=SUSPECT if record.reason == SPARED else "")


def _uncounted(record: Record, moment: Moment) -> Record:
    deliveries = record.deliveries - 1 if record.begun else record.deliveries
    return _settled(replace(record, deliveries=deliveries), moment)
