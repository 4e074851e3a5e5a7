"""Clients race to write to new caches and to give them different settings."""

from __future__ import annotations

import random

from .....clients.core.core import Call
from .....protocols.mesi.messages import Configure, GetSettings, Set, Settings
from .....protocols.mesi.settings import DURABLE, HAS_KEYS
from .....protocols.records import CLUSTER_VERSION
from ..checkers.suite import Checkers
from ..client import SimulatedClient
from ..scenario import Scenario
from ..violation import Violation
from .base import Workload

NAME_S = {"contested": 1.5, "split": 5.0}
"""All clients use the same name of each kind for this long."""


class CacheSettingsWorkload(Workload):
    """A "contested" cache is declared at partition 1 and never shows two settings. A "split" one is
    declared at another partition, as by an interrupted old client, and may become durable."""

    plugin = "mesi"

    def __init__(self, client: SimulatedClient, source: random.Random, checkers: Checkers) -> None:
        super().__init__(client, source, checkers)
        self._partitions = client.scenario.drawn.groups - 1

    @classmethod
    def draw(cls, scenario: Scenario, source: random.Random) -> int:
        if scenario.options.strict:
            return 0  # its conflicts are meant to fail
        return int(scenario.caches.enabled and source.random() < 0.6)

    def begin(self) -> None:
        client, source = self.client, self.random
        if client.finishing:
            client.ended()
            return
        atomic = client.scenario.deployment.first_version == CLUSTER_VERSION
        kind = source.choice(("contested", "split")) if atomic else "split"
        cache = f"{kind}-{int(client.scheduler.now / NAME_S[kind])}"
        operation = source.choice(
            (
                Configure(cache, False, 0, 1),
                Configure(cache, False, 700, 1),
                Set(cache, "k", b"", 1_000_000),
                GetSettings(cache),
                GetSettings(cache),
            )
        )
        group = source.randint(1, self._partitions)
        if type(operation) is Configure:
            group = 1 if kind == "contested" else self._partitions
        client.submit("mesi", operation, lambda call: self._check(cache, call), group=group)

    def _check(self, cache: str, call: Call) -> None:
        result, contested = call.result, cache.startswith("contested")
        if contested and result == HAS_KEYS:
            self.checkers.reached.add("settings_refused")
        elif type(result) is Settings and result.stored:
            seen = self.checkers.settings.setdefault(
                (cache, 0 if contested else call.group), result
            )
            if result == DURABLE and not contested:
                self.checkers.reached.add("settings_repaired")
            elif result != seen and (contested or seen != DURABLE):
                raise Violation(f"group {call.group} has {result} for {cache!r} after {seen}")
        self.client.after(self.random.expovariate(1 / 0.15), self.begin)
