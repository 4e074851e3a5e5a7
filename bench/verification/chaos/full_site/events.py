"""The faults of a full site. Each one has healed before the next begins."""

from __future__ import annotations

import contextlib
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Iterator

from .....clients.errors import Full
from .....clients.sync import Client
from .....nodes.local.launcher import NODE, environment
from ..observed import WAIT_S
from ..stepwise.cluster import MIB
from ..stepwise.operator import Operator
from .data import JOB_BYTES, JOBS, JOBS_GROUP, KEY_IN_JOBS_GROUP, REWRITTEN, REWRITTEN_KEYS
from .load import Load

PATIENCE_S = 600.0
"""How long any condition may take under the load."""

REPAIR_AFTER_S = 20
BRIEF_S = (2.0, 6.0)
LARGE_RESPONSES = ("reads", "messages", "topics", "downloads")

TAIL_STEPS = 100
"""This many jobs exceed the 16 MiB of a partition's log that a leader may keep in memory."""


class Faults:
    def __init__(self, operator: Operator, client: Client, load: Load) -> None:
        self._operator = operator
        self._cluster = operator.cluster
        self._random = operator.random
        self._client = client
        self._load = load

    def kill(self) -> None:
        with self._down("kill", self._cluster.kill):
            self._operator.sleep(self._random.uniform(*BRIEF_S))

    def lose_disk(self) -> None:
        with self._down("lose the disk of", self._cluster.kill) as index:
            shutil.rmtree(self._cluster.home(index))

    def outlast_repair(self) -> None:
        """Keep a node dead until its repair has begun. The moves may be waiting for room."""
        with self._down("a long death of", self._cluster.kill):
            self._operator.sleep(2.5 * REPAIR_AFTER_S)

    def force_snapshots(self) -> None:
        """Stop a replica of the long queues until the others have dropped the log that it needs."""
        cluster = self._cluster
        holders: list[int] = []

        def find_holders() -> str:
            holders[:] = cluster.holders(JOBS_GROUP)
            return "" if len(holders) > 1 else "too few replicas answer"

        self._operator.wait("no status", find_holders)
        with self._down("a long stop of", cluster.stop, holders) as stopped:
            needed = {index: cluster.segments(index)[-1] for index in holders if index != stopped}
            for _ in range(TAIL_STEPS):
                self._operator.wait("no job", self._pass_job)
            self._operator.wait("no compaction", lambda: self._outgrow(needed), poll_s=0.05)

    def pause_node(self) -> None:
        self._operator.pause_node(BRIEF_S)

    def pause_client(self) -> None:
        """Pause a client process in a burst whose responses then wait in the nodes."""
        load = self._load
        self._operator.note("the wait for a burst with large responses")
        load.wait("no pause between bursts", lambda: load.burst)
        load.wait("no burst", lambda: "" if load.burst in LARGE_RESPONSES else load.latest, 0.05)
        time.sleep(0.1)
        self._operator.pause_client(self._random.choice(self._operator.clients), BRIEF_S)

    def back_up(self) -> None:
        self._operator.note("a backup")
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

        self._operator.wait("no backup", save)

    @contextlib.contextmanager
    def _down(
        self, fault: str, end: Callable[[int], None], among: list[int] | None = None
    ) -> Iterator[int]:
        """Take a node down for the duration of the block."""
        index = self._random.choice(among or self._cluster.indexes)
        self._operator.take_down(fault, end, index)
        yield index
        self._operator.note(f"{self._operator.step}, and its return")
        self._cluster.bring_back(index)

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


EVENTS: dict[str, Callable[[Faults], None]] = {
    "kill": Faults.kill,
    "snapshots": Faults.force_snapshots,
    "pause": Faults.pause_node,
    "lost-disk": Faults.lose_disk,
    "pause-client": Faults.pause_client,
    "backup": Faults.back_up,
    "repair": Faults.outlast_repair,
}
