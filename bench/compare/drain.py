"""Times a worker that drains a backlog of no-op tasks, under its framework's own command line."""

from __future__ import annotations

import itertools
import os
import select
import subprocess
import sys
import time
import uuid
from collections.abc import Callable
from typing import NamedTuple

from .workloads import WAIT_S

TASKS_PER_SECOND = 4_000
VARIABLE = "BENCH_BACKLOG"


class Backlog(NamedTuple):
    """The first `warm_up` of its `size` tasks are not timed."""

    url: str
    queue: str
    warm_up: int
    size: int

    @classmethod
    def lasting(cls, url: str, seconds: float) -> Backlog:
        timed = round(seconds * TASKS_PER_SECOND)
        return cls(url, f"q{uuid.uuid4().hex}", timed // 5, timed // 5 + timed)

    @classmethod
    def of_this_worker(cls) -> Backlog:
        url, queue, warm_up, size = os.environ[VARIABLE].split()
        return cls(url, queue, int(warm_up), int(size))

    def counter(self) -> Callable[[], None]:
        """Return the task's body, which prints the times of the two tasks that bound the run."""
        numbers = itertools.count(1)

        def count() -> None:
            if next(numbers) in (self.warm_up, self.size):
                os.write(1, b"%f\n" % time.monotonic())

        return count

    def drain_rate(self, *arguments: str) -> float:
        """Run `python -m` with these arguments, and return its tasks per second."""
        command = [sys.executable, "-P", "-W", "ignore", "-m", *arguments]
        env = {**os.environ, VARIABLE: " ".join(map(str, self))}
        with subprocess.Popen(command, 0, stdout=subprocess.PIPE, env=env) as worker:
            assert worker.stdout is not None
            try:
                marks = []
                for _ in range(2):
                    ready = select.select([worker.stdout], [], [], WAIT_S + self.size / 100)[0]
                    if not ready or not (line := worker.stdout.readline()):
                        raise RuntimeError(f"the {arguments[0]} worker did not finish its tasks")
                    marks.append(float(line))
            finally:
                worker.terminate()
        return (self.size - self.warm_up) / (marks[1] - marks[0])
