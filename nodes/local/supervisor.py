"""The `coterie up` process, and the channel through which other commands control it.

Only the parent can signal nodes without a pid race, so commands send it lines through the named
pipe `up.control`. It publishes state and responses by replacing `up.json` atomically. A node that
dies is reported, not restarted.
"""

from __future__ import annotations

import contextlib
import json
import os
import secrets
import select
import shlex
import signal
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from ...bus.timers import monotonic
from ...protocols.session.messages import Located
from ..start_progress import REPORT_S
from .launcher import Launcher, NodeNotRunning, describe_exit
from .layout import NodePlan, is_held, load_layout, save_layout

CONTROL_FILE, STATE_FILE = "up.control", "up.json"
START_WAIT_S = 30.0
RESPONSE_WAIT_S = 15.0
RESPONSES_KEPT = 16
TICK_S = 1.0
LINE_BYTES = 512
"""POSIX's minimum PIPE_BUF, so that requests are written atomically."""

RESTART_WAIT_S = 9.0
REMOVED_TEXT = "this node was removed from its cluster"
"""Logged by a removed node before it exits."""

STARTING = "starting: "
"""Begins each line that shows the nodes' progress."""

VERBS = ("down", "kill", "pause", "resume", "restart")


class NoCluster(RuntimeError):
    """No `coterie up` runs on the directory."""


class Refused(RuntimeError):
    """The supervisor refused the request or did not respond."""


class Supervisor:
    """The nodes of one directory, run in the foreground until SIGINT, SIGTERM or `down`."""

    def __init__(
        self,
        directory: Path,
        plans: Sequence[NodePlan],
        options: Sequence[str],
        output: Callable[[str], None],
        env: Mapping[str, str] | None = None,
        one_leader: bool = False,
    ) -> None:
        """Start the nodes. The caller holds the directory lock and has checked the ports."""
        self._directory = directory
        self._output = output
        self.leaving = False
        """Whether shutdown was requested."""
        self._responses: dict[str, tuple[bool, str]] = {}
        self._reported: dict[int, int] = {}
        self._ready = False
        self._request = b""
        self.launch = Launcher(plans, directory, options=options, env=env, one_leader=one_leader)
        control = directory / CONTROL_FILE
        control.unlink(missing_ok=True)
        os.mkfifo(control, 0o600)
        # Opened for writing too, or reads would see EOF whenever no command is connected.
        self._control = os.open(control, os.O_RDWR | os.O_NONBLOCK)
        self._wake, self._woken = os.pipe()
        for descriptor in (self._wake, self._woken):
            os.set_blocking(descriptor, False)
        signal.set_wakeup_fd(self._woken)
        signal.signal(signal.SIGCHLD, lambda number, frame: None)
        for number in (signal.SIGINT, signal.SIGTERM):  # even if a shell's `&` ignored SIGINT
            signal.signal(number, self._on_signal)
        for index in range(len(plans)):
            self.launch.start(index)
        self._save_state()

    def _on_signal(self, number: int, frame: object) -> None:
        if self.leaving:  # a second signal stops at once
            raise KeyboardInterrupt
        self.leaving = True

    def await_ready(self) -> Located | None:
        """Wait until a leader serves, and show the progress. None on timeout or shutdown."""
        majority = len(self.launch.plans) // 2 + 1
        shown, show_at = "", 0.0

        def keep_waiting() -> bool:
            nonlocal shown, show_at
            steps = "; ".join(f"{name} is {step}" for name, step in self.launch.progress().items())
            if steps not in ("", shown) and monotonic() >= show_at:
                shown, show_at = steps, monotonic() + REPORT_S
                self._print(STARTING + steps)
            self._report_deaths()
            if select.select([self._control], [], [], 0)[0]:
                self._read_requests()
            running = sum(map(self.launch.running, self.launch.indexes))
            return not self.leaving and running >= majority

        leader = self.launch.await_ready(monotonic() + START_WAIT_S, keep_waiting)
        self._ready = leader is not None
        self._save_state()
        return leader

    def serve(self, tick: Callable[[], None] | None = None) -> None:
        """Handle commands and report exits until shutdown, calling `tick` about once a second."""
        period_s = None if tick is None else TICK_S
        while not self.leaving:
            readable, _, _ = select.select([self._wake, self._control], [], [], period_s)
            if self._wake in readable:
                with contextlib.suppress(BlockingIOError):
                    os.read(self._wake, 512)
            if self._report_deaths():
                self._save_state()
            if self._control in readable:
                self._read_requests()
            if tick is not None and not self.leaving:
                tick()

    def close(self) -> None:
        """Stop all nodes and remove the control files; a second Ctrl-C kills the nodes."""
        with contextlib.suppress(KeyboardInterrupt):
            self.launch.close(gracefully=True)
        signal.set_wakeup_fd(-1)
        for name in (CONTROL_FILE, STATE_FILE):
            (self._directory / name).unlink(missing_ok=True)
        for descriptor in (self._control, self._wake, self._woken):
            os.close(descriptor)

    def _read_requests(self) -> None:
        with contextlib.suppress(BlockingIOError):
            self._request += os.read(self._control, 4096)
        *lines, self._request = self._request.split(b"\n")
        self._request = self._request[-LINE_BYTES:]
        for line in lines:
            words = line.decode(errors="replace").split(" ", 2)
            if len(words) == 3 and words[1] in VERBS:
                name, verb, node = words
                self._responses[name] = self._execute(verb, node)
                while len(self._responses) > RESPONSES_KEPT:
                    del self._responses[next(iter(self._responses))]
        self._report_deaths()
        self._save_state()

    def _execute(self, verb: str, node: str) -> tuple[bool, str]:
        if verb == "down":
            self.leaving = True
            return True, "ending"
        names = [plan.name for plan in self.launch.plans]
        if node not in names:
            return False, f"no node {node!r}; there are {', '.join(names)}"
        index = names.index(node)
        try:
            if verb == "restart":
                self.launch.restart(index)
                self._reported.pop(index, None)
                # A node that is still starting at the timeout counts as started.
                self.launch.await_response(index, RESTART_WAIT_S)
                if not self.launch.running(index):
                    return False, self.launch.report(index)
            else:
                {"kill": self.launch.kill, "pause": self.launch.pause,
                 "resume": self.launch.resume}[verb](index)  # fmt: skip
        except NodeNotRunning as error:
            return False, f"{error}: coterie restart {node}"
        done = {"kill": "killed", "pause": "paused", "resume": "resumed", "restart": "started"}
        self._print(f"{node} {done[verb]}")
        return True, f"{node} {done[verb]}"

    def _report_deaths(self) -> bool:
        """Report each node exit once; True if there was a new one."""
        found = False
        for index, plan in enumerate(self.launch.plans):
            code = self.launch.exit_code(index)
            if code is None or self._reported.get(index) == code:
                continue
            self._reported[index] = code
            found = True
            if REMOVED_TEXT in self.launch.last_lines(index):
                self._forget(plan.name)
                continue
            data = shlex.quote(str(self._directory))
            self._print(
                f"{plan.name} ended with {describe_exit(code)}; start it again: "
                f"coterie restart {plan.name} --data {data}"
            )
            if code > 0:
                self._print("    " + self.launch.last_lines(index).replace("\n", "\n    "))
        return found

    def _forget(self, name: str) -> None:
        """Mark a node as removed in the saved layout."""
        self._print(f"{name} has left the cluster and will not be restarted; delete its data")
        found = load_layout(self._directory) or []
        save_layout(
            self._directory, [p._replace(removed=True) if p.name == name else p for p in found]
        )

    def _print(self, text: str) -> None:
        with contextlib.suppress(OSError):  # a full disk, or a terminal that is gone
            self._output(text)

    def _save_state(self) -> None:
        nodes = []
        for index, plan in enumerate(self.launch.plans):
            running = self.launch.running(index)
            state = "paused" if self.launch.paused(index) else "running" if running else "ended"
            pid = self.launch.pid(index) if running else None
            nodes.append({"name": plan.name, "endpoint": plan.endpoint, "pid": pid, "state": state})
        content = {
            "pid": os.getpid(), "ready": self._ready, "nodes": nodes, "answers": self._responses,
        }  # fmt: skip
        temporary = self._directory / f".{STATE_FILE}.new"
        # The nodes survive a full disk, so the supervisor must too.
        with contextlib.suppress(OSError):
            temporary.write_text(json.dumps(content), encoding="utf-8")
            temporary.replace(self._directory / STATE_FILE)


def read_state(directory: Path) -> dict[str, Any]:
    """The state published by the directory's supervisor. Raises `NoCluster`."""
    try:
        content: dict[str, Any] = json.loads((directory / STATE_FILE).read_text(encoding="utf-8"))
    except FileNotFoundError:
        content = {}
    if not content or not is_held(directory):
        raise NoCluster(
            f"no cluster runs on {directory}: name another directory with --data, or start one with"
            f" coterie up --data {directory}"
        )
    return content


def request(directory: Path, verb: str, node: str = "-") -> str:
    """Send a command to the supervisor and return its response. Raises `NoCluster`, `Refused`."""
    state = read_state(directory)
    name = secrets.token_hex(8)
    try:
        control = os.open(directory / CONTROL_FILE, os.O_WRONLY | os.O_NONBLOCK)
    except PermissionError:
        raise Refused(f"the cluster on {directory} belongs to another user") from None
    except OSError:
        raise NoCluster(f"no cluster runs on {directory} (any more)") from None
    try:
        line = f"{name} {verb} {node}\n".encode()
        if len(line) > LINE_BYTES or "\n" in node:
            raise Refused(f"no node {node!r}")
        os.write(control, line)
    finally:
        os.close(control)
    deadline = monotonic() + RESPONSE_WAIT_S
    while monotonic() < deadline:
        with contextlib.suppress(NoCluster):
            response = read_state(directory)["answers"].get(name)
            if response is not None and verb != "down":
                if response[0]:
                    return str(response[1])
                raise Refused(response[1])
        if not is_held(directory):
            if verb == "down":
                return "all nodes have stopped; the data stays"
            raise NoCluster(f"the cluster on {directory} has ended")
        time.sleep(0.02)
    raise Refused(f"process {state['pid']} (coterie up) does not answer; it may be stopped: "
                  f"kill -CONT {state['pid']}")  # fmt: skip
