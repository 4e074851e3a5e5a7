"""The replicated settings of the caches in one partition.

Partition 1 decides a cache's settings for all partitions; see `settings_coordinator.py`.

| State | Entered by | Meaning |
|---|---|---|
| None | An abort, or `DropSettings` | Durable, with no limit |
| Prepared | `PrepareSettings` | It has no keys here, and takes no write until the decision |
| Stored | A `Configure` in the log | In force here, but other partitions may differ |
| Final | `DecideSettings` | The same in every partition |
| Deleting | `DeleteSettings`, in partition 1 | In force here until all others have dropped them |
| Reopened | A restore | It was final, but the other partitions may be from an earlier time |

Failure texts enter snapshots and state digests; they must not change.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TypeAlias

from ...errors import Code
from ...limits.names import Prefixes
from ...plugin import Failure
from ..messages import Attempt, Configure, DecideSettings, DropSettings, PrepareSettings, Settings

SETTINGS_MAX = 10_000

HAS_KEYS = Failure(
    Code.SETTINGS_DIFFER, "the cache already holds durable keys; clear it or use another name"
)
TOO_MANY_SETTINGS = Failure(
    Code.FULL, f"{SETTINGS_MAX} caches already have settings; reuse one, with a key prefix"
)

NO_SETTINGS, DURABLE = Settings(), Settings(stored=True)

Decision: TypeAlias = tuple[str, Attempt | None]
"""A snapshot row: a cache and the attempt that it is prepared for, or None if it is final."""

NEVER: Attempt = (0, 0)

REOPENED: Attempt = (0, 0)
"""Takes the place of the attempt in the row of a reopened cache."""


def requested(operation: Configure) -> Settings:
    share = operation.max_bytes // max(1, operation.partitions)
    return Settings(
        stored=True, durable=operation.durable, max_bytes=operation.max_bytes, share_bytes=share
    )


def loses_keys(settings: Settings) -> bool:
    return not settings.durable or settings.max_bytes > 0


class SettingsTable:
    def __init__(self) -> None:
        self.stored: dict[str, Settings] = {}
        """Stored and final settings."""
        self.prefixes = Prefixes()
        self.final: dict[str, None] = {}
        self.prepared: dict[str, Attempt] = {}
        self.reopened: dict[str, None] = {}
        self.deleting: dict[str, None] = {}
        self.dropped: Attempt = NEVER
        """The latest attempt that dropped any cache's settings. Late copies of earlier steps are
        ignored, so a deleted cache needs no tombstone. A step that is still needed is repeated."""
        self.unverified: dict[str, None] = {}
        """An index of the caches that may lose keys without being final."""

    def configure(
        self, operation: Configure, has_keys: bool, has_reserve: bool = False
    ) -> Settings | Failure:
        cache, wanted = operation.cache, requested(operation)
        if cache not in self.stored:
            if refusal := self._refusal(cache, wanted, has_keys, has_reserve):
                return refusal
            self._store(cache, wanted)
            self._index(cache)
        return self.stored[cache]

    def prepare(
        self, operation: PrepareSettings, has_keys: bool, has_reserve: bool = False
    ) -> Settings | Failure:
        cache = operation.cache
        if cache in self.stored or not operation.wanted.stored:
            return self.stored.get(cache, NO_SETTINGS)
        refusal = self._refusal(cache, operation.wanted, has_keys, has_reserve)
        if refusal and cache not in self.prepared:
            return refusal
        if loses_keys(operation.wanted):
            self.prepared[cache] = max(operation.attempt, self.prepared.get(cache, (0, 0)))
        return NO_SETTINGS

    def decide(self, operation: DecideSettings, is_commit: bool = False) -> Settings | Failure:
        """`is_commit`: the coordinator logs it for a client, so it is no late copy."""
        cache = operation.cache
        if cache in self.final:
            return self.stored[cache]
        if isinstance(operation.outcome, Failure):
            return operation.outcome
        if operation.outcome.stored:
            if operation.attempt < self.dropped and not is_commit:
                return NO_SETTINGS
            self._store(cache, operation.outcome)
            self.final[cache] = None
            self.reopened.pop(cache, None)
            self.prepared.pop(cache, None)
        elif self.prepared.get(cache, (0, 0)) <= operation.attempt:
            self.prepared.pop(cache, None)
        self._index(cache)
        return operation.outcome

    def begin_deletion(self, cache: str) -> Settings:
        if cache in self.stored:
            self.deleting[cache] = None
        return self.stored.get(cache, NO_SETTINGS)

    def drop(self, operation: DropSettings) -> Settings:
        cache, attempt = operation.cache, operation.attempt
        if cache in self.stored:
            if attempt <= self.dropped or operation.only_prepared:
                return self.stored[cache]
            self.prefixes.remove(cache)
            for table in (self.stored, self.final, self.reopened, self.unverified, self.deleting):
                table.pop(cache, None)
        if self.prepared.get(cache, NEVER) <= attempt:
            self.prepared.pop(cache, None)
        self.dropped = max(self.dropped, attempt)
        return NO_SETTINGS

    def reopen(self) -> None:
        """Have all settings decided again, because this partition joins a restored cluster."""
        self.reopened |= self.final
        self.final, self.prepared, self.deleting = {}, {}, {}
        self.dropped = NEVER  # Terms may begin again.
        for cache in self.reopened:
            self._index(cache)

    def proposal(self, cache: str) -> Settings:
        """The settings that other partitions should take if they can; only a decision counts."""
        return self.stored[cache] if cache in self.reopened else NO_SETTINGS

    def has_undecided(self) -> bool:
        return bool(self.prepared or self.deleting or self.unverified)

    def final_of(self, cache: str) -> Settings | None:
        return self.stored[cache] if cache in self.final else None

    def _store(self, cache: str, settings: Settings) -> None:
        if cache not in self.stored:
            self.prefixes.add(cache)
        self.stored[cache] = settings

    def _refusal(
        self, cache: str, wanted: Settings, has_keys: bool, has_reserve: bool
    ) -> Failure | None:
        if has_keys and loses_keys(wanted):
            return HAS_KEYS
        used = len(self.stored) + len(self.prepared)
        if not self.prefixes.admits(cache, used, SETTINGS_MAX, has_reserve):
            return TOO_MANY_SETTINGS
        return None

    def _index(self, cache: str) -> None:
        if cache not in self.final and loses_keys(self.stored.get(cache, NO_SETTINGS)):
            self.unverified[cache] = None
        else:
            self.unverified.pop(cache, None)

    def decisions(self) -> Iterator[Decision]:
        yield from self.final.items()
        yield from self.prepared.items()
        yield from ((cache, REOPENED) for cache in self.reopened)

    def restore(self, stored: dict[str, Settings], decisions: list[Decision]) -> None:
        for cache, settings in stored.items():
            self._store(cache, settings)
            self._index(cache)
        for cache, attempt in decisions:
            if attempt is None:
                self.final[cache] = None
            elif attempt == REOPENED:
                self.reopened[cache] = None
            else:
                self.prepared[cache] = attempt
            self._index(cache)
