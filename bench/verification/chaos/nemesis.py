"""Injects random faults, with one thread per lane. The seed fixes their order, not their timing."""

from __future__ import annotations

import random
import threading
from collections import deque
from collections.abc import Sequence

from .cluster import Sandbox
from .faults import KINDS
from .testbed import Broken, Testbed

QUIET_S = (0.3, 2.5)
"""The range of the pause between two faults of a lane."""


def available(
    sandbox: Sandbox, kinds: Sequence[str], nodes: int
) -> tuple[list[str], dict[str, str]]:
    """Return the kinds that can run here, and a reason for each that cannot."""
    lacking: dict[str, str] = {}
    for kind in kinds:
        needs = KINDS[kind].needs
        if needs in ("network", "disks") and sandbox.missing:
            lacking[kind] = sandbox.missing
        elif needs == "disks" and not sandbox.disks:
            lacking[kind] = "it needs disks in memory: leave out --data"
        elif nodes < KINDS[kind].nodes_min:
            lacking[kind] = f"it needs at least {KINDS[kind].nodes_min} nodes"
    return [kind for kind in kinds if kind not in lacking], lacking


class Deck:
    """The order of one lane's faults, across rounds. Every kind comes once before any repeats.
    After that, each pass has every kind as often as its weight says."""

    def __init__(self, kinds: Sequence[str], source: random.Random) -> None:
        self._weighted = [kind for kind in kinds for _ in range(KINDS[kind].weight)]
        self._source = source
        self._next = deque(source.sample(kinds, len(kinds)))
        self._owed: deque[str] = deque()
        self._retried = False

    def draw(self) -> str:
        self._retried = bool(self._owed) and not self._retried
        if self._retried:
            return self._owed.popleft()
        if not self._next:
            self._next.extend(self._source.sample(self._weighted, len(self._weighted)))
        return self._next.popleft()

    def put_back(self, kind: str) -> None:
        """Try a fault that could not begin again. Such faults get every second turn."""
        if kind not in self._owed:
            self._owed.append(kind)


def decks(kinds: Sequence[str], seed: int) -> dict[str, Deck]:
    """A deck for each lane."""
    lanes: dict[str, list[str]] = {}
    for kind in kinds:
        lanes.setdefault(KINDS[kind].lane, []).append(kind)
    return {lane: Deck(own, random.Random(f"{seed}/{lane}")) for lane, own in lanes.items()}


class Nemesis:
    """The faults of one round, from `begin` to `end`."""

    def __init__(self, testbed: Testbed, lanes: dict[str, Deck], seed: str) -> None:
        self._testbed = testbed
        self._stopping = threading.Event()
        self._errors: list[BaseException] = []
        self._threads = [
            threading.Thread(
                target=self._run, args=(own, random.Random(f"{seed}/{lane}")), name=f"chaos-{lane}"
            )
            for lane, own in lanes.items()
        ]

    def begin(self) -> None:
        for thread in self._threads:
            thread.start()

    def end(self) -> None:
        """Undo all faults and wait for convergence. Raises `Broken`."""
        self._stopping.set()
        for thread in self._threads:
            thread.join()
        if self._errors:
            raise self._errors[0]
        if self._testbed.network is not None:
            self._testbed.network.heal()
        cluster = self._testbed.cluster
        for index in cluster.indexes:
            if not cluster.running(index):
                ended = f"{cluster.name(index)} ended by itself with {cluster.exit_code(index)}"
                raise Broken(f"{ended}:\n{cluster.log_tail(index)}")
        self._testbed.await_converged()
        self._testbed.await_healthy(*cluster.indexes)
        self._testbed.await_serving()

    def _run(self, deck: Deck, source: random.Random) -> None:
        try:
            while not self._stopping.wait(source.uniform(*QUIET_S)):
                kind, began = deck.draw(), False
                for hold_s in KINDS[kind].fault(self._testbed, source):
                    if not began:
                        self._testbed.counts[kind] += 1
                    began = True
                    self._stopping.wait(hold_s)
                if not began:
                    deck.put_back(kind)
        except BaseException as error:
            self._errors.append(error)
            self._stopping.set()

    def wait(self, seconds: float) -> None:
        """Wait for `seconds`, or until a lane fails."""
        self._stopping.wait(seconds)
