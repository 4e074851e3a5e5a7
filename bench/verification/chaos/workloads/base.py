"""The interface between a workload, its client process and the runner."""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import itertools
import math
import random
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Iterator, Mapping, Sequence

import msgspec

from .....clients.aio import AsyncClient
from .....clients.errors import CoterieError
from .....clients.queues.queue import AsyncQueue
from .....protocols.placement.ring import partition_of
from ...histories.history import Record, Value
from ...histories.store_losses import Loss
from ..log import Log
from ..mix import PARTITIONS, Mix

REST_STEP_S = 0.1


class ClientConfig(msgspec.Struct, frozen=True, kw_only=True):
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
    api: str
    mix: Mix


class Work:
    """The context of one workload task. `process` is its name in the history."""

    def __init__(
        self,
        config: ClientConfig,
        client: AsyncClient,
        log: Log,
        task: int,
        name: str,
        ending: threading.Event,
    ) -> None:
        self.process = f"{name}.{task}"
        self.config = config
        self.client = client
        self.log = log
        self.task = task
        self.source = random.Random(f"{config.seed}/{config.round}/{self.process}")
        self.until = math.inf
        """When the task's turn ends. A forking client runs the same task again later."""
        self._ending = ending
        self._numbers = itertools.count(1)

    def queue(self, name: str, visibility_s: float, max_deliveries: int = 20) -> AsyncQueue:
        return self.client.queue(name, visibility=visibility_s, max_deliveries=max_deliveries)

    @property
    def running(self) -> bool:
        return not self._ending.is_set() and time.monotonic() < self.until

    def begin(self, key: str, action: str, **arguments: Value) -> Record:
        return self.log.begin(self.process, key, action, **arguments)

    @contextlib.contextmanager
    def attempt(self, key: str, action: str, **arguments: Value) -> Iterator[Record]:
        """Record an invocation. A `CoterieError` ends the block and is recorded as the outcome."""
        record = self.begin(key, action, **arguments)
        try:
            yield record
        except CoterieError as error:
            self.log.failed(record, error)

    def unique(self) -> str:
        """A text that no other call in this round returns."""
        return f"{self.process}/{next(self._numbers)}"

    def body(self, text: str, padding: int) -> bytes:
        """A message body. In a mix that spills, it has `padding` more bytes."""
        return padded(text, padding) if self.config.mix.spill else text.encode()

    def cache_key(self, cache: str, stem: str) -> str:
        """A key in one of the partitions that all caches of this run share."""
        return key_in(range(1, self.config.mix.cache_partitions + 1), cache, stem)

    async def rest(self, mean_s: float) -> None:
        """Sleep for a random time, or until the task should end."""
        until = time.monotonic() + min(self.source.expovariate(1 / mean_s), 10 * mean_s)
        while True:
            await asyncio.sleep(min(until - time.monotonic(), REST_STEP_S))
            if not self.running or time.monotonic() >= until:
                return


def padded(text: str, padding: int) -> bytes:
    return text.encode() + b"\0" + hashlib.shake_128(text.encode()).digest(padding)


def text_of(body: bytes, padding: int) -> str:
    """The text that a body was made from. A damaged body gives one that nobody has put."""
    head, mark, _ = body.partition(b"\0")
    text = head.decode(errors="replace")
    return text if not mark or body == padded(text, padding) else f"{text} (damaged)"


def key_in(partitions: Sequence[int], cache: str, stem: str) -> str:
    """The first key that starts with `stem` and belongs to one of the partitions."""
    keys = (f"{stem}#{number}" for number in itertools.count())
    return next(key for key in keys if partition_of(f"{cache}/{key}", PARTITIONS) in partitions)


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
    reached: dict[str, int] = {}
    """Rare situations that the history contains."""


def added(totals: Mapping[str, int], counts: Mapping[str, int]) -> dict[str, int]:
    """Sum counts by name. Unlike a sum of `Counter`s, this keeps zeros."""
    return {**totals, **{name: totals.get(name, 0) + count for name, count in counts.items()}}


class Workload(ABC):
    """`work` and `finish` run in client processes, `check` in the runner."""

    finishes = False
    """Whether it has a final step."""
    async_only = False
    shows_recovery = True
    """Whether its operations are so short that the first one after a fault times the recovery."""
    tasks_per_thread = 2
    """How many tasks share the thread of a sync client. Each blocks the others during its calls."""

    @abstractmethod
    async def work(self, work: Work) -> None:
        """Run and record operations while `work.running`."""

    async def finish(self, work: Work) -> None:
        """The final step, after all other clients exited."""
        raise NotImplementedError

    @abstractmethod
    def check(self, records: Sequence[Record], losses: Sequence[Loss] = ()) -> CheckResult:
        """Check the combined history of a round, in which the Redis store had these `losses`.
        Rounds are checked in order."""
