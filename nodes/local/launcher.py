"""Starts node processes that cannot outlive their parent.

Nodes are direct children, so their pids cannot be reused unnoticed. Each exits when an inherited
pipe closes; `watcher` deals with those that are paused or stuck.
"""

from __future__ import annotations

import dataclasses
import math
import os
import shutil
import signal
import subprocess
import sys
import time
import weakref
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from ...bus.timers import monotonic
from ...clients.config import key_files
from ...clients.errors import CoterieError
from ...protocols.session.messages import Locate, Located
from ..admin.probe import NodeProbe, await_leader, located
from ..admin.status import collect
from ..config.configuration import SETTINGS
from ..start_progress import forget_progress, recent_progress
from . import watcher
from .layout import NodePlan, PortClaims, node_flags

NODE = ("-m", __package__.partition(".")[0], "node")
"""The interpreter arguments that run a node."""

TERM_WAIT_S = 6.0
"""Time between SIGTERM and SIGKILL."""

POLL_S = 0.1

LOG_BYTES = 1024 * 1024
"""A node's log file is rotated at start-up once it exceeds this size."""

LOG_LINES = 12
"""Last lines of a node's standard error shown with an error."""

NOT_INHERITED = frozenset(
    f"COTERIE_{key.upper()}"
    for key in ("config", "data", "join", "store", "initial_store", "bootstrap_file")
)
"""The variables that would lead a node to another cluster, or to its files or its Redis."""


class NodeNotRunning(CoterieError, RuntimeError):
    """The node has exited or was never started; `restart(i)` starts it again."""


class Launcher:
    """The processes of one local cluster; each node keeps its data in `directory/NAME`.

    Different threads may handle different nodes. `remove` deletes the directory on close. `options`
    and `env` add flags and variables for every node; `program` replaces `coterie node`. With
    `one_leader`, all nodes but the first avoid leading.

    Raises `PortInUse` if another local cluster has one of the ports.
    """

    def __init__(
        self,
        plans: Sequence[NodePlan],
        directory: Path,
        *,
        options: Sequence[str] = (),
        env: Mapping[str, str] | None = None,
        remove: bool = False,
        program: Sequence[str] = NODE,
        one_leader: bool = False,
    ) -> None:
        self.claims = PortClaims()
        self.claims.add(plans)
        self._one_leader = one_leader
        self.plans = list(plans)
        self.directory = directory
        self._remove = remove
        self._options = tuple(options)
        self._program = tuple(program)
        self.keys = (env or {}).get(key_files.VARIABLE, "")
        """A key file with the admin role, or "". An inherited COTERIE_KEYS is another cluster's."""
        self._environ = {**environment(env), key_files.VARIABLE: self.keys}
        self._cluster_key: Path | None = None
        self._processes: dict[int, subprocess.Popen[bytes]] = {}
        self._paused: set[int] = set()
        self._log_begins: dict[int, int] = {}
        self._process_id = os.getpid()
        self._owner, self._owner_held = os.pipe()
        self._alive, self._alive_held = os.pipe()
        arguments = [sys.executable, "-I", "-S", watcher.__file__]
        arguments += [str(self._owner), str(self._alive), str(TERM_WAIT_S)]
        arguments += [str(directory)] if remove else []
        self._watcher = subprocess.Popen(
            arguments,
            cwd="/",
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            pass_fds=(self._owner, self._alive),
            process_group=0,
        )
        _launched.add(self)

    @property
    def indexes(self) -> list[int]:
        """The nodes that have not been removed."""
        return [index for index, plan in enumerate(self.plans) if not plan.removed]

    @property
    def endpoints(self) -> list[str]:
        return [self.plans[index].endpoint for index in self.indexes]

    def use_keys(self) -> None:
        """Start nodes with the directory's keys, creating them if there are none."""
        paths = node, admin = self.directory / "node.key", self.directory / "admin.key"
        if not node.exists():
            for path, keys in zip(paths, key_files.new_cluster(), strict=True):
                key_files.save(path, keys)
        self._cluster_key, self.keys = node, str(admin)

    def write_key(self, index: int) -> str:
        """Write a node's key file: `node.key` as it is now, plus a key that the node keeps for
        good. Returns its public key, or "" for a cluster without keys."""
        if self._cluster_key is None:
            return ""
        path = self._key_file(index)
        keys = key_files.load(self._cluster_key).for_node(self.plans[index].name)
        if path.exists():
            keys = dataclasses.replace(keys, own_secret=key_files.load(path).own_secret)
        key_files.save(path, keys, replace=path.exists())
        return keys.own_public

    def add(self, plan: NodePlan) -> int:
        """Register a node without starting it, and return its index."""
        self.claims.add([plan])
        self.plans.append(plan)
        return len(self.plans) - 1

    def remove(self, index: int) -> None:
        """Stop the node and leave it out of `--peers` from now on."""
        self.plans[index] = self.plans[index]._replace(removed=True)
        if self.running(index):
            self.stop(index)

    def start(self, index: int) -> None:
        """Start a node without waiting for it to serve."""
        arguments = [sys.executable, "-P", *self._program]
        for key, value in node_flags(self.plans, index, self.directory).items():
            arguments += [SETTINGS[key].flag, value]
        arguments += ["--parent-pipe", str(self._owner), *self._options]
        if self._one_leader and index != self.indexes[0]:
            arguments.append(SETTINGS["avoid_leading"].flag)
        environ = dict(self._environ)
        if self.write_key(index):
            environ[key_files.VARIABLE] = str(self._key_file(index))
        forget_progress(self.directory / self.plans[index].name)
        path = self._log(index)
        if path.exists() and path.stat().st_size > LOG_BYTES:
            path.replace(path.with_suffix(".log.old"))
        with open(path, "ab") as log:
            self._log_begins[index] = log.tell()
            self._processes[index] = subprocess.Popen(
                arguments,
                cwd=self.directory,
                env=environ,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                pass_fds=(self._owner, self._alive_held),
                process_group=self._watcher.pid,
            )
        self._paused.discard(index)

    def restart(self, index: int) -> None:
        if self.running(index):
            self.stop(index)
        self.start(index)

    def await_response(self, index: int, wait_s: float) -> bool:
        """Whether the node responds before it exits or the time is up."""
        deadline = monotonic() + wait_s
        with NodeProbe(self.keys) as probe:
            while self.running(index) and monotonic() < deadline:
                if located(probe.request([self.plans[index].endpoint], Locate())):
                    return True
        return False

    def await_ready(
        self, deadline: float, keep_waiting: Callable[[], bool], *, everybody: bool = False
    ) -> Located | None:
        """As `await_leader`, and then wait for the partitions, so that /health is 200. The
        deadline moves while a node makes progress."""
        patience_s = deadline - monotonic()

        def is_patient() -> bool:
            nonlocal deadline
            if self.progress():
                deadline = monotonic() + patience_s
            return keep_waiting() and monotonic() < deadline

        with NodeProbe(self.keys) as probe:
            leader = await_leader(
                probe, self.endpoints, math.inf, everybody=everybody, keep_waiting=is_patient
            )
        if leader is None:
            return None
        collect(self.endpoints, self.keys)
        while self.progress():
            if not keep_waiting():
                return None
            time.sleep(POLL_S)
        return leader

    def progress(self) -> dict[str, str]:
        """What each node does whose start is slow but makes progress, by name."""
        names = [self.plans[index].name for index in self.indexes if self.running(index)]
        return {name: text for name in names if (text := recent_progress(self.directory / name))}

    def running(self, index: int) -> bool:
        """Whether the process is alive; a paused one is."""
        process = self._processes.get(index)
        return process is not None and process.poll() is None

    def paused(self, index: int) -> bool:
        return index in self._paused and self.running(index)

    def exit_code(self, index: int) -> int | None:
        """The exit code, -n if signal n ended it; None while it runs or before it was started."""
        process = self._processes.get(index)
        return None if process is None else process.poll()

    def pid(self, index: int) -> int:
        return self._running(index).pid

    def kill(self, index: int) -> None:
        """SIGKILL, and wait for the exit."""
        process = self._running(index)
        process.kill()
        process.wait()

    def stop(self, index: int) -> None:
        """SIGTERM, and wait for the exit. A paused node is resumed so that it can exit."""
        process = self._running(index)
        process.terminate()
        process.send_signal(signal.SIGCONT)
        _await_exit(process)

    def pause(self, index: int) -> None:
        """SIGSTOP, and wait until it has stopped."""
        process = self._running(index)
        process.send_signal(signal.SIGSTOP)
        if index not in self._paused:  # a stop is reported only once
            _, status = os.waitpid(process.pid, os.WUNTRACED)
            if not os.WIFSTOPPED(status):
                process.returncode = os.waitstatus_to_exitcode(status)
        self._paused.add(index)

    def resume(self, index: int) -> None:
        """SIGCONT; no effect on a node that is not paused."""
        self._running(index).send_signal(signal.SIGCONT)
        self._paused.discard(index)

    def last_lines(self, index: int) -> str:
        """The end of what the node wrote to standard error since it was last started."""
        try:
            with open(self._log(index), errors="replace") as log:
                log.seek(self._log_begins.get(index, 0))
                return "\n".join(log.read().splitlines()[-LOG_LINES:])
        except FileNotFoundError:
            return ""

    def report(self, index: int) -> str:
        """The node's state and last log lines, for error messages."""
        code = self.exit_code(index)
        state = "runs" if self.running(index) else f"ended with {describe_exit(code)}"
        lines = self.last_lines(index).replace("\n", "\n    ")
        return f"{self.plans[index].name} {state}" + (f":\n    {lines}" if lines else "")

    def close(self, *, gracefully: bool) -> None:
        """Stop all nodes (by SIGKILL unless `gracefully`), then the watcher. Idempotent; does
        nothing in a forked child."""
        if self._owner_held < 0 or os.getpid() != self._process_id:
            return
        if not gracefully:
            for process in self._processes.values():
                process.kill()
        self.close_pipes()  # the nodes see EOF and exit; the watcher resumes paused ones
        try:
            for process in self._processes.values():
                _await_exit(process)
        finally:  # also after Ctrl-C
            for process in self._processes.values():
                process.kill()
                process.wait()
            self.claims.release()
            for descriptor in (self._owner, self._alive):
                os.close(descriptor)
            _await_exit(self._watcher)  # it exits after the nodes
            if self._remove:  # finish its cleanup
                shutil.rmtree(self.directory, ignore_errors=True)

    def close_pipes(self) -> None:
        """Close this process's pipe ends. A forked child does so at once, so that it does not keep
        the nodes alive."""
        if self._owner_held >= 0:
            os.close(self._owner_held)
            os.close(self._alive_held)
            self._owner_held = self._alive_held = -1

    def _running(self, index: int) -> subprocess.Popen[bytes]:
        if not self.running(index):
            code = self.exit_code(index)
            state = "was not started" if code is None else f"has ended with {describe_exit(code)}"
            raise NodeNotRunning(f"{self.plans[index].name} {state}; restart it first")
        return self._processes[index]

    def _key_file(self, index: int) -> Path:
        return self.directory / f"{self.plans[index].name}.key"

    def _log(self, index: int) -> Path:
        return self.directory / f"{self.plans[index].name}.log"


def _await_exit(process: subprocess.Popen[bytes]) -> None:
    """Wait for the exit; SIGKILL after `TERM_WAIT_S`."""
    try:
        process.wait(TERM_WAIT_S)
    except subprocess.TimeoutExpired:
        process.kill()
        process.wait()


def describe_exit(code: int | None) -> str:
    """Describe a `subprocess` return code."""
    if code is not None and code < 0:
        return f"signal {signal.Signals(-code).name}"
    return f"exit code {code}"


def environment(env: Mapping[str, str] | None) -> dict[str, str]:
    """The environment for a child, with PYTHONPATH set in case this package is not installed."""
    inherited = {name: value for name, value in os.environ.items() if name not in NOT_INHERITED}
    environment = {**inherited, **(env or {})}
    package = Path(__file__).resolve().parents[2]
    for entry in sys.path:
        found = Path(entry or ".") / (__package__.partition(".")[0])
        if found.resolve() == package:
            paths = [str(Path(entry or ".").absolute()), environment.get("PYTHONPATH", "")]
            environment["PYTHONPATH"] = os.pathsep.join(filter(None, paths))
            break
    return environment


_launched: weakref.WeakSet[Launcher] = weakref.WeakSet()


def _forked() -> None:
    for launch in list(_launched):
        launch.close_pipes()
        launch.claims.release()


os.register_at_fork(after_in_child=_forked)
