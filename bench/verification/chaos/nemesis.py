"""Injects random faults, with one thread per lane. The seed fixes their order, not their timing."""

from __future__ import annotations

import random
import threading
import time
from collections.abc import Sequence

from .cluster import Sandbox
from .faults import KINDS, Broken, Testbed

QUIET_S = (0.3, 2.5)
"""The range of the pause between two faults of a lane."""


def available(
    sandbox: Sandbox, kinds: Sequence[str], nodes: int
) -> tuple[list[str], dict[str, str]]:
    """Return the kinds that can run here, and a reason for each that cannot."""
    lacking: dict[str, str] = {}
    for kind in kinds:
        needs = KINDS[kind].needs
        if needs and sandbox.missing:
            lacking[kind] = sandbox.missing
        elif needs == "disks" and not sandbox.disks:
            lacking[kind] = "it needs disks in memory: leave out --data"
        elif nodes < KINDS[kind].nodes_min:
            lacking[kind] = f"it needs at least {KINDS[kind].nodes_min} nodes"
    return [kind for kind in kinds if kind not in lacking], lacking


class Nemesis:
    """The faults of one round, from `begin` to `end`."""

    def __init__(self, testbed: Testbed, kinds: Sequence[str], seed: str) -> None:
        self._testbed = testbed
        self._stopping = threading.Event()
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

    def _run(self, kinds: list[str], source: random.Random) -> None:
        weights = [KINDS[kind].weight for kind in kinds]
        try:
            while not self._stopping.wait(source.uniform(*QUIET_S)):
                (kind,) = source.choices(kinds, weights)
                began = False
                for hold_s in KINDS[kind].fault(self._testbed, source):
                    if not began:
                        self._testbed.counts[kind] += 1
                    began = True
                    self._stopping.wait(hold_s)
        except BaseException as error:
            self._errors.append(error)
            self._stopping.set()

    def wait(self, seconds: float) -> None:
        """Wait for `seconds`, or until a lane fails."""
        deadline = time.monotonic() + seconds
        while not self._stopping.wait(0.05) and time.monotonic() < deadline:
            pass
