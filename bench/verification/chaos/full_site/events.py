"""The faults of a full site. Each one has healed before the next begins."""

from __future__ import annotations

import contextlib
import random
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator

from .....clients.errors import CoterieError, Full
from .....clients.sync import Client
from .....nodes.local.launcher import NODE, environment
from ..observed import WAIT_S
from ..testbed import Broken, wait_until
from .cluster import MIB, REPAIR_AFTER_S, CappedCluster
from .data import JOB_BYTES, JOBS, JOBS_GROUP, KEY_IN_JOBS_GROUP, REWRITTEN, REWRITTEN_KEYS
from .load import Load

PATIENCE_S = 600.0
"""How long any condition may take under the load."""

POLL_S = 0.5
BRIEF_S = (2.0, 6.0)
LARGE_RESPONSES = ("reads", "messages", "topics", "downloads")

TAIL_STEPS = 100
"""This many jobs exceed the 16 MiB of a partition's log that a leader may keep in memory."""


class Operator:
    """`step` says what the run is doing."""

    def __init__(self, cluster: CappedCluster, client: Client, load: Load, seed: int) -> None:
        self.step = "fill"
        self._cluster = cluster
        self._client = client
        self._load = load
        self._random = random.Random(f"{seed}/events")

    def check(self) -> None:
        """Raise `Broken` if a node or a client process has ended by itself."""
        if self._cluster.ended():
            raise Broken("a node ended that no fault had taken down")
        self._load.check()

    def wait(self, failure: str, problem: Callable[[], str], poll_s: float = POLL_S) -> None:
        """Poll until `problem` returns "" without an error. Raises `Broken`."""

        def checked() -> str:
            self.check()
            try:
                return problem()
            except CoterieError as error:
                return f"{type(error).__name__}: {error}"

        wait_until(failure, checked, poll_s, PATIENCE_S)

    def settle(self) -> None:
        """Wait until the cluster is healthy and has converged."""
        cluster = self._cluster
        self.wait("no health", lambda: "".join(map(cluster.unhealthy, cluster.indexes)))
        self.wait("no convergence", cluster.unconverged)

    def kill(self) -> None:
        with self._down("kill", self._cluster.kill):
            self._sleep(self._random.uniform(*BRIEF_S))

    def lose_disk(self) -> None:
        with self._down("lose the disk of", self._cluster.kill) as index:
            shutil.rmtree(self._cluster.home(index))

    def outlast_repair(self) -> None:
        """Keep a node dead until its repair has begun. The moves may be waiting for room."""
        with self._down("a long death of", self._cluster.kill):
            self._sleep(2.5 * REPAIR_AFTER_S)

    def force_snapshots(self) -> None:
        """Stop a replica of the long queues until the others have dropped the log that it needs."""
        cluster = self._cluster
        holders: list[int] = []

        def find_holders() -> str:
            holders[:] = cluster.holders(JOBS_GROUP)
            return "" if len(holders) > 1 else "too few replicas answer"

        self.wait("no status", find_holders)
        with self._down("a long stop of", cluster.stop, holders) as stopped:
            needed = {index: cluster.segments(index)[-1] for index in holders if index != stopped}
            for _ in range(TAIL_STEPS):
                self.wait("no job", self._pass_job)
            self.wait("no compaction", lambda: self._outgrow(needed), poll_s=0.05)

    def pause_node(self) -> None:
        index = self._random.choice(self._cluster.indexes)
        self.step = f"pause {self._cluster.name(index)}"
        self._cluster.pause(index)
        self._sleep(self._random.uniform(*BRIEF_S))
        self._cluster.resume(index)

    def pause_client(self) -> None:
        """Pause a client process in a burst whose responses then wait in the nodes."""
        load = self._load
        self.step = "pause a client process"
        process = self._random.choice(load.processes)
        self.wait("no pause between bursts", lambda: load.burst)
        self.wait("no burst", lambda: "" if load.burst in LARGE_RESPONSES else load.latest, 0.05)
        time.sleep(0.1)
        process.send_signal(signal.SIGSTOP)
        self._sleep(self._random.uniform(*BRIEF_S))
        process.send_signal(signal.SIGCONT)

    def back_up(self) -> None:
        self.step = "a backup"
        endpoints = ",".join(self._cluster.endpoints)
        command = [
            sys.executable,
            "-P",
            *NODE[:2],
            "snapshot",
            "save",
            "-",
            "--endpoints",
            endpoints,
        ]

        def save() -> str:
            ran = subprocess.run(
                command,
                env=environment({"COTERIE_KEYS": ""}),
                stdout=subprocess.DEVNULL,
                stderr=subprocess.PIPE,
                text=True,
                timeout=PATIENCE_S,
            )
            return f"exit code {ran.returncode}: {ran.stderr}" if ran.returncode else ""

        self.wait("no backup", save)

    @contextlib.contextmanager
    def _down(
        self, fault: str, end: Callable[[int], None], among: list[int] | None = None
    ) -> Iterator[int]:
        """Take a node down for the duration of the block."""
        cluster = self._cluster
        index = self._random.choice(among or cluster.indexes)
        self.check()
        self.step = f"{fault} {cluster.name(index)}"
        cluster.down = index
        end(index)
        yield index
        self.step += ", and its return"
        cluster.bring_back(index)

    def _pass_job(self) -> str:
        """Add to the log of the long queues. The job's priority takes it past the stored ones."""
        jobs = self._client.queue(JOBS)
        try:
            jobs.put(bytes(JOB_BYTES), priority=1, timeout=WAIT_S)
        except Full:
            self._client.cache(REWRITTEN).set(KEY_IN_JOBS_GROUP, bytes(JOB_BYTES))
        else:
            jobs.get(timeout=WAIT_S).ack()
        return ""

    def _outgrow(self, needed: dict[int, str]) -> str:
        """Write more if a node still has its `needed` log segment, and then name that node."""
        for index, segment in needed.items():
            if segment in self._cluster.segments(index):
                key = self._random.randrange(REWRITTEN_KEYS)
                self._client.cache(REWRITTEN).set(str(key), bytes(MIB))
                return f"{self._cluster.name(index)} still has {segment}"
        return ""

    def _sleep(self, seconds: float) -> None:
        deadline = time.monotonic() + seconds
        self.wait("no end", lambda: "asleep" if time.monotonic() < deadline else "", 0.1)


EVENTS: dict[str, Callable[[Operator], None]] = {
    "kill": Operator.kill,
    "snapshots": Operator.force_snapshots,
    "pause": Operator.pause_node,
    "lost-disk": Operator.lose_disk,
    "pause-client": Operator.pause_client,
    "backup": Operator.back_up,
    "repair": Operator.outlast_repair,
}
