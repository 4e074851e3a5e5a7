"""What the events of every mode are made of: a timeline, client processes, waits and pauses."""

from __future__ import annotations

import contextlib
import random
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from pathlib import Path
from types import ModuleType
from typing import NamedTuple

from .....clients.errors import CoterieError
from .....nodes.local.launcher import environment
from ....harness.starvation import CpuWatch
from ..testbed import CONVERGE_S, Broken, Overdue, Starved, wait_until
from .cluster import SiteCluster
from .report import Report

POLL_S = 0.5
"""A status report lists every queue, so asking more often would be a load of its own."""

CHECK_S = 0.1


class ClientProcess(NamedTuple):
    name: str
    process: subprocess.Popen[bytes]
    log: Path

    def exit_text(self) -> str:
        tail = self.log.read_text(errors="replace")[-2000:]
        return f"client {self.name} ended with {self.process.returncode}:\n{tail}"

    def send(self, line: bytes) -> None:
        assert self.process.stdin is not None
        with contextlib.suppress(BrokenPipeError):  # Whoever waits for it reports the exit.
            self.process.stdin.write(line + b"\n")
            self.process.stdin.flush()

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()


class Operator:
    def __init__(self, cluster: SiteCluster, report: Report, echo: Callable[[str], None]) -> None:
        self.cluster = cluster
        self.report = report
        self.random = random.Random(f"{report.seed}/events")
        self.patience_s = CONVERGE_S
        self.timeline = [(time.monotonic(), "start")]
        self.last_seen: dict[int, str] = {}
        """What the run was doing when each node was last seen alive, if the mode records that."""
        self.clients: list[ClientProcess] = []
        self.watch = CpuWatch(self._unpaused_clients)
        self._paused: ClientProcess | None = None
        self._echo = echo

    # The timeline

    @property
    def step(self) -> str:
        return self.timeline[-1][1]

    @property
    def seconds(self) -> float:
        return time.monotonic() - self.timeline[0][0]

    def note(self, step: str) -> None:
        self.timeline.append((time.monotonic(), step))

    def say(self, text: str) -> None:
        self._echo(f"{self.seconds:5.0f} s  {text}")

    # Client processes

    def start_client(self, name: str, module: ModuleType, *arguments: str) -> ClientProcess:
        path = self.cluster.data_dir / f"{name}.log"
        with open(path, "wb") as log:
            process = subprocess.Popen(
                [sys.executable, "-P", "-m", module.__name__, *arguments],
                env=environment(None),
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
                process_group=0,  # The runner handles Ctrl-C.
            )
        self.clients.append(ClientProcess(name, process, path))
        return self.clients[-1]

    def close_clients(self) -> None:
        """End the processes. No thread may be reading their output."""
        while self.clients:
            one = self.clients.pop()
            one.kill()
            with contextlib.suppress(BrokenPipeError), one.process:
                pass  # closes the pipes

    def _unpaused_clients(self) -> dict[str, int]:
        return {one.name: one.process.pid for one in self.clients if one is not self._paused}

    # Waits

    def ended_nodes(self) -> str:
        """Describe the nodes that have ended by themselves."""
        during = f'during "{self.step}"'
        ended = self.cluster.ended().items()
        return "\n".join(f"{self.last_seen.get(index, during)}: {how}" for index, how in ended)

    def check(self) -> None:
        """Raise `Broken` if a node or a client process has ended by itself."""
        if self.cluster.ended():
            raise Broken("a node ended that no fault had taken down")
        for one in self.clients:
            if one.process.poll() is not None:
                raise Broken(one.exit_text())

    def wait(self, failure: str, problem: Callable[[], str], poll_s: float = POLL_S) -> None:
        """Poll until `problem` returns "" without an error. Raises `Broken`."""

        def checked() -> str:
            self.check()
            try:
                return problem()
            except CoterieError as error:
                return f"{type(error).__name__}: {error}"

        wait_until(failure, checked, poll_s, self.patience_s)

    @contextlib.contextmanager
    def awaiting_clients(self) -> Iterator[None]:
        """Around a wait for the client processes. Raises `Starved` if that made them late."""
        began = time.monotonic()
        try:
            yield
        except Overdue as error:
            if starvation := self.watch.starved(began):
                raise Starved(f"{error}; {starvation}") from None
            raise

    def settle(self) -> None:
        """Wait until the cluster is healthy and has converged. With a dead node it never is."""
        cluster = self.cluster

        def unsettled() -> str:
            if cluster.down is not None:
                return ""
            return "".join(map(cluster.unhealthy, cluster.indexes)) or cluster.unconverged()

        self.wait("no convergence", unsettled)

    def sleep(self, seconds: float) -> None:
        deadline = time.monotonic() + seconds
        while (left_s := deadline - time.monotonic()) > 0:
            self.check()
            time.sleep(min(left_s, CHECK_S))

    # Events

    def pause_node(self, range_s: tuple[float, float]) -> None:
        index, seconds = self.random.choice(self.cluster.living), self.random.uniform(*range_s)
        self.note(f"pause {self.cluster.name(index)} for {seconds:.2f} s")
        self.cluster.pause(index)
        self.sleep(seconds)
        self.cluster.resume(index)

    def pause_client(self, one: ClientProcess, range_s: tuple[float, float]) -> None:
        seconds = self.random.uniform(*range_s)
        self.note(f"pause {one.name} for {seconds:.2f} s")
        self._paused = one
        one.process.send_signal(signal.SIGSTOP)
        self.sleep(seconds)
        one.process.send_signal(signal.SIGCONT)
        self._paused = None

    def take_down(self, fault: str, end: Callable[[int], None], index: int) -> None:
        """End a node. It is down until `SiteCluster.bring_back`."""
        self.check()
        self.note(f"{fault} {self.cluster.name(index)}")
        self.cluster.down = index
        end(index)


def clock_time(at_s: float) -> str:
    """A monotonic time as the nodes' logs would show it."""
    wall = datetime.fromtimestamp(time.time() - time.monotonic() + at_s, UTC)
    return wall.time().isoformat("milliseconds")
