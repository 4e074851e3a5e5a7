"""The report of a chaos run, as text and as JSON, including what was skipped or undecided."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from typing import Any

import msgspec

from .mix import Mix
from .workloads.base import CheckResult, added


def row(head: str, counts: Mapping[str, int]) -> list[str]:
    """A line of counts, or none if there are no counts."""
    summary = ", ".join(f"{count} {name}" for name, count in counts.items())
    return [f"{head:<12}{summary}"] if summary else []


class Report(msgspec.Struct):
    """Totals of all rounds. `result` is "linearizable", "violated", "broken" (a process failed,
    or the cluster did not serve during a single fault or did not recover) or "starved" (clients
    were late while they waited for a CPU). `lacking` lists the faults that could not run, and
    `not_reached` those whose turn did not come."""

    nodes: int
    seed: int
    mix: Mix = Mix()
    seconds: float = 0.0
    rounds: int = 0
    result: str = "linearizable"
    reason: str = ""
    operations: dict[str, int] = {}
    messages: dict[str, int] = {}
    queue_bytes: dict[str, int] = {}
    """Where the backlogs were after the faults, summed over the rounds of a mix that spills."""
    faults: dict[str, int] = {}
    events: dict[str, int] = {}
    packets: dict[str, int] = {}
    keys: int = 0
    undecided: int = 0
    configurations: int = 0
    went_on_s_max: float = 0.0
    served_s_max: dict[str, float] = {}
    """The slowest probe during each kind of single fault."""
    failures: list[str] = []
    lacking: dict[str, str] = {}
    on_disk: str = ""
    reached: dict[str, int] = {}
    not_reached: list[str] = []
    cluster_versions: list[int] = []
    """Those that were in force, in order."""

    def reach(self, counts: Mapping[str, int]) -> None:
        self.reached = dict(sorted((Counter(self.reached) + Counter(counts)).items()))

    def saw_version(self, version: int) -> None:
        if version not in self.cluster_versions:
            self.cluster_versions.append(version)

    def add(self, workload: str, checked: CheckResult) -> None:
        self.reach(checked.reached)
        self.keys += checked.keys
        self.undecided += checked.undecided
        self.configurations += checked.configurations
        counts = {f"{workload}: {name}": count for name, count in checked.counts.items()}
        self.operations = dict(sorted(added(self.operations, counts).items()))
        self.messages = added(self.messages, checked.messages)
        if checked.failures:
            self.result = "violated"
            self.failures += [title for title, _, _ in checked.failures]

    @property
    def good(self) -> bool:
        return self.result == "linearizable"

    @property
    def total(self) -> int:
        """The number of client operations."""
        return sum(self.operations.values())

    def as_dict(self) -> dict[str, Any]:
        found: dict[str, Any] = msgspec.to_builtins(self)
        return found

    def progress(self) -> str:
        """A one-line summary."""
        return (
            f"{self.seconds / 60:6.1f} min  round {self.rounds}: {self.total} operations, "
            f"{sum(self.faults.values())} faults, {self.keys} histories, {self.undecided} "
            f"undecided: {self.result}"
        )

    def text(self) -> str:
        served = ", ".join(f"{kind} within {s:.1f} s" for kind, s in self.served_s_max.items())
        lines = [
            f"{self.result}: {self.nodes} nodes, {self.seconds / 60:.1f} minutes, "
            f"{self.rounds} rounds, seed {self.seed}, disk: {self.on_disk}",
            *([self.reason] if self.reason else []),
            f"{'mix':<12}{self.mix}",
            *row("operations", self.operations),
            *row("messages", self.messages),
            *row("queue bytes", self.queue_bytes),
            *row("faults", dict(sorted(self.faults.items()))),
            *([f"{'not reached':<12}{', '.join(self.not_reached)}"] if self.not_reached else []),
            *row("reached", self.reached),
            f"{'versions':<12}{' → '.join(map(str, self.cluster_versions))}",
            *row("seen", dict(sorted(self.events.items()))),
            *row("packets", self.packets),
            f"{'histories':<12}{self.keys} checked, {self.undecided} undecided, "
            f"{self.configurations} configurations",
            f"{'one fault':<12}{f'served during {served}' if served else 'not checked'}",
            f"{'recovery':<12}all clients made progress within {self.went_on_s_max:.1f} s",
            *(f"{'left out':<12}{kind}: {why}" for kind, why in self.lacking.items()),
            *(f"{'VIOLATED':<12}{failure}" for failure in self.failures),
        ]
        return "\n".join(lines)
