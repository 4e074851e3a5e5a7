"""The runner's side of the client processes. All of them run the same burst at the same time."""

from __future__ import annotations

import contextlib
import json
import random
import threading
import time
from collections import Counter
from collections.abc import Callable

from ..stepwise.operator import POLL_S, Operator
from . import bursts

PROCESSES = 4
PAUSE_S = 3.0
PAUSE_SHARE = 0.5
"""A pause lasts at least this part of the burst before it, so a slow machine can catch up too."""


class Load:
    """Runs one burst after the other, in a thread. `burst` is the current one, or "" in a pause."""

    def __init__(self, operator: Operator) -> None:
        self.outcomes = {name: Counter[str]() for name in bursts.BURSTS}
        self.burst = ""
        self.latest = "none"
        self._operator = operator
        self._cluster = operator.cluster
        self._random = random.Random(f"{operator.report.seed}/bursts")
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)

    def prepare(self) -> None:
        """Start the processes. They subscribe to a topic, which a full site would refuse."""
        for number in range(PROCESSES):
            name = f"clients{number}"
            self._operator.start_client(name, bursts, name, *self._cluster.endpoints)
        with contextlib.suppress(json.JSONDecodeError):  # The operator reports that one has ended.
            self._collect()  # Each process reports that it is ready.

    def start(self) -> None:
        self._thread.start()

    def wait(self, failure: str, problem: Callable[[], str], poll_s: float = POLL_S) -> None:
        """As `Operator.wait`, for the progress of the bursts."""
        with self._operator.awaiting_clients():
            self._operator.wait(failure, problem, poll_s)

    def close(self) -> None:
        """End the processes and the thread. Idempotent."""
        self._closed.set()
        for one in self._operator.clients:
            one.kill()
        if self._thread.is_alive():
            self._thread.join()
        self._operator.close_clients()

    def _run(self) -> None:
        with contextlib.suppress(json.JSONDecodeError):  # A process has ended.
            while True:
                for name in self._random.sample(list(bursts.BURSTS), len(bursts.BURSTS)):
                    began = time.monotonic()
                    self._run_burst(name)
                    if self._closed.wait(max(PAUSE_S, PAUSE_SHARE * (time.monotonic() - began))):
                        return

    def _run_burst(self, name: str) -> None:
        """All HTTP requests of a burst go to one node, which is the worst case for its memory."""
        cluster = self._cluster
        url = self._random.choice([u for i, u in enumerate(cluster.http) if i != cluster.down])
        self.burst = name
        self.latest = name
        for one in self._operator.clients:
            one.send(f"{name} {url}".encode())
        self.outcomes[name] = self.outcomes[name] + self._collect()
        self.burst = ""

    def _collect(self) -> Counter[str]:
        total: Counter[str] = Counter()
        for one in self._operator.clients:
            assert one.process.stdout is not None
            total.update(json.loads(one.process.stdout.readline()))
        return total
