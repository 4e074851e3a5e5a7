"""The queue state machine of one partition: routes each operation to its `Queue`.

Outcomes depend only on the state and the `Moment`. Nothing expires except through a log entry.
Failure texts returned by `apply` are replicated state and must not be reworded.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right, insort
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from itertools import chain, islice
from typing import Any

from msgspec.structs import replace

from ... import features
from ...errors import Code
from ...limits.names import Prefixes
from ...migration import rules
from ...plugin import Failure, Moment, Result, StateMachine
from ...replica.body_files import Blocks, BodyFile
from ...replica.replica import Replica
from ..messages import (
    IDS_PER_OPERATION,
    ROOM,
    STALE,
    CancelMessages,
    CauseCounts,
    ClaimCancelled,
    Compact,
    ConditionStatus,
    Configure,
    ConfigureSettings,
    CountCauses,
    Counted,
    Declare,
    Declared,
    DeclareSettings,
    DeleteQueue,
    DeleteSchedule,
    Delivered,
    Discard,
    DropDeadLetters,
    Expire,
    FindMessages,
    FoundBatch,
    FoundMessages,
    GetActivity,
    GetBatch,
    GetStats,
    GiveUpBodies,
    Lease,
    Leased,
    ListGroups,
    ListLostBodies,
    ListSchedules,
    MarkUnreadable,
    OpenBatch,
    Peek,
    PeekMatches,
    Processed,
    Purge,
    Put,
    PutSchedule,
    QueueSettings,
    QueueStats,
    QueueStatsList,
    Recall,
    RecordedLeases,
    RecordLeases,
    Redrive,
    ReportBusy,
    RescheduleMessages,
    ResolveByCause,
    Retry,
    RunRow,
    RunSchedule,
    Scheduled,
    ScheduleList,
    ScheduleRow,
    Seal,
    Settle,
    Settled,
    SettleNamed,
    SettleOwn,
    SomeSettings,
    Started,
    Take,
    Taken,
    UpdateCredit,
    WatchCondition,
    WatchQueues,
    clip,
)
from ..migration.operations import EndDelays
from ..settings import Sources
from . import (
    batching,
    cancelled,
    dead_letters,
    edits,
    expiring,
    group_paces,
    invariants,
    leasing,
    passed_delays,
    putting,
    settling,
    snapshot,
    turns,
)
from .causes import NAME_BYTES_MAX
from .dedup import find_recorded
from .files import FileBuilder, compact_block
from .migration import inheritance, old_entries
from .peeking import peek
from .queue import Queue
from .records import CONSUMERS_MAX, QUEUES_MAX, SealedRow
from .store import MessageStore, Shared

STATS_MAX = 1_000

NO_QUEUE = Failure(Code.NO_QUEUE, "there is no such queue; declare it first")
TABLE_FULL = Failure(
    Code.NO_ROOM, f"the partition has {QUEUES_MAX} queues; delete some or use another name"
)
_NOT_READ = Failure(Code.MALFORMED, "only the leader's plugin answers this")
_FOR_THE_LEADER = (
    UpdateCredit, ListLostBodies, Started, GetActivity, ListGroups, ReportBusy, WatchQueues,
)  # fmt: skip

_CHANGES: dict[type[Any], Callable[[Queue, Moment, Any], Result]] = {
    Retry: lambda queue, moment, retry: Settled((settling.retry(queue, moment, retry),)),
    Recall: lambda queue, moment, recall: Processed(settling.recall(queue, moment, recall)),
    CancelMessages: edits.edit,
    RescheduleMessages: edits.edit,
    Redrive: dead_letters.redrive,
    ResolveByCause: dead_letters.resolve_by_cause,
    Discard: lambda queue, _, discard: Counted(dead_letters.discard(queue.store, discard.ids)),
    ClaimCancelled: lambda queue, moment, claim: cancelled.claim(queue.store, moment, claim),
    OpenBatch: batching.open_batch,
    DropDeadLetters: old_entries.drop_dead_letters,
    EndDelays: old_entries.end_delays,
}
"""The operations that need only their queue."""


class QueueTable(StateMachine):
    """All queues of a partition. `dirty` names those that changed since the plugin last checked for
    possible leases and finished waits."""

    def __init__(self) -> None:
        self.shared = Shared()
        self.queues: dict[str, Queue] = {}
        self.names: list[str] = []
        self.prefixes = Prefixes()
        self.dirty: dict[str, None] = {}
        self.changed_schedules: dict[tuple[str, str], None] = {}
        """As `dirty`, by queue and name."""
        self.has_applied: Callable[[int, int], bool] = lambda client, sequence: False
        """That of the replica, once it is attached."""
        self.wall_offset_us = 0
        """The last that a put had, for the next leader. A snapshot omits it."""
        self._garbage: deque[Iterator[None]] = deque()
        self._apply: dict[type[Any], Callable[[Moment, Any], Result]] = {
            Declare: self._declare,
            Configure: self._configure,
            DeclareSettings: self._declare_settings,
            ConfigureSettings: self._configure_settings,
            Put: self._put,
            Settle: self._settle,
            SettleOwn: self._settle,
            SettleNamed: self._settle,
            PutSchedule: self._put_schedule,
            DeleteSchedule: self._delete_schedule,
            RunSchedule: self._run_schedule,
            DeleteQueue: self._delete,
            Lease: self._lease,
            Take: self._take,
            Expire: self._expire,
            Seal: self._seal,
            Compact: self._compact,
            MarkUnreadable: self._mark_unreadable,
            RecordLeases: lambda moment, operation: RecordedLeases(operation.leases),
            GiveUpBodies: lambda moment, operation: _NOT_READ,
            Purge: self._purge,
            **dict.fromkeys(_CHANGES, self._change),
        }

    def attach(self, replica: Replica) -> None:
        replica.body_files = self.shared.files.ledger
        self.shared.keyed = replica.keyed
        self.has_applied = replica.has_applied

    def on_cluster_version(self, old: int, new: int) -> None:
        if old < features.INHERITED_SETTINGS <= new:
            for queue in self.queues.values():
                inheritance.convert(queue, old)

    def apply(self, moment: Moment, operation: Any) -> Result:
        result = self._apply[type(operation)](moment, operation)
        while self.shared.with_ending_batches:
            name, _ = self.shared.with_ending_batches.popitem()
            batching.finish_ended(self.queues[name], moment)
            self.dirty[name] = None
        return result

    def query(self, moment: Moment, query: Any) -> Result:
        if type(query) is GetStats:
            return QueueStatsList(tuple(self.stats(query, moment.real_time_us)))
        if isinstance(query, _FOR_THE_LEADER):
            return _NOT_READ
        queue = self.queues.get(query.queue)
        if type(query) is GetBatch:
            batch = queue and batching.find(queue.store, query.name, moment.real_time_us)
            return FoundBatch(batch.row(moment.real_time_us) if batch else None)
        if queue is None:
            return NO_QUEUE
        if type(query) is WatchCondition:
            return ConditionStatus(is_satisfied(queue, query.condition, query.size, query.bytes))
        if type(query) is CountCauses:
            counts = queue.store.causes.commonest()
            return CauseCounts(counts, len(queue.store.dead) - sum(count for _, count in counts))
        if type(query) is FindMessages:
            return FoundMessages(queue.store.may_hold(query.ids))
        if type(query) is ListSchedules:
            schedules = queue.schedules
            return schedules.page(query.after, queue.store) if schedules else ScheduleList(())
        assert isinstance(query, Peek | PeekMatches), query
        selected = peek(queue.store, query, moment, moment.real_time_us)
        rows = [record.row for record in selected.records]
        return _NOT_READ if SealedRow in map(type, rows) else selected.result(rows)

    # --- queues ---------------------------------------------------------------------------------

    def _declare(self, moment: Moment, operation: Declare) -> Result:
        queue = self.queues.get(operation.queue)
        if queue is not None:
            return Declared(queue.settings, queue.paused)
        has_reserve = moment.supports(rules.RESERVES)
        if not self.prefixes.admits(operation.queue, len(self.queues), QUEUES_MAX, has_reserve):
            return TABLE_FULL
        self.prefixes.add(operation.queue)
        queue = Queue(operation.queue, self.shared, operation.settings)
        queue.store.set_dead_retention(operation.dead_retention_us)
        self.queues[queue.name] = queue
        insort(self.names, operation.queue)
        return Declared(operation.settings, created=True)

    def _configure(self, moment: Moment, operation: Configure) -> Result:
        queue = self.queues.get(operation.queue)
        if queue is None:
            return NO_QUEUE
        if operation.settings is not None and operation.before in (None, queue.settings):
            queue.settings = operation.settings
        if operation.dead_retention_us is not None and operation.settings in (None, queue.settings):
            queue.store.set_dead_retention(operation.dead_retention_us)
        if queue.sources is not None:
            queue.set_sources(queue.sources.replaced(queue.stored_values()))
        if operation.paused is not None:
            queue.paused = operation.paused
        self.dirty[queue.name] = None
        return Declared(queue.settings, queue.paused)

    def _declare_settings(self, moment: Moment, operation: DeclareSettings) -> Result:
        found = self._declare(moment, Declare(operation.queue, QueueSettings()))
        if not isinstance(found, Declared):
            return found
        queue = self.queues[operation.queue]
        sources = queue.current_sources().declared(operation.declaration)
        return replace(self._set_sources(moment, queue, sources), created=found.created)

    def _configure_settings(self, moment: Moment, operation: ConfigureSettings) -> Result:
        queue = self.queues.get(operation.queue)
        if queue is None:
            return NO_QUEUE
        sources = queue.current_sources().reconfigured(operation.settings, operation.reset)
        return self._set_sources(moment, queue, sources)

    def _set_sources(self, moment: Moment, queue: Queue, sources: Sources) -> Declared:
        outranking = SomeSettings()
        if moment.supports(features.INHERITED_SETTINGS):
            sources = sources.adopted()
            outranking = sources.outranking_values()
        queue.set_sources(sources)
        self.dirty[queue.name] = None
        return Declared(queue.settings, queue.paused, outranking=outranking)

    def _delete(self, moment: Moment, operation: DeleteQueue) -> Result:
        queue = self.queues.get(operation.queue)
        if queue is None:
            return Counted(0, found=False)
        if operation.if_empty and (kept := queue.store.count + len(queue.schedule_names)):
            return Counted(kept)
        del self.queues[queue.name]
        self.prefixes.remove(queue.name)
        del self.names[bisect_left(self.names, queue.name)]
        count = queue.store.count
        for client, consumer in islice(queue.store.holders, CONSUMERS_MAX):
            deleted = Delivered(queue.name, consumer, after=0, deliveries=(), deleted=True)
            moment.notify(client, deleted)
        for name in queue.schedule_names:
            self._on_schedule_changed(queue, name)
        self._garbage.append(queue.delete())
        self.dirty[queue.name] = None
        return Counted(count)

    def _purge(self, moment: Moment, operation: Purge) -> Result:
        queue = self.queues.get(operation.queue)
        if queue is None:
            return NO_QUEUE
        count, steps = queue.purge_dead() if operation.dead else queue.purge()
        self._garbage.append(steps)
        self.dirty[queue.name] = None
        return Counted(count)

    # --- messages -------------------------------------------------------------------------------

    def _put(self, moment: Moment, operation: Put) -> Result:
        queue = self.queues.get(operation.queue)
        if queue is None or operation.expects & ~queue.declared:
            return NO_QUEUE
        self.dirty[queue.name] = None
        if operation.key and not moment.supports(features.WHOLE_JOBS):
            return old_entries.put_with_key(queue, moment, operation)
        if operation.key or operation.options or operation.batch:
            self.wall_offset_us = operation.wall_offset_us or self.wall_offset_us
            put = batching.put_parts if operation.batch else putting.put
            return put(queue, moment, operation)
        if operation.atomic and (stored := find_recorded(self.shared.keyed, moment, operation)):
            return stored
        if moment.digest and queue.dedup.entries:
            rows = queue.dedup.as_first_sent(operation.rows, moment.digest)
            operation = replace(operation, rows=rows)
        return putting.put(queue, moment, operation)

    def _settle(self, moment: Moment, operation: Settle) -> Result:
        queue = self.queues.get(operation.queue)
        if queue is None:
            return Settled((STALE,) * len(operation.rows))
        self.dirty[queue.name] = None
        if type(operation) is SettleNamed:
            settle = settling.settle_own if operation.own else settling.settle
            worker = clip(operation.worker, NAME_BYTES_MAX)
            return Settled(settle(queue, moment, operation.rows, worker))
        if type(operation) is SettleOwn:
            return Settled(settling.settle_own(queue, moment, operation.rows))
        return Settled(settling.settle(queue, moment, operation.rows))

    def _change(self, moment: Moment, operation: Any) -> Result:
        queue = self.queues.get(operation.queue)
        if queue is None:
            return NO_QUEUE
        self.dirty[queue.name] = None
        return _CHANGES[type(operation)](queue, moment, operation)

    def _lease(self, moment: Moment, operation: Lease) -> Result:
        queue = self.queues.get(operation.queue)
        if queue is None:
            return NO_QUEUE
        expired, count = queue.expired, leasing.lease(queue, moment, operation)
        if queue.expired > expired:
            self.dirty[queue.name] = None
        return Leased(moment.number * IDS_PER_OPERATION, count)

    def _take(self, moment: Moment, take: Take) -> Result:
        queue = self.queues.get(take.queue)
        if queue is None or not queue.allows_take or take.expects & ~queue.declared:
            return Taken(0)
        self.dirty[queue.name] = None
        lease = Lease(queue.name, moment.client, take.consumer, take.count, begun=True)
        return Taken(leasing.lease(queue, moment, lease))

    def _expire(self, moment: Moment, operation: Expire) -> Result:
        count = 0
        workers = {message: clip(name, NAME_BYTES_MAX) for message, name in operation.workers}
        for name, message, deadline_us in operation.rows:
            queue = self.queues.get(name)
            if queue is None:
                continue
            if not message:
                queue.dedup.on_timer(moment.time_us, queue.settings.dedup_us)
                turns.resume_groups(queue.store, moment.time_us)
            elif not expiring.expire(
                queue, moment, message, deadline_us, workers.get(message, ""), count
            ):
                continue
            self.dirty[name] = None
            count += 1
        return Processed(count)

    # --- schedules ------------------------------------------------------------------------------

    def schedule(self, queue: str, name: str) -> ScheduleRow | None:
        schedules = self.queues[queue].schedules if queue in self.queues else None
        return schedules.by_name.get(name) if schedules else None

    def _put_schedule(self, moment: Moment, operation: PutSchedule) -> Result:
        queue = self.queues.get(operation.queue)
        if queue is None:
            return NO_QUEUE
        stored = queue.own_schedules().declare(operation.schedule, operation.local_s, moment.number)
        if isinstance(stored, Failure):
            return stored
        self._on_schedule_changed(queue, stored.name)
        return Scheduled(stored.next_us)

    def _delete_schedule(self, moment: Moment, operation: DeleteSchedule) -> Result:
        queue = self.queues.get(operation.queue)
        if queue is None or queue.schedules is None or not queue.schedules.remove(operation.name):
            return Counted(0)
        self._on_schedule_changed(queue, operation.name)
        return Counted(1)

    def _run_schedule(self, moment: Moment, run: RunSchedule) -> Result:
        queue, message = self.queues.get(run.queue), moment.number * IDS_PER_OPERATION
        if queue is None or queue.schedules is None:
            return Processed(0)
        if (row := queue.schedules.advance(run, message)) is not None:
            putting.put_record(queue, message, row, moment, delay_us=0)
            if moment.supports(features.LAST_RUNS):
                queue.schedules.last_runs.set(run.name, RunRow(message, run.due_us))
        self._on_schedule_changed(queue, run.name)
        return Processed(int(row is not None))

    def _on_schedule_changed(self, queue: Queue, name: str) -> None:
        self.dirty[queue.name] = self.changed_schedules[queue.name, name] = None

    # --- body files -----------------------------------------------------------------------------

    def _seal(self, moment: Moment, operation: Seal) -> Result:
        builder = FileBuilder(moment.number, operation.block_bytes, operation.file_bytes)
        for part in operation.parts:
            if (queue := self.queues.get(part.queue)) is not None:
                queue.store.seal(builder, part.ids)
        builder.finish(self.shared.files)
        return Processed(builder.block)

    def _compact(self, moment: Moment, operation: Compact) -> Result:
        self.shared.files.replace(
            operation.file, moment.number, operation.blocks, operation.used_bytes
        )
        return Processed(len(operation.blocks))

    def _mark_unreadable(self, moment: Moment, operation: MarkUnreadable) -> Result:
        file = operation.file
        if operation.blocks:
            self.shared.unreadable[file] = operation.blocks
        else:
            self.shared.unreadable.pop(file, None)
        for queue in self.queues.values():
            for block in list(queue.store.aside.files.get(file, ())):
                queue.store.bring_back(file, block)
                self.dirty[queue.name] = None
        return Processed(len(operation.blocks))

    # --- deadlines ------------------------------------------------------------------------------

    def deadlines_pending(self) -> bool:
        shared = self.shared
        in_log_time = shared.due or shared.dedup or shared.paces
        return bool(in_log_time or shared.delays or shared.ttl or shared.retention)

    def next_deadline_us(self, outage_us: int = 0) -> int | None:
        """A lower bound on the log time at which `passed` finds something, if it ever will."""
        shared = self.shared
        times = [shared.due.next_us(), shared.dedup.next_us(), shared.paces.next_us()]
        for real_us in (shared.delays.next_us(), shared.ttl.next_us(), shared.retention.next_us()):
            if real_us is not None:
                times.append(real_us - outage_us)
        return min([time for time in times if time is not None], default=None)

    def passed(
        self,
        time_us: int,
        limit: int,
        outage_us: int = 0,
        delay_ration: Callable[[Queue], int | None] = lambda queue: None,
    ) -> tuple[tuple[str, int, int], ...]:
        """Return up to `limit` passed deadlines as `Expire` rows, skipping unfreed garbage."""
        found: list[tuple[str, int, int]] = []
        for message, store in self.shared.due.due(time_us, limit):
            record = store.leased.get(message)
            if record is not None and self._is_live(store):
                found.append((store.name, message, record.due_us))
        for key, name in self.shared.dedup.due(time_us, limit - len(found)):
            timer = self.queues[name].dedup.timer if name in self.queues else None
            if timer is not None and timer[1] == key:  # not that of a deleted namesake
                found.append((name, 0, 0))
        groups = 0
        for _, paces in self.shared.paces.due(time_us, limit - len(found)):
            if groups < group_paces.STEP:
                found.append((paces.queue, 0, 0))
                groups += len(paces.groups)
        # Each of these rows expires many messages, so take one at a time.
        for message, store in self.shared.retention.due(time_us + outage_us, 1):
            if store.dead_timer is not None and len(found) < limit:
                found.append((store.name, message, store.dead_timer[0]))
        found += self._passed_in_turn(time_us + outage_us, limit - len(found), delay_ration)
        return tuple(found)

    def _passed_in_turn(
        self, real_us: int, limit: int, delay_ration: Callable[[Queue], int | None]
    ) -> list[tuple[str, int, int]]:
        """Take delays and ttls from each queue in turn, so that none waits for another's flood."""
        lines: deque[Iterator[tuple[str, int, int]]] = deque()
        for _, delays in self.shared.delays.due(real_us, limit):
            queue = self.queues[delays.queue]
            store, ration = queue.store, delay_ration(queue)
            lines += passed_delays.sources(store, delays, real_us, limit, ration)
        lines += (ttls.passed(real_us) for _, ttls in self.shared.ttl.due(real_us, limit))
        found: dict[tuple[str, int, int], None] = {}
        while lines and len(found) < limit:
            rows = lines.popleft()
            if (row := next(rows, None)) is not None:
                found[row] = None
                lines.append(rows)
        return list(found)

    def _is_live(self, store: MessageStore) -> bool:
        queue = self.queues.get(store.name)
        return queue is not None and queue.store is store

    # --- memory ---------------------------------------------------------------------------------

    @property
    def has_garbage(self) -> bool:
        return bool(self._garbage)

    def free(self) -> None:
        """Free one step of purged or deleted messages."""
        if self._garbage and next(self._garbage[0], self) is self:
            self._garbage.popleft()

    def release(self) -> Iterator[None]:
        """Free a discarded table in steps."""
        self._apply.clear()
        yield from chain.from_iterable(self._garbage)
        while self.queues:
            _, queue = self.queues.popitem()
            yield from queue.delete()

    # --- for the offline tools ------------------------------------------------------------------

    def free_all(self) -> None:
        while self.has_garbage:
            self.free()

    def files_in_use(self) -> dict[int, BodyFile]:
        return {number: use.file for number, use in self.shared.files.uses.items()}

    def salvage_body_file(self, number: int, found: Blocks) -> tuple[Compact, int]:
        """The command that keeps only the blocks found, and the number of bodies that it gives up.
        Their messages become dead letters at delivery."""
        masked = list(zip(found, self.shared.files.uses[number].masks, strict=True))
        kept = tuple(compact_block(block or b"", mask) for block, mask in masked)
        lost = sum(mask.bit_count() for block, mask in masked if block is None)
        return Compact(number, kept), lost

    # --- state machine interface ----------------------------------------------------------------

    def snapshot(self) -> Iterable[bytes]:
        return snapshot.capture(self.queues, self.shared)

    def restore(self, chunk: bytes) -> None:
        snapshot.restore(self.queues, self.shared, chunk)

    def restored(self) -> None:
        self.names = sorted(self.queues)
        self.prefixes = Prefixes(self.names)
        self.shared.files.restored()
        snapshot.end_queue(self.queues)

    def footprint(self) -> int:
        return self.shared.bytes

    def memory_bytes(self) -> int:
        return self.shared.memory

    def size(self) -> int:
        return sum(
            1 + queue.store.count + len(queue.dedup.entries) + len(queue.schedule_names)
            for queue in self.queues.values()
        )

    def check(self) -> None:
        assert self.names == sorted(self.queues)
        for queue in self.queues.values():
            queue.check()
            invariants.check_store(queue.store)
        invariants.check_unused()
        invariants.check_deadlines(self.queues.values(), self.shared, self.has_garbage)
        if not self._garbage:
            invariants.check_usage(self.queues.values(), self.shared)

    # --- inspection -----------------------------------------------------------------------------

    def stats(self, query: GetStats, time_us: int) -> list[QueueStats]:
        return [queue.stats(time_us) for queue in self.select(query)]

    def select(self, query: GetStats, readable: Callable[[str], bool] | None = None) -> list[Queue]:
        """Return the queues in name order."""
        if query.exact:
            names = [query.prefix] if query.prefix in self.queues else []
        else:
            start = max(
                bisect_left(self.names, query.prefix), bisect_right(self.names, query.after)
            )
            names = []
            most = query.limit if 0 < query.limit < STATS_MAX else STATS_MAX
            for name in islice(filter(readable, islice(self.names, start, None)), most):
                if not name.startswith(query.prefix):
                    break
                names.append(name)
        return [self.queues[name] for name in names]


def is_satisfied(queue: Queue, condition: int, count: int, total: int) -> bool:
    """Whether the condition of a `WatchCondition` holds. A request for more room than the queue's
    capacity is satisfied when the queue is empty."""
    if condition != ROOM:
        return queue.drained()
    most, most_bytes = queue.settings.max_length, queue.settings.max_bytes
    count, total = min(count, most or count), min(max(total, 1), most_bytes or total + 1)
    return queue.has_room(count, total)
