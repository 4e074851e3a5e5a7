"""Checks cache reads online, using the fact that the versions of a key only rise.

A linearizable read returns nothing older than what any client had seen before it started. A bounded
read may be 250 ms behind that. An absence is checked where only a deletion can explain it.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Mapping
from typing import Any

from .....nodes.engine.engine import Engine
from .....protocols.mesi.messages import Cas, Entry, Name, Touch, Written
from .....protocols.mesi.plugin import MesiPlugin
from .....protocols.mesi.state.settings import loses_keys
from .....protocols.placement.ring import partition_of
from ...histories.write_back import stale_read
from ..mix import CacheMode
from ..node import SimulatedNode, engines_of
from ..scenario import Scenario
from ..scheduler import Scheduler
from ..store import SimulatedStore
from ..violation import Violation
from .base import Checker, History

HOT_KEYS = ("a", "b", "c")

KEYS = (*HOT_KEYS, "d", "e", "f", "g", "h")

EXPIRING = "t"
"""The only key that is written with a TTL."""

BOUNDED_S = 0.25

SKEW = 1.03

UNSURE_S = 5.0
"""Reads are not checked for this long after the external store lost acknowledged data."""


class CacheChecker(Checker):
    """Checks one cache. `store` is the external store, if it holds this cache's values."""

    def __init__(
        self,
        mode: CacheMode,
        scenario: Scenario,
        scheduler: Scheduler,
        store: SimulatedStore | None,
    ) -> None:
        self.mode = mode
        self.scheduler = scheduler
        self.store = store
        self._partitions = scenario.drawn.groups - 1
        self.refused: dict[str, list[bytes]] = {}
        """By key, the values whose write-back a node refused."""
        self.known: dict[Name, float] = {}
        """The highest version any client saw, plus 0.5 once the key was seen absent."""
        self.history: dict[Name, deque[tuple[float, float]]] = {}
        self.values: dict[tuple[Name, int], bytes] = {}
        self.heads: dict[bytes, str] = {}
        """The key of each value that looks like the head of a large one."""
        self._replaced_at: dict[bytes, int] = {}
        """By head, the version of the write that reported to have replaced it."""
        self.deleting: set[Name] = set()
        """Keys that some client tried to delete."""
        self.write_back_keys: list[str] = []
        self.log = History(scheduler)
        """The history of those keys."""
        self.on_written: list[Callable[[Name], None]] = []
        """Called when a write has returned."""
        self.strict = False
        self._stored_s: dict[Name, float] = {}
        """When each key was first stored under the strict checks."""
        self._lost = (0, 0.0)

    def note_stored(self, name: Name) -> None:
        if self.strict and not self.mode.max_bytes and name[1] != EXPIRING:
            self._stored_s.setdefault(name, self.scheduler.now)

    def note_miss(self, who: str, name: Name, began: float) -> None:
        """A strict run deletes no volatile value, so it must keep each one."""
        if name not in self.deleting and self._stored_s.get(name, began) < began:
            raise Violation(f"strict: {who} misses {name}")

    def note_dirty_lost(self, who: str, error: Exception) -> None:
        if self.strict:
            raise Violation(f"strict: {who} gets {error!r}")

    def floor(self, name: Name) -> float:
        """The oldest version that a read starting now may return."""
        self._check_store()
        return self.known.get(name, 0)

    @property
    def has_store_lost_data(self) -> bool:
        self._check_store()
        return bool(self._lost[0])

    def _check_store(self) -> None:
        """Forget what is known if the external store lost data: the cache is not to blame."""
        store = self.store
        losses = store.restarts + store.flushes if store is not None else 0
        if losses != self._lost[0]:
            self._lost = (losses, self.scheduler.now + UNSURE_S)
        if self.scheduler.now < self._lost[1]:
            self.known.clear()
            self.history.clear()

    def _know(self, name: Name, version: float) -> None:
        if version > self.known.get(name, 0):
            self.known[name] = version
            history = self.history.setdefault(name, deque(maxlen=1_000))
            history.append((self.scheduler.now, version))

    def wrote(self, name: Name, floor: float, version: int, value: bytes | None) -> None:
        """Check a completed write. Its version must exceed `floor`, taken when it started."""
        self._check_store()
        if version <= floor:
            raise Violation(f"a write of {name} has version {version} after {floor}")
        if value is not None and self.values.setdefault((name, version), value) != value:
            raise Violation(f"two values of {name} have the version {version}")
        self._know(name, version)
        for listener in self.on_written:
            listener(name)

    def check_head(self, operation: Any, result: Written) -> None:
        """An adapter deletes the parts of a replaced head, so that head must be gone for good."""
        self._check_store()
        name, head = (self.mode.name, operation.key), result.head
        if head and self.heads.get(head) != operation.key:
            raise Violation(f"a write of {name} reports the foreign head {head!r}")
        if not result.done or type(operation) is Touch or self._lost[0]:
            return
        if head and self._replaced_at.setdefault(head, result.version) != result.version:
            raise Violation(f"two writes of {name} have replaced the head {head!r}")
        old = self.values.get((name, operation.version)) if type(operation) is Cas else None
        must_report = old in self.heads and not self.mode.durable
        if old is not None and head != old and (head or must_report):
            raise Violation(f"a write of {name} replaced {old!r}, but reports {head!r}")

    def cleared(self, group: int, version: int) -> None:
        """Record a completed clear of the group's keys."""
        self._check_store()
        cache = self.mode.name
        for key in (*KEYS, EXPIRING):
            if partition_of(f"{cache}/{key}", self._partitions) == group:
                self._know((cache, key), version)

    def read(self, who: str, name: Name, floor: float, entry: Entry) -> None:
        """Check a linearizable read against `floor`, taken when it started."""
        self._check_store()
        if self.scheduler.now < self._lost[1]:
            return
        if not entry.version:
            self._absent(who, name, floor)
            return
        if entry.version < floor:
            raise Violation(f"{who} reads version {entry.version} of {name} after {floor}")
        self._matches(who, name, entry)
        self._know(name, entry.version)

    def _absent(self, who: str, name: Name, floor: float) -> None:
        gone, expiring = floor != int(floor) or not floor, name[1] == EXPIRING
        lossy = self.mode.evicts or (self.store is not None and self._lost[0])
        if not (gone or expiring or lossy or name in self.deleting):
            raise Violation(f"{who} finds nothing at {name} after version {floor}")
        # Expiry is not a write: each cache expires the value by its own clock.
        if floor == int(floor) and not expiring:
            self._know(name, floor + 0.5)

    def bounded(self, who: str, name: Name, began: float, entry: Entry) -> None:
        """Check a bounded-staleness read that started at `began`."""
        self._check_store()
        if self.scheduler.now < self._lost[1] or not entry.version:
            return
        floor, limit = 0.0, began - BOUNDED_S * SKEW
        for at, version in self.history.get(name, ()):
            if at <= limit:
                floor = version
        if entry.version < floor:
            raise Violation(f"{who} reads version {entry.version} of {name}, older than 250 ms")
        self._matches(who, name, entry)

    def _matches(self, who: str, name: Name, entry: Entry) -> None:
        replaced_at = self._replaced_at.get(entry.value)
        if replaced_at is not None and entry.version >= replaced_at and not self._lost[0]:
            raise Violation(f"{who} reads the head {entry.value!r} of {name} after its replacement")
        value = self.values.setdefault((name, entry.version), entry.value)
        if value != entry.value:
            raise Violation(
                f"{who}: version {entry.version} of {name} is {entry.value!r}, {value!r}"
            )

    def verify(self) -> None:
        self._check_store()
        for key in self.write_back_keys if not self._lost[0] else ():
            history = self.log.of(f"{self.mode.name}/{key}")
            refused = {int(value) for value in self.refused.get(key, ())}
            if text := stale_read(history, self.mode.evicts, refused):
                raise Violation(f"{self.mode.name}: {text}")


class NodeCacheChecker(Checker):
    """Checks that homes and cachers end idle, agree on all settings and sampled no stale hit."""

    def __init__(self, nodes: Mapping[str, SimulatedNode]) -> None:
        self.nodes = nodes

    def leftovers(self, engine: Engine) -> str:
        for plugin in self._plugins():
            busy = [name for home in plugin.homes.values() for name in home.writes.batches]
            if plugin.handovers.outgoing:
                return f"the handovers of {list(plugin.handovers.outgoing)} are running"
            if busy or plugin.cacher.flights:
                return f"the cache is busy: {busy} {list(plugin.cacher.flights)}"
        return self._unsettled_settings()

    def _unsettled_settings(self) -> str:
        machines = [home.machine for plugin in self._plugins() for home in plugin.homes.values()]
        for machine in machines:
            if undecided := [*machine.declarations.prepared, *machine.declarations.unverified]:
                return f"the settings of {undecided} are undecided"
            for cache, ours in machine.settings.items():
                found = [other.settings_of(cache) for other in machines]
                if loses_keys(ours) and any(settings != ours for settings in found):
                    return f"the partitions disagree on the settings of {cache!r}: {found}"
        return ""

    def _plugins(self) -> list[MesiPlugin]:
        engines = engines_of(self.nodes)
        found: list[Any] = [engine._plugins["mesi"] for engine in engines]
        return found

    def verify(self) -> None:
        for plugin in self._plugins():
            stale = plugin.cacher.counts["stale"]
            if stale:
                raise Violation(
                    f"{stale} hits at {plugin.port.node} were stale, by its own samples"
                )
