"""Reads the file that `measure.py` writes, and formats its numbers."""

from collections.abc import Iterable, Sequence
from math import floor, log10
from typing import Any, NamedTuple

RIVALS = {"rabbitmq": "RabbitMQ", "etcd": "etcd", "redis": "Redis", "nats": "NATS"}


class Run(NamedTuple):
    """The arguments of `coterie bench`, and its result in each round."""

    command: str
    rounds: list[dict[str, Any]]

    @property
    def result(self) -> dict[str, Any]:
        [only] = self.rounds
        return only


class Results(NamedTuple):
    commit: str
    machine: str
    origins: dict[str, dict[str, str]]
    """The commit and machine of each set that can be measured alone."""
    sets: dict[str, dict[str, list[dict[str, Any]]]]

    def runs(self, name: str) -> list[Run]:
        return [Run(command, rounds) for command, rounds in self.sets[name].items()]

    def result(self, name: str) -> dict[str, Any]:
        """The result of a set that has one command."""
        [run] = self.runs(name)
        return run.result

    def rows(self) -> dict[str, dict[str, Any]]:
        """The rows of all runs of `coterie bench compare`, by name."""
        return {name: row for run in self._comparisons() for name, row in run["workloads"].items()}

    def title(self, rival: str) -> str:
        """Such as "Redis 7.0"."""
        systems = {k: v for run in self._comparisons() for k, v in run["systems"].items()}
        return f"{RIVALS[rival]} {'.'.join(systems[rival]['version'].split('.')[:2])}"

    def _comparisons(self) -> list[dict[str, Any]]:
        runs = (run for name in self.sets for run in self.runs(name))
        return [run.result for run in runs if run.command.startswith("compare ")]


def number(value: float, digits: int = 2) -> str:
    """Round to significant digits: further ones would be noise."""
    if not value:
        return "0"
    rounded = float(f"{value:.{digits}g}")
    places = digits - 1 - floor(log10(abs(rounded)))
    return f"{rounded:,.{max(0, places)}f}"


def rate(value: float) -> str:
    return number(value, digits=3)


def table(head: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    lines = ["|" + "|".join(f" {cell} " if cell else " " for cell in row) + "|" for row in rows]
    return "\n".join([f"| {' | '.join(head)} |", "|" + "---|" * len(head), *lines])
