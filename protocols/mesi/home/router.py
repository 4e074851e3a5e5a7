"""Passes each cache to the backend that its settings select, and admits durable writes."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import partial
from itertools import islice
from typing import Any

from ...errors import Code
from ...plugin import Failure, IdempotencyKey, Request, Result
from ..memory import volatile_room
from ..messages import (
    READS_MAX,
    Add,
    CacheList,
    CacheUsage,
    Cas,
    Configure,
    Count,
    DecideSettings,
    DropSettings,
    GetSettings,
    Increment,
    ListCaches,
    Name,
    Set,
    SetMany,
    Settings,
    VolatileRoom,
)
from ..quotas import Quotas
from ..state.table import Row, memory_needed
from .backend import Backend, Callback, Fetch, Host, Write, client_command
from .ceilings import Ceilings
from .embedded import QUERIES_S
from .second_chances import SecondChances
from .settings_participant import SettingsParticipant
from .volatile import VolatileBackend

STORE_CANNOT_EVICT = Failure(
    Code.MALFORMED, "with a Redis store, max_bytes needs durable=False; or give the keys a ttl"
)


class Router(Backend):
    def __init__(self, home: Host, durable: Backend, quotas: Quotas) -> None:
        memory = quotas.memory
        self.durable = durable
        self.volatile = VolatileBackend(home, memory)
        self.participant = SettingsParticipant(home, durable, self.volatile)
        self.remote = durable.remote
        self._home = home
        self._machine = home.machine
        self._memory = memory
        self._quotas = quotas
        self._ceilings = Ceilings(home)
        self._second_chances = SecondChances(home, self._ceilings)
        self._admitted: dict[tuple[int, int], tuple[str, int]] = {}
        self._admitted_keys: dict[IdempotencyKey | None, None] = {}
        self._held: dict[str, list[Write]] = {}
        """By cache, the writes that wait for the decision on its settings."""

    @property
    def ready(self) -> bool:  # type: ignore[override]
        return self.durable.ready

    def latest_version(self, cache: str) -> int:
        """At least every version that the cache has had, and below that of its next write.

        It is the only source of `as_of` and floors, so these compare with the cache's versions.
        """
        if self._machine.is_volatile(cache):
            return self.volatile.latest_version()
        return self._home.port.moment(self._home.group).number

    def close(self) -> None:
        self.volatile.close()
        for cache, more in self._admitted.values():
            self._quotas.account.release(cache, more)
        self._admitted.clear()

    def fault(self, cache: str) -> Failure | None:
        # Until the store is ready, the home serves no volatile cache either.
        return (self._of(cache) if self.ready else self.durable).fault(cache)

    def _of(self, cache: str) -> Backend:
        return self.volatile if self._machine.is_volatile(cache) else self.durable

    # Reads

    def read(self, fetch: Fetch) -> None:
        self._of(fetch.name[0]).read(fetch)

    def peek(self, name: Name) -> Row | None:
        return self._of(name[0]).peek(name)

    def query(self, queries: list[tuple[Request, int]], began_at: float) -> int:
        for index, (request, position) in enumerate(queries):
            if index and self._home.port.clock() > began_at + QUERIES_S:
                return index
            query: Any = request.operations[position]
            if type(query) is ListCaches:
                self._home.reply(request, position, self._list(request, query))
            elif type(query) is GetSettings:
                self._home.reply(request, position, self._settings(query))
            else:
                self._of(query.cache).query([(request, position)], began_at)
        return len(queries)

    def _settings(self, query: GetSettings) -> Settings | VolatileRoom:
        settings, memory = self._machine.settings_of(query.cache), self._memory
        if not query.or_room or settings.durable or settings.share_bytes:
            return settings
        room = volatile_room(memory.limit, memory.durable, memory.default_limit)
        return VolatileRoom(room // max(1, len(memory.machines)))

    def _list(self, request: Request, query: ListCaches) -> CacheList:
        count = max(1, min(query.count, READS_MAX))
        stored = islice(filter(request.readable, self._machine.names.after(query.after)), count)
        later = sorted([name for name in self._machine.settings if name > query.after])
        if self.remote:  # A home does not know the size of a cache in an external store.
            later = [name for name in later if self._machine.is_volatile(name)]
        configured = islice(filter(request.readable, later), count)
        names = sorted(dict.fromkeys([*stored, *configured]))[:count]
        return CacheList(tuple(map(self._usage, names)))

    def _usage(self, cache: str) -> CacheUsage:
        settings: Settings = self._machine.settings_of(cache)
        machine = self._machine if settings.durable else self.volatile.machine
        table = machine.tables.get(cache)
        sizes = (0, 0, 0) if table is None else (len(table.rows), table.bytes, table.memory)
        evictions = machine.evictions.get(cache, 0)
        return CacheUsage(cache, settings.durable, settings.max_bytes, *sizes, evictions)

    # Writes

    def write(self, write: Write) -> None:
        if type(write.operation) in (DecideSettings, DropSettings):
            self.participant.write(write)
        elif write.name[0] in self._machine.declarations.prepared:
            self._held.setdefault(write.name[0], []).append(write)
        elif type(write.operation) is Configure:
            self._configure(write)
        elif self._machine.is_volatile(write.name[0]):
            self.volatile.write(write)
        elif self.volatile.taken and (done := self.volatile.earlier_result(write)):
            self._home.written([write], [done])
        elif self.remote or (refusal := self._admit(write)) is None:
            self.durable.write(write)
        else:
            self._home.written([write], [refusal])

    def refusal(self, operation: Configure) -> Failure | None:
        """Why the backends cannot provide these settings."""
        evicts_in_store = self.remote and operation.durable and operation.max_bytes
        return STORE_CANNOT_EVICT if evicts_in_store else None

    def _configure(self, write: Write) -> None:
        home, operation = self._home, write.operation
        if refusal := self.refusal(operation):
            home.written([write], [refusal])
        else:
            self.participant.configuring.add(operation.cache)
            token = Callback(home, partial(self._on_configured, write))
            home.port.propose(
                home.group, client_command([write], write.request, [operation]), token
            )

    def _on_configured(self, write: Write, results: Sequence[Result] | Failure) -> None:
        self.participant.configuring.discard(write.name[0])
        self._home.written([write], [results] if isinstance(results, Failure) else results)

    def _admit(self, write: Write) -> Failure | None:
        """Set aside the memory that a durable write may add, or return why it is refused."""
        if type(write.operation) not in (Set, SetMany, Add, Cas, Increment, Count):
            return None
        cache = write.name[0]
        more, replaced, largest = self._growth(write.operation)
        share, table = self._machine.share_of(cache), self._machine.tables.get(cache)
        if share:
            self._second_chances.on_write(cache, more + replaced)
        if more <= 0 or (table is not None and 0 < share < table.memory + more):
            return None  # It replaces or evicts as much as it adds.
        repeat = write.idempotency_key
        if repeat and (repeat in self._admitted_keys or write.recorded(self._machine)):
            return None
        if not share:
            if refusal := self._quotas.refusal(write.request, cache, more):
                return refusal
        elif (floor := self._quotas.floor(self._home.group, more)) is not None:
            self._ceilings.admit(cache, more, largest, floor)
            return None
        self._quotas.reserve(cache, more)
        self._admitted[write.identity] = cache, more
        if repeat:
            self._admitted_keys[repeat] = None
        return None

    def _growth(self, write: Any) -> tuple[int, int, int]:
        """The memory that a write may add, that it replaces, and of its largest row."""
        rows: Iterable[tuple[str, bytes]]
        if type(write) is SetMany:
            rows = zip(write.keys, write.values, strict=True)
        elif type(write) is Count:
            change = self._machine.change_by(write, self._home.port.real_time_us(self._home.group))
            stored = None if isinstance(change, Failure) else change.value
            rows = () if stored is None else ((write.key, stored),)
        else:
            rows = ((write.key, getattr(write, "value", b"")),)
        needed = replaced = largest = 0
        for key, value in rows:
            size = memory_needed(key, value)
            needed, largest = needed + size, max(largest, size)
            if (row := self._machine.lookup((write.cache, key))) is not None:
                replaced += memory_needed(key, row.value)
        return needed - replaced, replaced, largest

    def written(self, writes: Sequence[Write]) -> None:
        for write in writes if self._admitted else ():
            if write.identity in self._admitted:
                cache, more = self._admitted.pop(write.identity)
                self._admitted_keys.pop(write.idempotency_key, None)
                self._quotas.account.release(cache, more)
                self._memory.durable += more  # until it is measured again

    def give_way(self) -> None:
        """Evict a step of the durable caches that may lose keys, if a replica is short."""
        if step := self._quotas.to_give_way(self._home.group):
            self._ceilings.give_way(*step)
            self._ceilings.propose()
        else:
            self._ceilings.on_room()

    def propose_writes(self) -> None:
        if self._held:
            prepared = self._machine.declarations.prepared
            for cache in [cache for cache in self._held if cache not in prepared]:
                for write in self._held.pop(cache):
                    self.write(write)
        self.volatile.propose_writes()
        self._second_chances.propose()
        self.durable.propose_writes()
        self._ceilings.propose()

    # Timers and I/O

    def deadline(self) -> float | None:
        due = self.durable.deadline()
        expiry = self.volatile.deadline() if self._machine.settings else None
        return due if expiry is None or (due is not None and due < expiry) else expiry

    def on_deadline(self) -> None:
        self.volatile.on_deadline()
        self.durable.on_deadline()

    def prepare(self) -> None:
        self.durable.prepare()

    def send_tasks(self) -> None:
        self.durable.send_tasks()

    def read_in_progress(self, name: Name) -> object:
        return self.durable.read_in_progress(name)

    def cancel_reads(self, name: Name) -> Sequence[Fetch]:
        return self.durable.cancel_reads(name)
