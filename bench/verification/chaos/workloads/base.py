"""The interface between a workload, its client process and the runner."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Sequence
from typing import Protocol

import msgspec

from .....clients.aio import AsyncClient
from ...histories.history import Record, Value
from ..log import Log


class ClientConfig(msgspec.Struct, frozen=True):
    """`name` is unique in the round and `part` numbers the clients of a workload. `began` is the
    start of the round. With `finish` the client runs only the workload's final step."""

    name: str
    workload: str
    part: int
    round: int
    began: int
    finish: bool
    seed: int
    endpoints: list[str]
    file: str
    tasks: int
    session_ttl_s: float


class Work:
    """The context of one workload task. `process` is its name in the history."""

    def __init__(self, config: ClientConfig, client: AsyncClient, log: Log, task: int) -> None:
        self.process = f"{config.name}.{task}"
        self.config = config
        self.client = client
        self.log = log
        self.task = task
        self.source = random.Random(f"{config.seed}/{config.name}/{task}")
        self.ending = asyncio.Event()

    @property
    def running(self) -> bool:
        return not self.ending.is_set()

    def begin(self, key: str, action: str, **arguments: Value) -> Record:
        return self.log.begin(self.process, key, action, **arguments)

    async def rest(self, mean_s: float) -> None:
        """Sleep for a random time, or until the round ends."""
        pause_s = min(self.source.expovariate(1 / mean_s), 10 * mean_s)
        try:
            async with asyncio.timeout(pause_s):
                await self.ending.wait()
        except TimeoutError:
            pass


class CheckResult(msgspec.Struct):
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

    def check(self, records: Sequence[Record]) -> CheckResult:
        """Check the combined history of a round. Rounds are checked in order."""
        ...
