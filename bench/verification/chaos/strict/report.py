"""The report of a strict run. Each violation names the event before it."""

from __future__ import annotations

from typing import Any

import msgspec

from ..report import row
from .checks import GROWTH
from .growth import JUDGED_FROM_MINUTES, Growth
from .messages import Violation
from .sizes import Sizes

FAILURES_MAX = 100


class StrictReport(msgspec.Struct, kw_only=True):
    """`result` is "clean", "violated" or "broken". `violations` counts all by kind, and `failures`
    describes the first ones."""

    nodes: int
    seed: int
    sizes: Sizes
    seconds: float = 0.0
    result: str = "clean"
    reason: str = ""
    operations: dict[str, int] = {}
    queue_bytes: dict[str, int] = {}
    events: dict[str, int] = {}
    not_reached: list[str] = []
    growth: list[Growth] = []
    growth_judged: bool = False
    violations: dict[str, int] = {}
    failures: list[str] = []

    def add(self, violation: Violation, timeline: list[tuple[float, str]]) -> str:
        """Return the violation's description, or "" if there have been too many."""
        at_s, event = max(entry for entry in timeline if entry[0] <= violation.at_s)
        when = f'{violation.at_s - at_s:.1f} s after "{event}"'
        return self._fail(violation.kind, f"in {violation.process}, {when}: {violation.text}")

    def add_growth(self, growth: list[Growth], minutes: float) -> None:
        self.growth = growth
        self.growth_judged = bool(growth) and minutes >= JUDGED_FROM_MINUTES
        for one in growth:
            if self.growth_judged and one.excessive:
                self._fail(GROWTH, f"in {one.process}: {one}")

    def _fail(self, kind: str, text: str) -> str:
        if self.result == "clean":
            self.result = "violated"
        self.violations[kind] = self.violations.get(kind, 0) + 1
        if len(self.failures) >= FAILURES_MAX and kind != GROWTH:
            return ""
        self.failures.append(f"{kind} {text}")
        return self.failures[-1]

    def as_dict(self) -> dict[str, Any]:
        fields: dict[str, Any] = msgspec.to_builtins(self)
        return fields

    def text(self) -> str:
        growth: dict[str, list[str]] = {}
        for one in self.growth:
            growth.setdefault(one.process, []).append(str(one))
        unjudged = f"not judged: that needs Linux and a run of {JUDGED_FROM_MINUTES:g} minutes"
        lines = [
            f"{self.result}: {self.nodes} nodes, {self.seconds / 60:.1f} minutes, seed {self.seed}",
            *([self.reason] if self.reason else []),
            f"{'sizes':<12}{self.sizes.near_lines} near lines, {self.sizes.queues} queues",
            *row("operations", self.operations),
            *row("queue bytes", self.queue_bytes),
            *row("events", self.events),
            *([f"{'not reached':<12}{', '.join(self.not_reached)}"] if self.not_reached else []),
            *(f"{'growth':<12}{name}: {', '.join(parts)}" for name, parts in growth.items()),
            *([] if self.growth_judged else [f"{'growth':<12}{unjudged}"]),
            *row("violations", self.violations),
            *(f"{'VIOLATED':<12}{failure}" for failure in self.failures),
        ]
        return "\n".join(lines)
