"""Reads the file that `measure.py` writes, and formats its numbers."""

from collections.abc import Iterable, Sequence
from math import floor, log10
from statistics import median
from typing import Any, NamedTuple

RIVALS = {"rabbitmq": "RabbitMQ", "etcd": "etcd", "redis": "Redis", "nats": "NATS"}
# With many more processes than cores, reruns leave the range of a ratio to Redis.
WITHOUT_REDIS = ("get_processes", "set_processes", "put_processes", "lock_processes")


class Run(NamedTuple):
    """The arguments of `coterie bench`, and its result in each round."""

    command: str
    rounds: list[dict[str, Any]]


class Row(NamedTuple):
    """A compared workload. `runs` has each system's figure in each round."""

    title: str
    unit: str
    runs: dict[str, list[float]]

    def ratios(self, rival: str) -> list[float]:
        return paired(self.runs["coterie"], self.runs[rival])


class Results(NamedTuple):
    commit: str
    machine: str
    origins: dict[str, dict[str, str]]
    """The commit and machine of each set that can be measured alone."""
    sets: dict[str, dict[str, list[dict[str, Any]]]]

    def runs(self, name: str) -> list[Run]:
        return [Run(command, rounds) for command, rounds in self.sets[name].items()]

    def rounds(self, name: str) -> list[dict[str, Any]]:
        """The results of a set that has one command."""
        [run] = self.runs(name)
        return run.rounds

    def rows(self) -> dict[str, Row]:
        """The rows of all runs of `coterie bench compare`, by name."""
        rows: dict[str, Row] = {}
        for result in self._comparisons():
            for name, found in result["workloads"].items():
                row = rows.setdefault(name, Row(found["title"], found["unit"], {}))
                for system, figures in found["runs"].items():
                    if system != "redis" or name not in WITHOUT_REDIS:
                        row.runs.setdefault(system, []).extend(figures)
        return rows

    def title(self, rival: str) -> str:
        """Such as "Redis 7.0"."""
        systems = {k: v for run in self._comparisons() for k, v in run["systems"].items()}
        return f"{RIVALS[rival]} {'.'.join(systems[rival]['version'].split('.')[:2])}"

    def _comparisons(self) -> list[dict[str, Any]]:
        runs = (run for name in self.sets for run in self.runs(name))
        return [one for run in runs if run.command.startswith("compare ") for one in run.rounds]


def number(value: float, digits: int = 2) -> str:
    """Round to significant digits: further ones would be noise."""
    if not value:
        return "0"
    rounded = float(f"{value:.{digits}g}")
    places = digits - 1 - floor(log10(abs(rounded)))
    return f"{rounded:,.{max(0, places)}f}"


def spread(values: Iterable[float], unit: str = "") -> str:
    """The median and the range, or the only value."""
    ordered = sorted(values)
    middle = f"{number(median(ordered))} {unit}".strip()
    if len(ordered) == 1:
        return middle
    return f"{middle} ({number(ordered[0])}\N{EN DASH}{number(ordered[-1])})"


def paired(figures: Iterable[float], references: Iterable[float]) -> list[float]:
    return [figure / reference for figure, reference in zip(figures, references, strict=True)]


def table(head: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    lines = ["|" + "|".join(f" {cell} " if cell else " " for cell in row) + "|" for row in rows]
    return "\n".join([f"| {' | '.join(head)} |", "|" + "---|" * len(head), *lines])
