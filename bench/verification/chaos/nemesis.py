"""Injects random faults, with one thread per lane. The seed fixes their order, not their timing."""

from __future__ import annotations

import random
import threading
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial

from .cluster import Sandbox
from .faults import KINDS
from .testbed import Testbed

QUIET_S = (0.3, 2.5)
"""The range of the pause between two faults of a lane."""

NODE_LANES = ("processes", "members", "upgrade")
"""The lanes that compete for nodes and for `Testbed.members`."""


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
    """The faults of one round, from `inject` to `end`.

    A round with `owed` faults injects these in order and then stops. It pauses the `NODE_LANES`,
    which could keep them from beginning.
    """

    def __init__(
        self, testbed: Testbed, lanes: dict[str, Deck], seed: str, owed: Sequence[str] = ()
    ) -> None:
        self._testbed = testbed
        self._seed = seed
        self._stopping = threading.Event()
        self._abandoned = False
        self._errors: list[BaseException] = []
        self._threads = [
            self._thread(lane, partial(self._inject_drawn, deck))
            for lane, deck in lanes.items()
            if not (owed and lane in NODE_LANES)
        ]
        if owed:
            self._threads.append(self._thread("owed", partial(self._inject_owed, owed)))

    def inject(self, seconds: float) -> None:
        """Inject faults for `seconds`, or until a lane fails or no fault is owed any more. Then
        wait until those in progress are undone.

        That can take minutes, so Ctrl-C abandons them instead. The caller must then close the
        cluster.
        """
        try:
            for thread in self._threads:
                thread.start()
            self._stopping.wait(seconds)
            self._stopping.set()
            for thread in self._threads:
                thread.join()
        except BaseException:
            self._abandoned = True
            self._stopping.set()
            raise

    def end(self) -> None:
        """Wait for convergence. Raises `Broken`, or the error of a lane."""
        if self._errors:
            raise self._errors[0]
        if self._testbed.network is not None:
            self._testbed.network.heal()
        self._testbed.await_recovered()

    def _thread(self, lane: str, work: Callable[[random.Random], None]) -> threading.Thread:
        def run() -> None:
            try:
                work(random.Random(f"{self._seed}/{lane}"))
            except BaseException as error:
                self._errors.append(error)
            self._stopping.set()

        # A daemon, so that an abandoned fault does not delay the exit.
        return threading.Thread(target=run, name=f"chaos-{lane}", daemon=True)

    def _inject_drawn(self, deck: Deck, source: random.Random) -> None:
        while not self._stopping.wait(source.uniform(*QUIET_S)):
            kind = deck.draw()
            if not self._inject_one(kind, source):
                deck.put_back(kind)

    def _inject_owed(self, kinds: Sequence[str], source: random.Random) -> None:
        for kind in kinds:
            if self._stopping.wait(source.uniform(*QUIET_S)):
                return
            self._inject_one(kind, source)

    def _inject_one(self, kind: str, source: random.Random) -> bool:
        """Return whether the fault began."""
        began = False
        for hold_s in KINDS[kind].fault(self._testbed, source):
            if not began:
                self._testbed.counts[kind] += 1
            began = True
            self._stopping.wait(hold_s)
            if self._abandoned:
                break
        return began
