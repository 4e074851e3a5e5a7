"""Orders the writes of each name and holds back reads while one is in progress.

A write completes when the backend has stored it and its invalidation is complete. Until then
linearizable fetches of the name wait. Writes that arrive close together, with no fetch between
them, form a batch and share one invalidation. For writes of many names, see `bulk_writes.py`.

A write cancels the loads from a remote store that it may overtake. So that a hot key's reads do not
starve, those that have waited for one batch are loaded before the next begins.

An owned line may be dirty, so any use of it starts with a *recall*: a batch without writes. The
owner ends it with an acknowledgement, or with a write-back, which runs before all that waits.
If the owner has no lease, the use takes it off the record instead. So while an owner is on record,
nobody has seen or changed the stored value, and its write-back is accepted.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Sequence
from itertools import islice

from ...errors import Code
from ...plugin import Failure, GroupId, Port, Request, Result
from ..messages import BOUNDED, BULK, Cas, Name
from .backend import Fetch, FetchKey, Write
from .bulk_writes import BulkWrite, Part
from .directory import Directory, Owner
from .invalidation import Invalidation, InvalidationTracker
from .router import Router

JOIN_S = 0.01
"""Writes may join a batch for this long. Without a limit, a hot key's batch would never finish."""

WRITES_MAX = 20_000
"""Unfinished writes per home; more are refused. A bulk write counts once for each key."""

RECALLS_MAX = 250
"""A clear or a handover recalls so many lines at a time, so that their owners keep up."""

LATENCIES_MAX = 1_000

NO_VERSION = -1

BUSY = Failure(
    Code.BUSY, f"the limit of {WRITES_MAX} writes is pending in this partition; retry later"
)
NO_BULK = Failure(Code.TOO_LARGE, "a Redis store takes no bulk writes; write each key singly")
MOVED = Failure(Code.NOT_LEADER, "the partition's leader changed before the write began; retry")


class WriteBatch:
    """Unfinished writes of one name, or clears of one cache (empty key).

    `fetches` and `queued` are the reads and later writes that wait for it. `invalidation` is None
    while a clear waits for earlier writes to its cache. `dirty` means that the backend's value may
    be outdated. `owner` is set when the owner's write-back has joined. A batch that `is_shared`
    covers several names, and has only one write: a `Part`.
    """

    __slots__ = (
        "began_at",
        "dirty",
        "fetches",
        "invalidation",
        "is_shared",
        "name",
        "owner",
        "queued",
        "unapplied",
        "writes",
    )

    def __init__(self, name: Name, began_at: float) -> None:
        self.name = name
        self.began_at = began_at
        self.invalidation: Invalidation | None = None
        self.writes: list[Write] = []
        self.unapplied = 0
        self.dirty = False
        self.owner: Owner | None = None
        self.is_shared = False
        self.fetches: dict[FetchKey, Fetch] = {}
        self.queued: list[Write] = []

    @property
    def is_invalidated(self) -> bool:
        return self.invalidation is not None and not self.invalidation.owing

    @property
    def finished(self) -> bool:
        return not self.unapplied and self.is_invalidated

    def may_be_joined(self, now: float) -> bool:
        is_closed = self.is_shared or self.dirty or self.fetches or self.queued
        return not is_closed and now < self.began_at + JOIN_S


class WriteScheduler:
    """Calls `respond` once for each write, with its result or failure."""

    def __init__(
        self,
        port: Port,
        group: GroupId,
        term: int,
        directory: Directory,
        backend: Router,
        invalidations: InvalidationTracker,
        respond: Callable[[Write, Result], None],
    ) -> None:
        self.batches: dict[Name, WriteBatch] = {}
        self.behind_reads: dict[Name, tuple[object, list[Write]]] = {}
        """The read in progress that goes first, and the writes that wait for it."""
        self.blocked_fetches = 0
        self.contended = False
        """During `respond`: other requests wait for the name."""
        self.latencies: deque[float] = deque(maxlen=LATENCIES_MAX)
        self.counts = {"writes": 0, "recalls": 0, "write_backs": 0}
        self._port = port
        self._group = group
        self._term = term
        self._directory = directory
        self._backend = backend
        self._invalidations = invalidations
        self._respond = respond
        self._busy_keys: dict[str, int] = {}  # by cache
        self._unfinished: dict[tuple[int, int], Write] = {}
        self._further_keys = 0  # of the unfinished bulk writes, beyond their first
        self._deferred: list[Write] = []
        self._changed: list[WriteBatch] = []

    def submit(self, request: Request, position: int, defer: bool) -> None:
        """Accept a write or its retry. With `defer`, it waits for `start_deferred`."""
        is_bulk = type(request.operations[position]) in BULK
        write = (BulkWrite if is_bulk else Write)(request, position, self._port.now())
        original = self._unfinished.get(write.identity)
        if original is not None:
            original.request, original.position = request, position
        elif is_bulk and self._backend.remote:
            self._respond(write, NO_BULK)
        elif len(self._unfinished) + self._further_keys >= WRITES_MAX:
            self._respond(write, BUSY)
        else:
            self._unfinished[write.identity] = write
            if is_bulk:
                self._further_keys += len(write.operation.keys) - 1
            if defer:
                self._deferred.append(write)
            else:
                self._start(write)

    def start_deferred(self) -> None:
        deferred, self._deferred = self._deferred, []
        # Lines written under the previous home come before all that waited for this one.
        for write in sorted(deferred, key=lambda write: not write.dirty):
            self._start(write)

    def invalidate(self, name: Name) -> None:
        """Invalidate an evicted line, and hold back its reads until no holder has it."""
        if name not in self.batches and (name[0], "") not in self.batches:
            batch = self._open(name)
            self._execute(batch)
            self._changed.append(batch)

    def read_after_writes(self, fetch: Fetch) -> None:
        """Pass a fetch to the backend once its name is idle, or for a bounded read, clean."""
        if self._directory.owners:
            self._recall(fetch.name)
        batch = self.batches.get(fetch.name) or self.batches.get((fetch.name[0], ""))
        if batch is None or (fetch.mode == BOUNDED and not batch.dirty):
            self._backend.read(fetch)
        else:
            key = fetch.key
            if key not in batch.fetches:
                self.blocked_fetches += 1
            batch.fetches[key] = fetch

    def applied(self, writes: Sequence[Write], results: Sequence[Result]) -> None:
        for write, result in zip(writes, results, strict=True):
            write.result = result
            for name in write.part_names if type(write) is BulkWrite else (write.name,):
                batch = self.batches[name]
                batch.unapplied -= 1
                if not batch.unapplied:
                    self._changed.append(batch)

    def invalidated(self, names: Iterable[Name]) -> None:
        for name in names:
            self._changed.append(self.batches[name])

    def advance(self) -> None:
        """Finish completed batches and propose new writes, until nothing changes."""
        while True:
            changed, self._changed = self._changed, []
            for batch in changed:
                if batch.finished and self.batches.get(batch.name) is batch:
                    self._finish(batch)
            if self.behind_reads:
                for name, (read, _) in list(self.behind_reads.items()):
                    if self._backend.read_in_progress(name) is not read:
                        self._start_behind_reads(name)
            self._backend.propose_writes()
            if not self._changed:
                break

    def fail_all(self, failure: Failure) -> None:
        for write in self._deferred:
            del self._unfinished[write.identity]
            self._respond(write, MOVED)
        for write in self._unfinished.values():
            self._respond(write, failure)
        self._unfinished.clear()
        self._further_keys = 0
        self._deferred.clear()
        self.batches.clear()
        self.behind_reads.clear()

    def _open(self, name: Name) -> WriteBatch:
        batch = self.batches[name] = WriteBatch(name, self._port.now())
        if name[1]:
            self._busy_keys[name[0]] = self._busy_keys.get(name[0], 0) + 1
        return batch

    def _recall(self, name: Name) -> None:
        """Take a line back from its owner."""
        if name not in self.batches and name in self._directory.owners:
            if self._directory.live_owner(name, self._port.now()) is None:
                # Others will now see the stored value, so no later lease may cover the dirty one.
                floor = self._backend.latest_version(name[0]) + 1
                self._directory.miss(self._directory.owners[name].holder, name, floor)
                return
            self.counts["recalls"] += 1
            self._execute(self._open(name))

    def _start_for_owner(self, write: Write) -> bool:
        """Handle a `WriteBack` that must not wait for a recall, since the recall waits for it."""
        owner = self._directory.owners.get(write.name)
        sent = write.write_back
        if owner is None or sent is None or owner.holder.name != str(write.request.client):
            return False
        if write.identity == owner.identity:  # The response was lost.
            del self._unfinished[write.identity]
            self._respond(write, owner.grant)
            return True
        if not write.dirty or sent.version != owner.grant.version:
            return False
        if self._directory.live_owner(write.name, self._port.now()) is None:
            # The key may have expired since, and been missing from a listing.
            write.operation = Cas(*write.name, sent.value, sent.version, sent.ttl_us, sent.number)
        self.counts["write_backs"] += 1
        batch = self.batches.get(write.name) or self._open(write.name)
        batch.owner = owner
        self._join(batch, write)
        if batch.invalidation is None:
            self._execute(batch)
        return True

    def _make_conditional(self, write: Write) -> None:
        """A line from an earlier home is stored unless the key has changed. One that this home
        took back is refused, but by the backend: a retry must get its original result."""
        sent = write.write_back
        assert sent is not None
        version = sent.version if sent.term < self._term else NO_VERSION
        write.operation = Cas(*write.name, sent.value, version, sent.ttl_us, sent.number)

    def _restore_owner(self, batch: WriteBatch, owner: Owner) -> None:
        """A write-back failed. The line stays dirty until its owner has retried or given up."""
        # This node may have lost leadership. Cachers retry the fetches, which checks that again.
        self.blocked_fetches -= len(batch.fetches)
        batch.fetches.clear()
        if owner.holder.may_write_back:
            number, version = batch.writes[0].operation.number - 1, owner.grant.version
            self._directory.record(owner.holder, batch.name, number, version, self._port.now())
            self._directory.owners[batch.name] = owner
            if self._directory.live_owner(batch.name, self._port.now()) is not None:
                self._recall(batch.name)

    def _start(self, write: Write) -> None:
        if type(write) is BulkWrite:
            self._start_bulk(write)
            return
        cache, key = name = write.name
        if write.write_back is not None:
            if self._start_for_owner(write):
                return
            if write.dirty:
                self._make_conditional(write)
        if self.behind_reads:
            if name in self.behind_reads:
                self.behind_reads[name][1].append(write)
                return
            if not key:  # A clear cancels the reads, so their writes start first.
                for waiting in [one for one in self.behind_reads if one[0] == cache]:
                    self._start_behind_reads(waiting)
        if self._directory.owners:
            self._recall(name)
        remote, now = self._backend.remote, self._port.now()
        overtaken = self._backend.cancel_reads(name) if remote else ()
        clear, batch = self.batches.get((cache, "")), self.batches.get(name)
        if clear is not None and type(write) is not Part:
            clear.queued.append(write)
        elif batch is None:
            batch = self._open(name)
            self._join(batch, write)
            if key:
                self._execute(batch)
            else:
                self._execute_waiting_clear(cache)
        elif remote or not batch.may_be_joined(now):
            batch.queued.append(write)
        else:
            self._join(batch, write)
        for fetch in overtaken:
            self.read_after_writes(fetch)

    def _start_bulk(self, write: BulkWrite) -> None:
        batches, held = self.batches, self._directory.held
        if (clear := batches.get((write.name[0], ""))) is not None:
            clear.queued.append(write)
            return
        used: list[Name] = []
        idle: list[Name] = []
        for name in write.names():
            (used if name in held or name in batches else idle).append(name)
        for part in write.split(used, idle):
            self._start(part)

    def _finish_part(self, part: Part) -> Write | None:
        """Release the part's other names. Return its bulk write, if that is now complete."""
        for name in part.others:
            del self.batches[name]
        part.whole.unfinished -= 1
        if part.whole.unfinished:
            return None
        self._further_keys -= len(part.whole.operation.keys) - 1
        return part.whole

    def _start_behind_reads(self, name: Name) -> None:
        for write in self.behind_reads.pop(name)[1]:
            self._start(write)

    def _join(self, batch: WriteBatch, write: Write) -> None:
        batch.writes.append(write)
        batch.unapplied += 1
        batch.dirty |= write.dirty
        self.counts["writes"] += 1
        number = getattr(write.operation, "number", 0)
        if number:
            writer = str(write.request.client)
            if self._invalidations.count_write_as_ack(
                writer, batch.name, self._floor(batch), number
            ):
                self._changed.append(batch)
        if batch.invalidation is not None:
            self._begin(batch, write)

    def _execute(self, batch: WriteBatch) -> None:
        """Invalidate and store in parallel."""
        batch.dirty |= batch.name in self._directory.owners
        floor = self._floor(batch)
        batch.invalidation = self._invalidations.start(batch.name, floor, self._port.now())
        for write in batch.writes:
            self._begin(batch, write)

    def _begin(self, batch: WriteBatch, write: Write) -> None:
        """Pass a write to the backend, or for the last of its parts, a bulk write."""
        if type(write) is not Part:
            self._backend.write(write)
            return
        if write.others:
            batch.is_shared = True
            self.batches.update(dict.fromkeys(write.others, batch))
            self.counts["writes"] += len(write.others)
        write.whole.unbegun -= 1
        if not write.whole.unbegun:
            self._backend.write(write.whole)

    def _finish(self, batch: WriteBatch) -> None:
        """Answer the writes, then run the waiting fetches, then the waiting writes."""
        cache, key = name = batch.name
        # A bounded read may predate the save. Later fetches must not share its result.
        overtaken = self._backend.cancel_reads(name) if self._backend.remote else ()
        del self.batches[name]
        self._invalidations.finish(name)
        if key:
            self._busy_keys[cache] -= 1
            if not self._busy_keys[cache]:
                del self._busy_keys[cache]
        if batch.owner is not None and type(batch.writes[0].result) is Failure:
            self._restore_owner(batch, batch.owner)
        self.contended = bool(batch.fetches or batch.queued) or (cache, "") in self.batches
        now = self._port.now()
        for member in batch.writes:
            write = self._finish_part(member) if type(member) is Part else member
            if write is None:
                continue
            assert write.result is not None
            del self._unfinished[write.identity]
            self.latencies.append(now - write.began_at)
            self._respond(write, write.result)
        self.blocked_fetches -= len(batch.fetches)
        for fetch in (*batch.fetches.values(), *overtaken):
            self.read_after_writes(fetch)
        if key and (batch.fetches or overtaken) and (cache, "") not in self.batches:
            read = self._backend.read_in_progress(name)
            if read is not None and name not in self.batches:
                self.behind_reads.setdefault(name, (read, []))
        for write in batch.queued:
            self._start(write)
        # Only now: the last writer may just have been granted its line, and must drop it too.
        self._execute_waiting_clear(cache)

    def _execute_waiting_clear(self, cache: str) -> None:
        clear = self.batches.get((cache, ""))
        while clear is not None and clear.invalidation is None and cache not in self._busy_keys:
            owned = (name for name in self._directory.owners if name[0] == cache)
            names = list(islice(owned, RECALLS_MAX))
            for name in names:
                self._recall(name)
            if not names:
                self._execute(clear)

    def _floor(self, batch: WriteBatch) -> int:
        return self._backend.latest_version(batch.name[0]) + 1

    def check(self) -> None:
        counted: dict[str, int] = {}
        for (cache, key), batch in self.batches.items():
            assert not batch.is_shared or len(batch.writes) == 1
            if batch.name != (cache, key):
                assert batch.is_shared and (cache, key) not in self._directory.held
            elif key:
                counted[cache] = counted.get(cache, 0) + 1
        assert counted == self._busy_keys
        bulk = [write for write in self._unfinished.values() if type(write) is BulkWrite]
        assert self._further_keys == sum(len(write.operation.keys) - 1 for write in bulk)
