"""Injects random faults, with one thread per lane. The seed fixes their order, not their timing."""

from __future__ import annotations

import random
import threading
import time
from collections.abc import Sequence

from .cluster import Ground
from .faults import KINDS, Broken, Stage

QUIET_S = (0.3, 2.5)
"""The range of the pause between two faults of a lane."""


def available(ground: Ground, kinds: Sequence[str]) -> tuple[list[str], dict[str, str]]:
    """Return the kinds that can run here, and a reason for each that cannot."""
    lacking: dict[str, str] = {}
    for kind in kinds:
        needs = KINDS[kind].needs
        if needs and ground.missing:
            lacking[kind] = ground.missing
        elif needs == "disks" and not ground.disks:
            lacking[kind] = "it needs disks in memory: leave out --data"
    return [kind for kind in kinds if kind not in lacking], lacking


class Nemesis:
    """The faults of one round, from `begin` to `end`."""

    def __init__(self, stage: Stage, kinds: Sequence[str], seed: str) -> None:
        self._stage = stage
        self._enough = threading.Event()
        self._errors: list[BaseException] = []
        lanes: dict[str, list[str]] = {}
        for kind in kinds:
            lanes.setdefault(KINDS[kind].lane, []).append(kind)
        self._threads = [
            threading.Thread(
                target=self._run, args=(own, random.Random(f"{seed}/{lane}")), name=f"chaos-{lane}"
            )
            for lane, own in lanes.items()
        ]

    def begin(self) -> None:
        for thread in self._threads:
            thread.start()

    @property
    def failed(self) -> bool:
        """Whether a lane raised an error. `end` re-raises it."""
        return bool(self._errors)

    def end(self) -> None:
        """Undo all faults and wait for convergence. Raises `Broken`."""
        self._enough.set()
        for thread in self._threads:
            thread.join()
        if self._errors:
            raise self._errors[0]
        if self._stage.network is not None:
            self._stage.network.heal()
        cluster = self._stage.cluster
        for index in cluster.indexes:
            if not cluster.running(index):
                ended = f"{cluster.name(index)} ended by itself with {cluster.exit_code(index)}"
                raise Broken(f"{ended}:\n{cluster.last_words(index)}")
        self._stage.await_whole()

    def _run(self, kinds: list[str], source: random.Random) -> None:
        weights = [KINDS[kind].weight for kind in kinds]
        try:
            while not self._enough.wait(source.uniform(*QUIET_S)):
                (kind,) = source.choices(kinds, weights)
                began = False
                for hold_s in KINDS[kind].fault(self._stage, source):
                    if not began:
                        self._stage.counts[kind] += 1
                    began = True
                    self._enough.wait(hold_s)
        except BaseException as error:
            self._errors.append(error)
            self._enough.set()

    def wait(self, seconds: float) -> None:
        """Wait for `seconds`, or until a lane fails."""
        deadline = time.monotonic() + seconds
        while not self._enough.wait(0.05) and time.monotonic() < deadline:
            pass
