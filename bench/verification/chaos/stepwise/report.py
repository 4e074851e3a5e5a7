"""The report of a run, and its verdict."""

from __future__ import annotations

from typing import Any, Protocol

import msgspec

from ..report import row

RESULTS = ("clean", "starved", "violated", "broken")
"""A run has the last of these that applies."""

FAILURES_MAX = 100
"""For each kind of violation."""


class Figures(Protocol):
    """A mode's own part of the report, as a `msgspec.Struct`."""

    def lines(self) -> list[str]: ...


class Report(msgspec.Struct, kw_only=True):
    """`reason` says why the run broke off. `violations` counts all by kind, and `failures`
    describes the first ones."""

    nodes: int
    seed: int
    seconds: float = 0.0
    result: str = "clean"
    reason: str = ""
    starvation: str = ""
    figures: Figures | None = None
    events: dict[str, int] = {}
    not_reached: list[str] = []
    violations: dict[str, int] = {}
    failures: list[str] = []

    def end(self, result: str, reason: str) -> None:
        self._worsen(result)
        self.reason = reason

    def add(self, kind: str, text: str, *, is_excused: bool = False) -> str:
        """Return the violation's description, or "" if there have been too many. One that is
        excused by `starvation` is not held against the cluster."""
        self._worsen("starved" if is_excused else "violated")
        self.violations[kind] = self.violations.get(kind, 0) + 1
        if self.violations[kind] > FAILURES_MAX:
            return ""
        self.failures.append(f"{'(starved) ' if is_excused else ''}{kind} {text}")
        return self.failures[-1]

    def _worsen(self, result: str) -> None:
        self.result = max(self.result, result, key=RESULTS.index)

    def as_dict(self) -> dict[str, Any]:
        fields: dict[str, Any] = msgspec.to_builtins(self)
        fields |= fields.pop("figures") or {}
        return fields

    def text(self) -> str:
        lines = [
            f"{self.result}: {self.nodes} nodes, {self.seconds / 60:.1f} minutes, seed {self.seed}",
            *filter(None, (self.reason, self.starvation)),
            *(self.figures.lines() if self.figures else []),
            *row("events", self.events),
            *([f"{'not reached':<12}{', '.join(self.not_reached)}"] if self.not_reached else []),
            *row("violations", self.violations),
            *(f"{'FAILED':<12}{failure}" for failure in self.failures),
        ]
        return "\n".join(lines)
