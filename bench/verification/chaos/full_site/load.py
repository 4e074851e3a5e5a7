"""The runner's side of the client processes. All of them run the same burst at the same time."""

from __future__ import annotations

import contextlib
import json
import random
import subprocess
import sys
import threading
import time
from collections import Counter

from .....nodes.local.launcher import environment
from ..testbed import Broken
from . import bursts
from .cluster import CappedCluster

PROCESSES = 4
PAUSE_S = 3.0
PAUSE_SHARE = 0.5
"""A pause lasts at least this part of the burst before it, so a slow machine can catch up too."""


class Load:
    """Runs one burst after the other, in a thread. `burst` is the current one, or "" in a pause."""

    def __init__(self, cluster: CappedCluster, seed: int) -> None:
        self.processes: list[subprocess.Popen[bytes]] = []
        self.outcomes = {name: Counter[str]() for name in bursts.BURSTS}
        self.burst = ""
        self.latest = "none"
        self._cluster = cluster
        self._random = random.Random(f"{seed}/bursts")
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)

    def prepare(self) -> None:
        """Start the processes. They subscribe to a topic, which a full site would refuse."""
        for number in range(PROCESSES):
            arguments = [f"clients{number}", *self._cluster.endpoints]
            with open(self._cluster.data_dir / f"clients{number}.log", "wb") as log:
                process = subprocess.Popen(
                    [sys.executable, "-P", "-m", bursts.__name__, *arguments],
                    bufsize=0,
                    env=environment(None),
                    stdin=subprocess.PIPE,
                    stdout=subprocess.PIPE,
                    stderr=log,
                    process_group=0,  # The runner handles Ctrl-C.
                )
            self.processes.append(process)
        with contextlib.suppress(json.JSONDecodeError):  # `check` reports that a process has ended.
            self._collect()  # Each process reports that it is ready.

    def start(self) -> None:
        self._thread.start()

    def check(self) -> None:
        """Raise `Broken` if a client process has ended."""
        for number, process in enumerate(self.processes):
            if process.poll() is not None:
                log = (self._cluster.data_dir / f"clients{number}.log").read_text(errors="replace")
                raise Broken(f"clients{number} ended with {process.returncode}:\n{log[-2000:]}")

    def close(self) -> None:
        """End the processes and the thread. Idempotent."""
        self._closed.set()
        for process in self.processes:
            process.kill()
        if self._thread.is_alive():
            self._thread.join()
        while self.processes:
            with self.processes.pop():
                pass  # closes the pipes, and waits

    def _run(self) -> None:
        with contextlib.suppress(BrokenPipeError, json.JSONDecodeError):  # A process has ended.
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
        for process in self.processes:
            assert process.stdin is not None
            process.stdin.write(f"{name} {url}\n".encode())
        self.outcomes[name] = self.outcomes[name] + self._collect()
        self.burst = ""

    def _collect(self) -> Counter[str]:
        total: Counter[str] = Counter()
        for process in self.processes:
            assert process.stdout is not None
            total.update(json.loads(process.stdout.readline()))
        return total
