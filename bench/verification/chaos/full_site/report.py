"""The report of a full site, and its verdict."""

from __future__ import annotations

from typing import Any

import msgspec

from ..report import row

PERMITTED = {
    *("ok", "Busy", "Full", "Timeout", "Empty", "HTTP 408", "HTTP 429", "HTTP 503"),
    *("Unavailable", "Indeterminate", "SessionExpired", "LockLost", "StaleLease", "disconnected"),
}
"""The outcomes that overload or a fault can explain."""


class SiteReport(msgspec.Struct, kw_only=True):
    """`result` is "clean", "violated" or "broken".

    `fills` has the part of its memory limit that the fullest node used after each fill. `stored`
    counts what all fills have added, and `probes` how often the small program was served.
    """

    nodes: int
    node_memory_mib: int
    seed: int
    seconds: float = 0.0
    result: str = "clean"
    fills: list[float] = []
    stored: dict[str, int] = {}
    probes: dict[str, int] = {}
    peak_mib: dict[str, dict[str, int]] = {}
    outcomes: dict[str, dict[str, int]] = {}
    events: dict[str, int] = {}
    not_reached: list[str] = []
    failures: list[str] = []

    def judge(self, broken: list[str], losses: list[str]) -> None:
        """Set the result. A run that broke off is not blamed for the bursts that it lacks."""
        violations = list(losses)
        for burst, counts in self.outcomes.items():
            if not broken and not counts.get("ok"):
                violations.append(f"no call succeeded in the bursts of {burst}")
            unexpected = [outcome for outcome in counts if outcome not in PERMITTED]
            violations += [f"{burst} got {counts[one]} times {one}" for one in unexpected]
        self.failures = [*broken, *violations]
        if self.failures:
            self.result = "broken" if broken else "violated"

    def as_dict(self) -> dict[str, Any]:
        fields: dict[str, Any] = msgspec.to_builtins(self)
        return fields

    def text(self) -> str:
        site = f"{self.nodes} nodes of {self.node_memory_mib} MiB"
        lines = [f"{self.result}: {site}, {self.seconds / 60:.1f} minutes, seed {self.seed}"]
        if self.fills:
            lines.append(f"{'fills':<12}{', '.join(f'{ratio:.0%}' for ratio in self.fills)}")
        lines += [*row("stored", self.stored), *row("probes", self.probes)]
        for node, peaks in self.peak_mib.items():
            lines += row(node, {f"MiB peak {name}": mib for name, mib in peaks.items()})
        for burst, counts in self.outcomes.items():
            lines += row(burst, counts)
        lines += row("events", self.events)
        if self.not_reached:
            lines.append(f"{'not reached':<12}{', '.join(self.not_reached)}")
        lines += [f"{'FAILED':<12}{failure}" for failure in self.failures]
        return "\n".join(lines)
