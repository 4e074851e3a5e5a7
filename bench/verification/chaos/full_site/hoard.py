"""A program that adds state until the cluster refuses it, and later frees some."""

from __future__ import annotations

import asyncio
import itertools
import random
import threading
from collections import Counter, deque
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from concurrent.futures import Future
from functools import partial
from typing import Any, TypeVar

import aiohttp

from .....clients.errors import NO_RESPONSE_ERRORS, Busy, CoterieError, Empty, Full
from ..stepwise.cluster import SiteCluster
from ..testbed import Broken, wait_until
from .kinds import KINDS
from .lot import Lot

T = TypeVar("T")

AT_ONCE = 4
"""Batches in flight."""

DOMINANT_SHARE = 0.9
PADDINGS = (0, 60, 200)
"""Short names make the most records, and long ones fill the memory soonest."""

SAMPLE_ITEMS = 20
RETRY_S = 0.5
STEP_S = 1_800.0
"""How long one fill or one release may take."""

REFUSALS = (Busy, Full, Empty)


def is_for_memory(error: BaseException) -> bool:
    """Whether the nodes have refused a call because of the memory that they measure."""
    return isinstance(error, Busy | Full) and "short of memory" in str(error)


def draw_mix(source: random.Random, kinds: Sequence[str]) -> dict[str, float]:
    """The share of each kind. One kind dominates half of the mixes, and a few lead the others."""
    weights = {kind: source.lognormvariate(0, 2) for kind in kinds}
    if source.random() < 0.5:
        weights[source.choice(kinds)] = sum(weights.values()) / (1 - DOMINANT_SHARE)
    total = sum(weights.values())
    return {kind: weight / total for kind, weight in weights.items()}


class Hoard:
    """Its clients run in a thread, and each method waits for them while it calls `check`.

    `added` counts the acknowledged items of each kind. `violations` has what must not happen.
    """

    def __init__(self, cluster: SiteCluster, seed: int, check: Callable[[], None]) -> None:
        self.added: Counter[str] = Counter()
        self.violations: list[str] = []
        self._cluster = cluster
        self._check = check
        self._random = random.Random(f"{seed}/hoard")
        self._lots: deque[tuple[str, Lot]] = deque()
        """With their kinds, oldest first."""
        self._numbers = itertools.count(1)
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, daemon=True)
        self._thread.start()
        self._step: Future[Any] = Future()
        self._http = self._run(_new_http())

    @property
    def batches(self) -> int:
        return sum(lot.batches for _, lot in self._lots)

    def fill(self, mix: dict[str, float]) -> bool:
        """Add batches, and take each kind that is refused out of `mix`.

        Returns True as soon as a refusal names the nodes' memory, and False once `mix` is empty.
        """
        return self._run(self._fill(mix))

    def free_oldest(self) -> bool:
        """Check the oldest lot for losses, and free it. False if there is none."""
        if not self._lots:
            return False
        self._run(self._free(*self._lots[0]))
        self._lots.popleft()
        return True

    def close(self) -> None:
        async def close_clients() -> None:
            await asyncio.gather(*(lot.close() for _, lot in self._lots), return_exceptions=True)
            await self._http.close()

        self._step.cancel()
        asyncio.run_coroutine_threadsafe(close_clients(), self._loop).result()
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()

    def _run(self, work: Coroutine[Any, Any, T]) -> T:
        self._step = step = asyncio.run_coroutine_threadsafe(work, self._loop)

        def unfinished() -> str:
            self._check()
            return "" if step.done() else "its calls still wait"

        wait_until("the program that fills the nodes is stuck", unfinished, 0.02, STEP_S)
        return step.result()

    async def _fill(self, mix: dict[str, float]) -> bool:
        padding = self._random.choice(PADDINGS)
        while mix:
            names = self._random.choices(list(mix), list(mix.values()), k=AT_ONCE)
            errors = await asyncio.gather(*(self._add_batch(name, padding) for name in names))
            for name, error in zip(names, errors, strict=True):
                if error is not None and not isinstance(error, NO_RESPONSE_ERRORS):
                    mix.pop(name, None)
            if any(error is not None and is_for_memory(error) for error in errors):
                return True
        return False

    async def _add_batch(self, name: str, padding: int) -> BaseException | None:
        """Returns an error if some items were not acknowledged."""
        kind = KINDS[name]
        lots = [lot for other, lot in self._lots if other == name]
        if sum(lot.batches for lot in lots) >= kind.batches_max:
            return Full("the table would evict")
        if not lots or lots[-1].batches >= kind.batches_per_lot:
            lots.append(Lot(self._cluster, self._http, next(self._numbers), padding))
            self._lots.append((name, lots[-1]))
        lot = lots[-1]
        items = lot.next_batch(kind.batch)
        calls = [kind.add(lot, item) for item in items]
        errors = {}
        results = await asyncio.gather(*calls, return_exceptions=True)
        for item, result in zip(items, results, strict=True):
            if isinstance(result, BaseException):
                errors[type(result)] = result
            else:
                lot.items[item] = result
                self.added[name] += 1
        for error in errors.values():
            if not isinstance(error, REFUSALS + NO_RESPONSE_ERRORS):
                self.violations.append(f"adding {name} got {error!r}")
        return max(errors.values(), key=is_for_memory, default=None)

    async def _find_losses(self, name: str, lot: Lot) -> None:
        """Looks at the latest item, and at a sample of the others."""
        has, items = KINDS[name].has, list(lot.items)
        if has is None:
            return
        sample = items[-1:] + self._random.sample(items, min(len(items), SAMPLE_ITEMS))
        checks = [self._insist(f"reading {name}", partial(has, lot, item)) for item in sample]
        if lost := (await asyncio.gather(*checks)).count(False):
            self.violations.append(f"{lost} of {len(sample)} {name} in {lot.name} are lost")

    async def _free(self, name: str, lot: Lot) -> None:
        kind, doing = KINDS[name], f"freeing {name}"
        await self._find_losses(name, lot)
        if kind.free is not None:
            calls = [partial(kind.free, lot, item) for item in lot.items]
            for first in range(0, len(calls), kind.batch):
                some = calls[first : first + kind.batch]
                await asyncio.gather(*(self._insist(doing, call) for call in some))
        if kind.free_lot is not None and lot.items:
            await self._insist(doing, partial(kind.free_lot, lot))
        await lot.close()

    async def _insist(self, doing: str, call: Callable[[], Awaitable[T]]) -> T:
        """Repeat a call that adds no state while the nodes are overloaded."""
        while True:
            try:
                return await call()
            except CoterieError as error:
                if is_for_memory(error) or not isinstance(error, (Busy, *NO_RESPONSE_ERRORS)):
                    raise Broken(f"{doing} got {error!r}") from None
            await asyncio.sleep(RETRY_S)


async def _new_http() -> aiohttp.ClientSession:
    return aiohttp.ClientSession()
