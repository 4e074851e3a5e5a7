"""The client processes of a round. Each has its own host, and a history file that outlives it."""

from __future__ import annotations

import contextlib
import signal
import subprocess
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

import msgspec

from ..histories.history import Record, decode
from . import client, flood
from .client import END_S
from .cluster import RUNNER, Sandbox
from .log import counted, now
from .mix import Mix
from .namespaces import inside
from .release import client_environment
from .workloads import WORKLOADS
from .workloads.base import ClientConfig

FINISHER = 99
"""The `part` of the client that runs a workload's final step."""

DONE = b'"outcome":"done"'


class ClientDied(RuntimeError):
    """A client process exited unexpectedly. The text has the end of its output."""


class Client(NamedTuple):
    """A client process with its history and output files."""

    config: ClientConfig
    process: subprocess.Popen[bytes]
    history: Path
    output_path: Path


class ClientPool:
    """Client hosts are reused between rounds. `endpoints` is a function because all nodes may be
    replaced within a round. With a `balancer`, some clients can reach nothing else. With a
    `release`, they run the code on that import path."""

    def __init__(
        self,
        sandbox: Sandbox,
        directory: Path,
        endpoints: Callable[[], list[str]],
        seed: int,
        round: int,
        mix: Mix,
        balancer: str = "",
        release: Path | None = None,
    ) -> None:
        self._balancer = balancer
        self._mix = mix
        self._sandbox = sandbox
        self._round = round
        self._began = now()
        self._directory = directory
        self._endpoints = endpoints
        self._seed = seed
        self._environment = client_environment(release)
        self._mutex = threading.Lock()
        self._killed: set[str] = set()
        self.all: list[Client] = []
        """Includes killed clients."""

    def start(self, workload: str, part: int, *, finish: bool = False) -> Client:
        """Start a client process. With `finish` it runs only the workload's final step."""
        with self._mutex:
            name = f"{workload}{part}" if part < 100 else f"{workload}{part % 100}-{part // 100}"
            path = self._directory / f"{name}.jsonl"
            output_path = self._directory / f"{name}.txt"
            relayed = not finish and self._is_relayed(workload, part % 100)
            config = ClientConfig(
                name=name,
                workload=workload,
                part=part,
                round=self._round,
                began=self._began,
                finish=finish,
                seed=self._seed,
                endpoints=[self._balancer] if relayed else self._endpoints(),
                file=str(path),
                api="async" if finish else self._api(workload, part % 100),
                mix=self._mix,
            )
            host_name = f"{workload}{part % 100}{'-relayed' * relayed}"
            host = self._sandbox.host(host_name)
            if relayed and self._sandbox.network is not None:
                self._sandbox.network.confine(host_name, to=RUNNER)
            process = (
                self._spawn(config, output_path)
                if host is None
                else inside(host.namespace, lambda: self._spawn(config, output_path))
            )
            started = Client(config, process, path, output_path)
            self.all.append(started)
            return started

    def _api(self, workload: str, part: int) -> str:
        """Rotate through the APIs, so that every workload meets each within a few rounds."""
        if WORKLOADS[workload].async_only:
            return "async"
        turn = self._round + part + list(WORKLOADS).index(workload)
        return self._mix.apis[turn % len(self._mix.apis)]

    def _is_relayed(self, workload: str, part: int) -> bool:
        """Every third, which combines with each of the four APIs in time."""
        turn = self._round + part + list(WORKLOADS).index(workload)
        return bool(self._balancer) and turn % 3 == 0

    def _spawn(self, config: ClientConfig, output_path: Path) -> subprocess.Popen[bytes]:
        with open(output_path, "wb") as output:
            return subprocess.Popen(
                [sys.executable, "-P", "-m", client.__name__, msgspec.json.encode(config).decode()],
                env=self._environment,
                stdin=subprocess.PIPE,
                stdout=output,
                stderr=output,
            )

    @contextlib.contextmanager
    def flooding(self, load: str) -> Iterator[None]:
        """Run a batch job on the runner's host, which is never cut off. Raises `ClientDied`."""
        output_path = self._directory / "flood.txt"
        with (
            open(output_path, "ab") as output,
            subprocess.Popen(
                [sys.executable, "-P", "-m", flood.__name__, load, *self._endpoints()],
                env=self._environment,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=output,
            ) as job,
        ):
            assert job.stdout is not None
            job.stdout.readline()
            yield
        if job.returncode:
            tail = output_path.read_text(errors="replace")[-2000:]
            raise ClientDied(f"the flood of {load} ended with {job.returncode}:\n{tail}")

    def living(self) -> list[Client]:
        with self._mutex:
            return [one for one in self.all if one.process.poll() is None]

    def kill(self, one: Client) -> None:
        """Kill a client and start a replacement."""
        self._kill(one)
        self.start(one.config.workload, one.config.part + 100)

    def _kill(self, one: Client) -> None:
        with self._mutex:
            self._killed.add(one.config.name)
        one.process.kill()
        one.process.wait()

    def _await_exits(self, clients: Sequence[Client], timeout_s: float) -> None:
        """Kill the clients that do not exit in time. Raises `ClientDied`."""
        deadline = time.monotonic() + timeout_s
        for one in clients:
            try:
                one.process.wait(max(deadline - time.monotonic(), 0.1))
            except subprocess.TimeoutExpired:
                self._kill(one)
        self.check()

    def pause(self, one: Client) -> None:
        one.process.send_signal(signal.SIGSTOP)

    def resume(self, one: Client) -> None:
        one.process.send_signal(signal.SIGCONT)

    def check(self) -> None:
        """Raise `ClientDied` if a client failed without being killed."""
        with self._mutex:
            for one in self.all:
                code = one.process.poll()
                if code and one.config.name not in self._killed:
                    tail = one.output_path.read_text(errors="replace")[-2000:]
                    raise ClientDied(f"client {one.config.name} ended with {code}:\n{tail}")

    def await_done(self, more: int, timeout_s: float) -> dict[str, int]:
        """Wait until each live client completes `more` operations. Return how many each late one
        has completed."""
        before = {one.config.name: _done(one) for one in self.living()}
        deadline = time.monotonic() + timeout_s
        while True:
            self.check()
            late = {
                one.config.name: done
                for one in self.living()
                if (done := _done(one) - before.get(one.config.name, 0)) < more
            }
            if not late or time.monotonic() > deadline:
                return late
            time.sleep(0.1)

    def recovery_s(self, since: int) -> float:
        """How long after the `log.now()` time `since` the slowest client completed an operation."""
        timed = [one for one in self.living() if WORKLOADS[one.config.workload].shows_recovery]
        return max((_first_done_s(one.history, since) for one in timed), default=0.0)

    def end(self) -> None:
        """Ask all clients to finish and wait for them."""
        for one in self.living():
            self.resume(one)
            with contextlib.suppress(BrokenPipeError):
                assert one.process.stdin is not None
                one.process.stdin.write(b"end\n")
                one.process.stdin.flush()
        self._await_exits(self.all, END_S + 20)

    def finish(self, workloads: Sequence[str], timeout_s: float) -> None:
        """Run each workload's final step in a new client, all at once, and wait for them."""
        finishers = [self.start(workload, FINISHER, finish=True) for workload in workloads]
        self._await_exits(finishers, timeout_s)

    def close(self) -> None:
        """Kill the remaining clients."""
        for one in self.all:
            self._kill(one)
            if one.process.stdin is not None:
                with contextlib.suppress(BrokenPipeError):
                    one.process.stdin.close()

    def reached(self) -> Counter[str]:
        """The clients by API, and the events that they counted."""
        found = Counter(f"{c.config.api} clients" for c in self.all if not c.config.finish)
        found["relayed clients"] = sum(c.config.endpoints == [self._balancer] for c in self.all)
        return sum((counted(one.history) for one in self.all), found)

    def records(self, workload: str) -> list[Record]:
        """The combined history of a workload's clients."""
        found: list[Record] = []
        for one in self.all:
            if one.config.workload == workload and one.history.exists():
                with open(one.history, "rb") as file:
                    found += decode(file)
        return found


def _first_done_s(history: Path, since: int) -> float:
    with open(history, "rb") as file:
        times = [one.returned or 0 for one in decode(file) if one.outcome == "done"]
    return (min((at for at in times if at >= since), default=now()) - since) / 1e9


def _done(one: Client) -> int:
    return one.history.read_bytes().count(DONE) if one.history.exists() else 0
