"""What the clients of a run do, and how what they saw is judged: one module for each kind.

The law: a workload says with its model what must hold, and carries over from round to round what
the cluster must not have forgotten.
"""

from __future__ import annotations

import importlib
from collections.abc import Sequence
from typing import TYPE_CHECKING, Protocol

import msgspec

from .....clients.aio import AsyncClient
from ...histories.history import Record

if TYPE_CHECKING:
    from ..client import Work

NEEDS = {"lock": "lock", "fence": "fence", "queue": "queue", "cache": "cache"}
"""Each workload, and the method of a client that it needs."""

FINISHES = ("queue", "cache")
"""Of those, the ones with something to do when all clients of a round have ended."""


class Judged(msgspec.Struct):
    """The result of checking one round of a workload. `failures` are (title, text, SVG)."""

    keys: int = 0
    operations: int = 0
    undecided: int = 0
    configurations: int = 0
    counts: dict[str, int] = {}
    """Operations by action and outcome."""
    messages: dict[str, int] = {}
    """Queue messages by outcome."""
    failures: list[tuple[str, str, str]] = []


class Workload(Protocol):
    """`work` and `finish` run in client processes, `check` in the runner."""

    async def work(self, work: Work) -> None:
        """Run and record operations until the round ends."""
        ...

    async def finish(self, work: Work) -> None:
        """The final step, after all other clients exited. Called for `FINISHES` only."""
        ...

    def judge(self, records: Sequence[Record]) -> Judged:
        """Check the combined history of a round. Rounds are checked in order."""
        ...


def names() -> tuple[str, ...]:
    """The workloads that this version's clients can do."""
    return tuple(name for name, method in NEEDS.items() if hasattr(AsyncClient, method))


def make(name: str) -> Workload:
    """A workload by its name, fresh."""
    module = importlib.import_module(f"{__name__}.{name}")
    found: Workload = module.make()
    return found
