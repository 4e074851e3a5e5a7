"""The replicated cache state of one partition: embedded values, or unsaved external writes.

A version is the operation number of its write. Versions never repeat, so deletions need no
tombstone. A value is hidden once an entry passes its deadline, and stored until `Expire`.
A bulk write takes one number for each key, so snapshots and digests are due as after single writes.

Failure texts returned by `apply` enter snapshots and state digests; they must not change.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator
from itertools import chain, islice
from typing import Any

import msgspec

from ... import features
from ...checking import NAME_BYTES_MAX
from ...common.sorted_keys import SortedKeys
from ...errors import Code
from ...limits.catalog import allowance_of, reserve_of
from ...limits.names import prefix_of
from ...migration import rules
from ...plugin import Failure, Moment, Result, StateMachine
from ...replica.idempotency import KeyedResults
from ...replica.replica import Replica
from .. import counts
from ..messages import (
    CLEARED,
    HEAD_BYTES,
    HEAD_MARK,
    INCREMENTED,
    NO_KEY,
    READS_MAX,
    TAKEN,
    TALLIED,
    Add,
    Attempt,
    Cas,
    Clear,
    Cleared,
    Configure,
    Count,
    Counted,
    DecideSettings,
    Delete,
    DeleteMany,
    DeleteSettings,
    DropSettings,
    Evict,
    Expire,
    Increment,
    Incremented,
    KeyList,
    ListHolders,
    ListKeys,
    MarkUsed,
    Name,
    PrepareSettings,
    Processed,
    RecordFailover,
    Reserve,
    Reserved,
    Resolve,
    Saved,
    Set,
    SetMany,
    Settings,
    Sized,
    Take,
    Taken,
    Touch,
    Written,
    WrittenMany,
)
from ..store import RowToSave
from .deadlines import Deadlines
from .lifetimes import Lifetimes
from .settings import NEVER, NO_SETTINGS, Decision, SettingsTable
from .table import (
    DEADLINE_BYTES,
    OLD_DEADLINE_BYTES,
    ROW_BYTES,
    SHARED_BYTES,
    Row,
    Table,
    memory_needed,
    pack,
    unpack,
    unpack_shared,
)

BYTES_MAX = 1 << 30
"""Size limit of a partition, counting `ROW_BYTES` of overhead per value."""

STEP = 1_000
CHUNK_ROWS, CHUNK_BYTES = 1_000, 1 << 20
ADD, REMOVE = 1, -1
"""Signs for the accounting of a row."""

INTEGER_MAX = (1 << 63) - 1

FULL = Failure(Code.FULL, "this partition's cache takes no more; delete some, or set a ttl")
NO_NUMBER = Failure(Code.MALFORMED, "the value is no decimal number of at most 64 bits")
NOW_VOLATILE = Failure(Code.STALE_REQUEST, "the cache became volatile; send the write again")
PREPARED = Failure(Code.STALE_REQUEST, "the cache's settings were changing; send the write again")

_STEPS = (PrepareSettings, DecideSettings, DeleteSettings, DropSettings)
_NUMBER = re.compile(rb"-?[0-9]{1,19}")


def parse_number(value: bytes) -> int | None:
    """Parse a signed 64-bit decimal; None if the value is not one."""
    if _NUMBER.fullmatch(value) is None:
        return None
    number = int(value)
    return number if -INTEGER_MAX - 1 <= number <= INTEGER_MAX else None


def head_in(value: bytes) -> bytes:
    """See `Written.head`."""
    return value[:HEAD_BYTES] if value.find(HEAD_MARK, 0, HEAD_BYTES) >= 0 else b""


def _head_of(row: Row, moment: Moment) -> bytes | None:
    return head_in(row.value) if moment.supports(rules.REPORTED_HEADS) else None


def _take_numbers(moment: Moment, count: int) -> int:
    """Give the current operation `count` consecutive numbers, and return the first."""
    first = moment.number
    moment.number += count - 1
    return first


class CacheMachine(StateMachine):
    """Applies the operations of `messages.py`.

    `unsaved` holds committed writes that the external store may not have yet. `cleared` is shared
    by a node's machines and lists those that need calls to `free`. A `volatile` machine belongs
    to one home and is not replicated.
    """

    def __init__(self, cleared: list[CacheMachine] | None = None, volatile: bool = False) -> None:
        self._volatile = volatile
        self._cleared = [] if cleared is None else cleared
        self._moment = Moment()
        self.keyed = KeyedResults()
        self.tables: dict[str, Table] = {}
        self.unsaved: dict[Name, RowToSave] = {}
        self.unsaved_bytes = 0
        self.names: SortedKeys[str] = SortedKeys()
        """Those of `tables`."""
        self.deadlines = Deadlines()
        """The caches, by their earliest deadline."""
        self._row_count = 0
        self.bytes = 0
        self.memory = 0
        self.declarations = SettingsTable()
        self.settings = self.declarations.stored
        self.reserved = 0
        """The last version offset given to a home."""
        self.skipped = 0
        """The offsets up to here are part of the operation number by now, and are used up."""
        self.failover_epoch = 0
        """The Sentinel epoch of the external store's primary."""
        self.listed: dict[str, None] | None = None
        """The cachers that may have a lease. None if any may."""
        self.evictions: dict[str, int] = {}
        """By cache. A statistic, not state."""
        self.lifetimes = Lifetimes()
        self.on_evicted: Callable[[Name], None] | None = None
        # Cleared tables. They are no longer state, and are freed incrementally.
        self._garbage: list[Table] = []
        self._apply: dict[type[Any], Callable[[Moment, Any], Result]] = {
            Set: self._set,
            Add: self._add,
            Cas: self._cas,
            Delete: self._delete,
            Take: self._take,
            Increment: self._increment,
            Count: self._count,
            Touch: self._touch,
            Clear: self._clear,
            SetMany: self._set_many,
            DeleteMany: self._delete_many,
            Expire: self._expire,
            Evict: self._evict,
            MarkUsed: self._mark_used,
            Resolve: self._resolve,
            Saved: self._saved,
            Configure: self._configure,
            PrepareSettings: self._prepare,
            DecideSettings: self._decide,
            DeleteSettings: self._begin_deletion,
            DropSettings: self._drop,
            Reserve: self._reserve,
            RecordFailover: self._record_failover,
            ListHolders: self._list_holders,
        }

    def attach(self, replica: Replica) -> None:
        self._moment = replica.moment
        self.keyed = replica.keyed

    # Reads

    def lookup(self, name: Name) -> Row | None:
        """The row, unless it is overdue: after an outage, removing all such rows takes a while."""
        row = self._stored(name)
        if row is not None and row.deadline_us and self._moment.is_overdue(row.deadline_us):
            return None
        return row

    def on_read(self, cache: str, key: str) -> None:
        """Note that the home has served a stored row. It changes no replicated state."""
        if (candidates := self.tables[cache].candidates) is not None:
            candidates.on_read(key)

    def _stored(self, name: Name) -> Row | None:
        table = self.tables.get(name[0])
        packed = table.rows.get(name[1]) if table is not None else None
        if packed is None:
            return None
        return unpack_shared(packed) if len(packed) > SHARED_BYTES else unpack(packed)

    def _live(self, name: Name, time_us: int) -> Row | None:
        row = self._stored(name)
        return None if row is None or 0 < row.deadline_us <= time_us else row

    def change_by(self, count: Count, time_us: int) -> counts.Change | Failure:
        """What a count would do at this real time."""
        if (row := self._live((count.cache, count.key), time_us)) is None:
            return counts.decide(count, None, -1)
        return counts.decide(count, row.value, row.deadline_us - time_us if row.deadline_us else -1)

    def settings_of(self, cache: str) -> Settings:
        return self.settings.get(cache, NO_SETTINGS)

    def is_volatile(self, cache: str) -> bool:
        return not self.settings.get(cache, NO_SETTINGS).durable

    def share_of(self, cache: str) -> int:
        return self.settings.get(cache, NO_SETTINGS).share_bytes

    def size_of(self, cache: str) -> Sized:
        table = self.tables.get(cache)
        return Sized(len(table.rows), table.bytes) if table is not None else Sized(0, 0)

    def list_keys(self, query: ListKeys) -> KeyList | ListKeys:
        """Examine up to `STEP` keys. If all are overdue, return the query for the next step."""
        table, count = self.tables.get(query.cache), max(1, min(query.count, READS_MAX))
        keys: list[str] = []
        after = query.after
        for index, key in enumerate(table.order.after(after) if table is not None else ()):
            if index == STEP or len(keys) == count:
                if not keys:
                    return ListKeys(query.cache, after, count)
                return KeyList(tuple(keys), more=True)
            if self.lookup((query.cache, key)):
                keys.append(key)
            after = key
        return KeyList(tuple(keys), more=False)

    def query(self, moment: Moment, query: Any) -> Result:
        return Failure(Code.MALFORMED, "a home answers this query, not its state")

    def due(self, time_us: int, limit: int) -> list[tuple[str, str, int]]:
        """Return up to `limit` expired rows as (cache, key, deadline)."""
        rows = (
            (cache, key, deadline_us)
            for _, cache in self.deadlines.due(time_us)
            for deadline_us, key in self.tables[cache].deadlines.due(time_us)
        )
        return list(islice(rows, limit))

    # StateMachine

    def apply(self, moment: Moment, operation: Any) -> Result:
        kind = type(operation)
        if self._volatile:
            self._moment = moment
        elif (self.settings or self.declarations.prepared) and kind not in _STEPS:
            # The home holds such writes back, unless it proposed them before it knew.
            cache = getattr(operation, "cache", "")
            if cache in self.declarations.prepared:
                return PREPARED
            if kind is not Configure and self.is_volatile(cache):
                return NOW_VOLATILE
        return self._apply[kind](moment, operation)

    def deadlines_pending(self) -> bool:
        return bool(self.deadlines.count)

    def close(self) -> None:
        """Break the reference cycles of a machine that will apply nothing more."""
        self._apply.clear()
        self.on_evicted = None

    def release(self) -> list[Any]:
        self.close()
        tables = [*self.tables.values(), *self._garbage]
        indexes = [table.deadlines.chunks for table in tables]
        return [*indexes, *(table.rows for table in tables), self.unsaved]

    def snapshot(self) -> Iterable[bytes]:
        tables = [(cache, dict(table.rows)) for cache, table in self.tables.items()]
        # Settings come first: they decide how rows are stored.
        head = _settings_chunks(list(self.settings.items()), self.reserved)
        decisions = _decision_chunks(list(self.declarations.decisions()))
        tail = [_encode_failover(self.failover_epoch)] if self.failover_epoch else []
        table = self.declarations
        if table.deleting or table.dropped != NEVER or self.skipped:
            deletions = table.dropped, list(table.deleting), self.skipped
            tail.append(msgspec.msgpack.encode(((), (), {}, self.reserved, 0, (), deletions)))
        if self.listed is not None:
            listed = list(self.listed)
            tail.append(msgspec.msgpack.encode(((), (), {}, 0, 0, (), None, listed)))
        return chain(head, decisions, _chunks(tables, list(self.unsaved.values())), tail)

    def restore(self, chunk: bytes) -> None:
        decoded = _decode(chunk)
        self.declarations.restore(decoded.settings, decoded.decisions)
        if decoded.deletions is not None:
            self.declarations.dropped, deleting, self.skipped = decoded.deletions
            self.declarations.deleting = dict.fromkeys(deleting)
        if decoded.listed is not None:
            self.listed = dict.fromkeys(decoded.listed)
        self.reserved = max(self.reserved, decoded.reserved)
        self.failover_epoch = self.failover_epoch or decoded.failover_epoch
        for cache, rows in decoded.tables:
            if rows:
                self._store_new(cache, {key: bytes(packed) for key, packed in rows})
        for keep in decoded.unsaved:
            self._add_unsaved(RowToSave(*keep))

    def on_new_cluster(self) -> None:
        """Called by a restore or a recovery, whose groups may be from different moments."""
        self.declarations.reopen()
        self.listed = None

    def footprint(self) -> int:
        return self.bytes + self.unsaved_bytes

    def memory_bytes(self) -> int:
        return self.memory + self.unsaved_bytes

    def size(self) -> int:
        return self._row_count + len(self.unsaved)

    def check(self) -> None:
        total = 0
        firsts = []
        for cache, table in self.tables.items():
            assert table.rows, "a cache without keys leaves nothing"
            assert list(table.order) == sorted(table.rows)
            assert self.is_volatile(cache) == self._volatile
            assert cache not in self.declarations.prepared
            assert table.memory <= (self.share_of(cache) or table.memory)
            rows = {key: unpack(packed) for key, packed in table.rows.items()}
            assert table.bytes == sum(len(k.encode()) + len(r.value) for k, r in rows.items())
            total += table.bytes + ROW_BYTES * len(table.rows)
            timed = sorted((row.deadline_us, key) for key, row in rows.items() if row.deadline_us)
            assert list(table.deadlines) == timed and table.deadlines.count == len(timed)
            if timed:
                firsts.append((timed[0][0], cache))
            if (candidates := table.candidates) is not None:
                oldest = [*candidates.sizes, *reversed(candidates.following)]
                assert oldest == list(islice(table.rows, len(oldest)))
                assert candidates.read.keys() <= candidates.sizes.keys()
                assert candidates.memory == sum(candidates.sizes.values())
        assert total == self.bytes
        assert self.memory == sum(table.memory for table in self.tables.values())
        assert list(self.deadlines) == sorted(firsts)
        assert list(self.names) == sorted(self.tables)
        assert self._row_count == sum(len(table.rows) for table in self.tables.values())
        for name, keep in self.unsaved.items():
            assert name == (keep.cache, keep.key)
        held = sum(ROW_BYTES + len(keep.value or b"") for keep in self.unsaved.values())
        assert self.unsaved_bytes == held

    # Writes

    def _set(self, moment: Moment, operation: Any, deadline_us: int = 0) -> Result:
        name = (operation.cache, operation.key)
        if (failure := self._no_room(name, operation.value)) is not None:
            return failure
        if operation.ttl_us and not deadline_us:
            deadline_us = moment.real_time_us + operation.ttl_us
        old = self._put(name, Row(moment.number, operation.value, deadline_us))
        if old is not None and (head := _head_of(old, moment)):
            return Written(done=True, version=moment.number, head=head)
        return Written(done=True, version=moment.number)

    def _add(self, moment: Moment, operation: Add) -> Result:
        row = self.lookup((operation.cache, operation.key))
        if row is not None:
            if operation.return_value:
                return Taken(found=True, value=row.value, version=row.version)
            return Written(done=False, version=row.version, head=_head_of(row, moment))
        result = self._set(moment, operation)
        if operation.return_value and type(result) is Written:
            return Taken(found=False, value=operation.value, version=moment.number)
        return result

    def _cas(self, moment: Moment, operation: Cas) -> Result:
        row = self.lookup((operation.cache, operation.key))
        version = row.version if row is not None else 0
        if not operation.matches(version):
            return Written(done=False, version=version)
        if row is not None and operation.keeps_expiry:
            return self._set(moment, operation, row.deadline_us)
        return self._set(moment, operation)

    def _delete(self, moment: Moment, operation: Delete) -> Result:
        name = (operation.cache, operation.key)
        if self.lookup(name) is None or (old := self._remove(name)) is None:
            return Written(done=False, version=0)
        return Written(done=True, version=moment.number, head=_head_of(old, moment) or None)

    def _take(self, moment: Moment, operation: Take) -> Result:
        name = (operation.cache, operation.key)
        row = self.lookup(name) and self._remove(name)
        if row is None:
            return Taken(found=False, value=b"", version=0)
        return Taken(found=True, value=row.value, version=row.version)

    def _increment(self, moment: Moment, operation: Increment) -> Result:
        name = (operation.cache, operation.key)
        row = self.lookup(name)
        if operation.ttl_us and row is not None and 0 < row.deadline_us <= moment.real_time_us:
            row = None  # its `Expire` is still on the way; this increment opens the next window
        if row is None and operation.must_exist:
            return NO_KEY
        number = parse_number(row.value) if row is not None else 0
        if number is None or not -INTEGER_MAX - 1 <= number + operation.by <= INTEGER_MAX:
            return NO_NUMBER
        number += operation.by
        value = b"%d" % number
        failure = self._no_room(name, value)
        if failure is not None:
            return failure
        deadline_us = row.deadline_us if row is not None else 0
        if operation.ttl_us and not deadline_us:
            deadline_us = moment.real_time_us + operation.ttl_us
        self._put(name, Row(moment.number, value, deadline_us))
        return Incremented(number, moment.number)

    def _count(self, moment: Moment, operation: Count) -> Result:
        change = self.change_by(operation, moment.real_time_us)
        if isinstance(change, Failure):
            return change
        name = (operation.cache, operation.key)
        row = self._live(name, moment.real_time_us)
        if change.value is None:
            return msgspec.structs.replace(change.result, version=row.version if row else 0)
        if (failure := self._no_room(name, change.value)) is not None:
            return failure
        deadline_us = row.deadline_us if row is not None else 0
        if change.ttl_us:
            deadline_us = moment.real_time_us + change.ttl_us
        self._put(name, Row(moment.number, change.value, deadline_us))
        return msgspec.structs.replace(change.result, version=moment.number)

    def _touch(self, moment: Moment, operation: Touch) -> Result:
        name = (operation.cache, operation.key)
        row = self.lookup(name)
        if row is None:
            return Written(done=False, version=0)
        deadline_us = moment.real_time_us + operation.ttl_us if operation.ttl_us else 0
        self._put(name, Row(row.version, row.value, deadline_us))
        return Written(done=True, version=row.version, head=_head_of(row, moment))

    def _clear(self, moment: Moment, operation: Clear) -> Result:
        table = self.tables.pop(operation.cache, None)
        if table is None:
            return Cleared(0, moment.number)
        self.bytes -= table.bytes + ROW_BYTES * len(table.rows)
        self.memory -= table.memory
        self._row_count -= len(table.rows)
        self.names.remove(operation.cache)
        if table.deadlines.count:
            self.deadlines.remove(table.deadlines.first_us, operation.cache)
        self._garbage.append(table)
        self._cleared.append(self)
        return Cleared(len(table.rows), moment.number)

    def _set_many(self, moment: Moment, operation: SetMany) -> Result:
        if (failure := self._no_room_for_all(operation)) is not None:
            return failure
        cache, now_us = operation.cache, moment.real_time_us
        first = _take_numbers(moment, len(operation.keys))
        stored = self.tables[cache].rows if cache in self.tables else {}
        heads, new = [], {}
        rows = zip(operation.keys, operation.values, operation.ttls_us, strict=True)
        for version, (key, value, ttl_us) in enumerate(rows, first):
            row = Row(version, value, ttl_us and now_us + ttl_us)
            if key not in stored:
                new[key] = pack(row)
            elif (old := self._store((cache, key), row)) and (head := head_in(old.value)):
                heads.append((key, head))
        if new:
            self._store_new(cache, new)
        if share := self.share_of(cache):
            self.lifetimes.on_written(first, now_us)
            self.shrink(cache, share)
        return WrittenMany(len(operation.keys), first, tuple(heads))

    def _delete_many(self, moment: Moment, operation: DeleteMany) -> Result:
        count, heads = 0, []
        for key in operation.keys:
            old = self._remove((operation.cache, key))
            if old is not None and not (old.deadline_us and moment.is_overdue(old.deadline_us)):
                count += 1
                if head := head_in(old.value):
                    heads.append((key, head))
        return WrittenMany(count, _take_numbers(moment, len(operation.keys)), tuple(heads))

    def _expire(self, moment: Moment, operation: Expire) -> Result:
        count = 0
        for cache, key, deadline_us in operation.rows:
            row = self._stored((cache, key))
            if row is not None and row.deadline_us == deadline_us <= moment.real_time_us:
                self._remove((cache, key))
                count += 1
        return Processed(count)

    def _evict(self, moment: Moment, operation: Evict) -> Result:
        table = self.tables.get(operation.cache)
        if table is None or not self.share_of(operation.cache):
            return Processed(0)
        count = len(table.rows)
        self.shrink(operation.cache, operation.memory)
        return Processed(count - len(table.rows))

    def _mark_used(self, moment: Moment, operation: MarkUsed) -> Result:
        table = self.tables.get(operation.cache)
        if table is None:
            return Processed(0)
        stored = [key for key in operation.keys if key in table.rows]
        for key in stored:
            table.mark_used(key)
        return Processed(len(stored))

    def _configure(self, moment: Moment, operation: Configure) -> Result:
        has_reserve = moment.supports(rules.RESERVES)
        return self.declarations.configure(operation, operation.cache in self.tables, has_reserve)

    def _prepare(self, moment: Moment, operation: PrepareSettings) -> Result:
        has_reserve = moment.supports(rules.RESERVES)
        return self.declarations.prepare(operation, operation.cache in self.tables, has_reserve)

    def _decide(self, moment: Moment, operation: DecideSettings) -> Result:
        before = self.settings_of(operation.cache)
        result = self.declarations.decide(operation, is_commit=moment.client != 0)
        self._follow_settings(moment, operation.cache, before)
        return result

    def _begin_deletion(self, moment: Moment, operation: DeleteSettings) -> Result:
        return self.declarations.begin_deletion(operation.cache)

    def _drop(self, moment: Moment, operation: DropSettings) -> Result:
        before = self.settings_of(operation.cache)
        result = self.declarations.drop(operation)
        self._follow_settings(moment, operation.cache, before)
        if not result.stored:
            self.evictions.pop(operation.cache, None)
            self.lifetimes.latest.pop(operation.cache, None)
            if not before.durable:  # Skipping all offsets each time would exhaust the numbers.
                self.skipped = self.reserved
        return result

    def _follow_settings(self, moment: Moment, cache: str, before: Settings) -> None:
        if not before.durable and not self.is_volatile(cache):
            # Skips the volatile versions, so that versions rise.
            moment.number += self.reserved - self.skipped
        if before.share_bytes and not self.share_of(cache) and cache in self.tables:
            self.memory -= self.tables[cache].stop_evicting()

    def _reserve(self, moment: Moment, operation: Reserve) -> Result:
        self.reserved += operation.count
        return Reserved(self.reserved - operation.count, self.reserved)

    def _record_failover(self, moment: Moment, operation: RecordFailover) -> Result:
        self.failover_epoch = operation.epoch
        return Processed(1)

    def _list_holders(self, moment: Moment, operation: ListHolders) -> Result:
        listed = self.listed or {}
        listed.update(dict.fromkeys(operation.added))
        for name in operation.removed:
            listed.pop(name, None)
        self.listed = None if operation.is_open else listed
        return Processed(1)

    def _resolve(self, moment: Moment, operation: Resolve) -> Result:
        version = operation.version
        if operation.kind == CLEARED:
            # Earlier writes are saved by now. Replaying them would undo the clear.
            for name in [name for name in self.unsaved if name[0] == operation.cache]:
                self._remove_unsaved(name)
        if operation.keep:
            version, ttl_us = moment.number, operation.ttl_us
            life_us = ttl_us if ttl_us >= 0 else operation.left_us
            deadline_us = moment.real_time_us + life_us if life_us else 0
            self._add_unsaved(
                RowToSave(
                    operation.cache, operation.key, version, operation.value, ttl_us, deadline_us
                )
            )
        if operation.kind == CLEARED:
            return Cleared(0, version)
        if operation.kind == TAKEN:
            return Taken(operation.done, operation.returned, operation.version or version)
        if operation.kind == INCREMENTED:
            return Incremented(operation.amount, version)
        if operation.kind == TALLIED and moment.supports(rules.COUNTS):
            return msgspec.structs.replace(_decode_counted(operation.returned), version=version)
        return Written(operation.done, version, head=operation.head)

    def _saved(self, moment: Moment, operation: Saved) -> Result:
        count = 0
        for cache, key, version in operation.rows:
            keep = self.unsaved.get((cache, key))
            if keep is not None and keep.version == version:
                self._remove_unsaved((cache, key))
                count += 1
        return Processed(count)

    def _add_unsaved(self, keep: RowToSave) -> None:
        name = (keep.cache, keep.key)
        self._remove_unsaved(name)
        self.unsaved[name] = keep
        self.unsaved_bytes += ROW_BYTES + len(keep.value or b"")

    def _remove_unsaved(self, name: Name) -> None:
        keep = self.unsaved.pop(name, None)
        if keep is not None:
            self.unsaved_bytes -= ROW_BYTES + len(keep.value or b"")

    # Rows

    def _no_room(self, name: Name, value: bytes) -> Failure | None:
        share = self.share_of(name[0])
        if share and (needed := memory_needed(name[1], value)) > share:
            text = (
                f"the entry needs {needed} bytes, but max_bytes leaves {share} for each partition; "
                "use a cache with a larger max_bytes"
            )
            return Failure(Code.TOO_LARGE, text)
        if self._volatile or self.bytes + len(value) + ROW_BYTES <= BYTES_MAX:
            return None
        return self._cannot_grow(name[0], self._growth(name, value))

    def _no_room_for_all(self, write: SetMany) -> Failure | None:
        cache, keys, values = write.cache, write.keys, write.values
        share = self.share_of(cache)
        if share and memory_needed("", max(values, key=len)) + NAME_BYTES_MAX > share:
            for key, value in zip(keys, values, strict=True):
                if (failure := self._no_room((cache, key), value)) is not None:
                    return failure
        most = sum(map(len, values)) + ROW_BYTES * len(keys)
        if self._volatile or self.bytes + most <= BYTES_MAX:
            return None
        names = [(cache, key) for key in keys]
        return self._cannot_grow(cache, sum(map(self._growth, names, values)))

    def _growth(self, name: Name, value: bytes) -> int:
        row = self._stored(name)
        return len(value) - len(row.value) if row is not None else len(value) + ROW_BYTES

    def _cannot_grow(self, cache: str, more: int) -> Failure | None:
        if self.share_of(cache) and self._moment.supports(features.EVICTION_AT_PARTITION_LIMIT):
            return None
        most, size = BYTES_MAX, self.size_of(cache)
        is_small = size.bytes + ROW_BYTES * size.count + more <= allowance_of(BYTES_MAX)
        if is_small and self._moment.supports(rules.RESERVES):
            most += reserve_of(BYTES_MAX)
        return FULL if more > 0 and self.bytes + more > most else None

    def _put(self, name: Name, row: Row) -> Row | None:
        """Store a row, evict others if necessary, and return the row that it replaces."""
        before = self._store(name, row)
        if share := self.share_of(name[0]):
            self.lifetimes.on_written(row.version, self._moment.real_time_us)
            is_exact = self._volatile or self._moment.supports(rules.SMALL_DEADLINES)
            self.shrink(name[0], share, 0 if is_exact else OLD_DEADLINE_BYTES - DEADLINE_BYTES)
        return before

    def _add_table(self, cache: str) -> Table:
        evicts = self._volatile or self.share_of(cache) > 0
        table = self.tables[cache] = Table.empty(prefix_of(cache), evicts)
        self.names.add(cache)
        return table

    def _store_new(self, cache: str, packed: dict[str, bytes]) -> None:
        """As `_store` for each packed row, but faster. The cache must have none of the keys."""
        rows = list(map(unpack, packed.values()))
        table = self.tables.get(cache) or self._add_table(cache)
        assert table.rows.keys().isdisjoint(packed), "a key is stored twice"
        table.rows.update(packed)
        for key in sorted(packed):  # Neighbours find their chunk in the processor's cache.
            table.order.add(key)
        keyed = zip(packed, rows, strict=True)
        timed = [(row.deadline_us, key) for key, row in keyed if row.deadline_us]
        first_us = table.deadlines.first_us
        table.deadlines.add_all(timed)
        if table.deadlines.first_us != first_us:
            self._move_first_deadline(cache, table.deadlines, first_us)
        size = len("".join(packed).encode()) + sum([len(row.value) for row in rows])
        memory = size + table.row_bytes * len(rows) + DEADLINE_BYTES * len(timed)
        table.bytes += size
        table.memory += memory
        self.bytes += size + ROW_BYTES * len(rows)
        self.memory += memory
        self._row_count += len(rows)

    def _store(self, name: Name, row: Row) -> Row | None:
        cache, key = name
        table = self.tables.get(cache) or self._add_table(cache)
        packed = table.rows.get(key)
        before = None if packed is None else unpack(packed)
        if before is None:
            table.order.add(key)
            self._row_count += 1
        else:
            self._account(table, name, before, REMOVE)
            table.mark_used(key)
        table.rows[key] = pack(row)
        self._account(table, name, row, ADD)
        if row.deadline_us != (0 if before is None else before.deadline_us):
            self._move_deadline(table, name, before, row.deadline_us)
        return before

    def _remove(self, name: Name) -> Row | None:
        cache, key = name
        table = self.tables.get(cache)
        if table is None or key not in table.rows:
            return None
        row = unpack(table.rows.pop(key))
        table.order.remove(key)
        if table.candidates is not None:
            table.candidates.remove(key)
        self._account(table, name, row, REMOVE)
        self._row_count -= 1
        if row.deadline_us:
            self._move_deadline(table, name, row, 0)
        if not table.rows:
            del self.tables[cache]
            self.names.remove(cache)
        return row

    def _move_deadline(self, table: Table, name: Name, before: Row | None, to_us: int) -> None:
        cache, key = name
        index, first_us = table.deadlines, table.deadlines.first_us
        # The index shares the table's string. That of the request would be a second copy.
        if before is not None and before.deadline_us:
            key = index.remove(before.deadline_us, key)
        elif before is not None:
            key = table.order.first_from(key) or key
        if to_us:
            index.add(to_us, key)
        if index.first_us != first_us:
            self._move_first_deadline(cache, index, first_us)

    def _move_first_deadline(self, cache: str, index: Deadlines, from_us: int) -> None:
        if index.count:
            self.deadlines.add(index.first_us, cache)
        if from_us:
            self.deadlines.remove(from_us, cache)

    def _account(self, table: Table, name: Name, row: Row, sign: int) -> None:
        """Add a row to the sizes (ADD), or take it out (REMOVE)."""
        size = len(name[1].encode()) + len(row.value)
        memory = size + table.row_bytes
        if row.deadline_us:
            memory += DEADLINE_BYTES
        table.bytes += sign * size
        table.memory += sign * memory
        self.bytes += sign * (size + ROW_BYTES)
        self.memory += sign * memory

    def insert(self, name: Name, row: Row) -> None:
        """Store a volatile row under the version that it already has."""
        self._put(name, row)

    def discard(self, name: Name) -> None:
        """Remove a volatile row, or a whole cache if the key is empty."""
        if name[1]:
            self._remove(name)
        else:
            self._clear(self._moment, Clear(name[0]))

    def shrink(self, cache: str, memory: int, surcharge: int = 0) -> None:
        """Evict a cache's oldest rows until it takes at most `memory`, counting a `surcharge`
        for each deadline."""
        table = self.tables[cache]
        while table.memory + surcharge * table.deadlines.count > memory and table.rows:
            name = (cache, next(iter(table.rows)))
            if (row := self._remove(name)) is not None:
                self.lifetimes.on_evicted(cache, row, self._moment.real_time_us)
            self.evictions[cache] = self.evictions.get(cache, 0) + 1
            if self.on_evicted is not None:
                self.on_evicted(name)

    def free(self) -> bool:
        """Free part of a cleared table. True when that table is gone."""
        if not self._garbage:
            return True
        more = self._garbage[-1].free_step()
        if not more:
            self._garbage.pop()
        return not more


class _Chunk(msgspec.Struct, array_like=True):
    tables: list[tuple[str, list[tuple[str, msgspec.Raw]]]]
    """Each `Row` stays encoded, which is how a table keeps it."""
    unsaved: list[tuple[str, str, int, bytes | None, int, int]]
    settings: dict[str, Settings] = {}
    reserved: int = 0
    failover_epoch: int = 0
    decisions: list[Decision] = []


class _AnyChunk(_Chunk):
    """Only a partition that has deleted settings, or lists its holders, writes these fields."""

    deletions: tuple[Attempt, list[str], int] | None = None
    listed: list[str] | None = None


_decode = msgspec.msgpack.Decoder(_AnyChunk).decode
_decode_counted = msgspec.msgpack.Decoder(Counted).decode


def _settings_chunks(settings: list[tuple[str, Settings]], reserved: int) -> Iterator[bytes]:
    for start in range(0, len(settings), CHUNK_ROWS):
        part = dict(settings[start : start + CHUNK_ROWS])
        yield msgspec.msgpack.encode(((), (), part, reserved))


def _encode_failover(epoch: int) -> bytes:
    return msgspec.msgpack.encode(_Chunk([], [], failover_epoch=epoch))


def _decision_chunks(decisions: list[Decision]) -> Iterator[bytes]:
    for start in range(0, len(decisions), CHUNK_ROWS):
        yield msgspec.msgpack.encode(
            _Chunk([], [], decisions=decisions[start : start + CHUNK_ROWS])
        )


def _chunks(
    tables: list[tuple[str, dict[str, bytes]]], unsaved: list[RowToSave]
) -> Iterator[bytes]:
    encode = msgspec.msgpack.encode
    rows: list[tuple[str, list[tuple[str, Row]]]] = []
    count = size = 0
    for cache, table in tables:
        rows.append((cache, []))
        for key, packed in table.items():
            row = unpack(packed)
            if count >= CHUNK_ROWS or size >= CHUNK_BYTES:
                yield encode((rows, ()))
                rows = [(cache, [])]
                count = size = 0
            rows[-1][1].append((key, row))
            count += 1
            size += len(row.value)
    if count:
        yield encode((rows, ()))
    keeps = [msgspec.structs.astuple(keep) for keep in unsaved]
    while keeps:
        size = end = 0
        while end < min(len(keeps), CHUNK_ROWS) and size < CHUNK_BYTES:
            size += len(keeps[end][3] or b"")
            end += 1
        yield encode(((), keeps[:end]))
        del keeps[:end]
