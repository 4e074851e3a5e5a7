"""The process between `coterie lock` and its job: the command and all its descendants.

It reads requests from a pipe, one byte each, and kills the job if the pipe closes. The job stays in
the caller's process group, so terminals and pipelines work as they would without a lock. A group of
its own would also miss the processes that leave it, as `timeout` does.

This file runs as a script, and imports only the standard library so that it starts fast.
"""

from __future__ import annotations

import ctypes
import math
import os
import select
import signal
import sys
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import NamedTuple

KILL_AFTER_S = 5.0
INTERRUPT_GRACE_S = 2.0
"""After Ctrl-C has ended a shell, its children may clean up for this long before SIGTERM."""
POLL_S = 0.05
TRACK_S = 0.5
"""How often to look for new processes, on a system that does not pass orphans to us."""

NOT_EXECUTABLE = 126
NOT_FOUND = 127

# Any other request is the number of a signal to forward.
TERMINATE = 255
INTERRUPTED = 254
"""The terminal has signalled the job."""

FROM_TERMINAL = (signal.SIGINT, signal.SIGQUIT)
PR_SET_CHILD_SUBREAPER = 36


class Process(NamedTuple):
    """The start time tells a process from a later one with the same pid."""

    pid: int
    started: str


class Descendants:
    """The processes that this one starts from now on, directly or not."""

    def __init__(self) -> None:
        self.adopts_orphans = _become_subreaper()
        self._known: dict[Process, int] = {}
        # A shell that execs us leaves us its children.
        self._earlier = set(_parents()) if _has_children() else set()

    def scan(self) -> dict[Process, int]:
        """Each descendant with its parent's pid. Parents come first, so that a shell is signalled
        before it can react to the end of its child."""
        parents = _parents()
        children: dict[int, list[Process]] = {}
        for process, parent in parents.items():
            if process not in self._known and process not in self._earlier:
                children.setdefault(parent, []).append(process)
        members = [process for process in self._known if process in parents]
        members += children.pop(os.getpid(), ())
        for process in members:
            members += children.pop(process.pid, ())
        self._known = {process: parents[process] for process in members}
        return self._known

    def kill(self) -> None:
        """Return once all have ended."""
        while members := self.scan():
            _send(members, signal.SIGKILL)
            time.sleep(POLL_S)
            _reap()


class Supervisor:
    """Supervises the command `pid`."""

    def __init__(self, pid: int, job: Descendants) -> None:
        self._pid = pid
        self._job = job
        self._code: int | None = None
        self._interrupted = False
        self._terminated: set[Process] = set()
        self._terminate_at = math.inf
        self._kill_at = math.inf

    def run(self, requests: int, woken: int) -> int:
        """Return the command's exit code, as a shell reports it."""
        while self._code is None or self._has_leftovers():
            self._enforce_deadlines()
            ready, _, _ = select.select([requests, woken], [], [], self._timeout_s())
            if woken in ready:
                os.read(woken, 4096)
            if requests in ready:
                request = os.read(requests, 1)
                if not request:  # nobody renews the lock, so there is no time for a grace period
                    self._job.kill()
                    return 128 + signal.SIGKILL
                self.on_request(request[0])
            if (code := _reap().get(self._pid)) is not None and self._code is None:
                self._on_exit(code)
        return self._code

    def on_request(self, request: int) -> None:
        if request == TERMINATE:
            self._terminate_after(0)
        elif request == INTERRUPTED:
            self._interrupted = True
        elif request == signal.SIGINT:
            self._interrupted = True
            _send(self._job.scan(), request)
        elif request == signal.SIGTERM:
            self._terminate(list(self._job.scan()))
        elif self._code is None:  # such as a reload, which would kill the command's workers
            with suppress(PermissionError):
                os.kill(self._pid, request)

    def _on_exit(self, code: int) -> None:
        """Only a command that exits by itself may leave processes, such as a daemon."""
        self._code = code if code >= 0 else 128 - code
        if self._interrupted or self._code - 128 in FROM_TERMINAL:
            self._terminate_after(INTERRUPT_GRACE_S)
        elif self._terminated or self._code > 128:
            self._terminate_after(0)

    def _has_leftovers(self) -> bool:
        return self._kill_at < math.inf and (_has_children() or bool(self._job.scan()))

    def _timeout_s(self) -> float | None:
        if self._kill_at < math.inf:
            return POLL_S
        return None if self._job.adopts_orphans else TRACK_S

    def _terminate_after(self, delay_s: float) -> None:
        self._terminate_at = min(self._terminate_at, time.monotonic() + delay_s)
        self._kill_at = self._terminate_at + KILL_AFTER_S

    def _enforce_deadlines(self) -> None:
        now = time.monotonic()
        if now < self._terminate_at and self._job.adopts_orphans:
            return
        members = self._job.scan()
        if now >= self._kill_at:
            _send(members, signal.SIGKILL)
        elif now >= self._terminate_at:
            # A process that handles SIGTERM may start others to clean up. They are spared.
            spared = {process.pid for process in members if process in self._terminated}
            for process, parent in members.items():
                if parent in spared:
                    spared.add(process.pid)
            self._terminate([process for process in members if process.pid not in spared])

    def _terminate(self, processes: Sequence[Process]) -> None:
        self._terminated.update(processes)
        _send(processes, signal.SIGTERM)


@contextmanager
def woken_by_signals() -> Iterator[int]:
    """Yield a descriptor that any signal, including SIGCHLD, makes readable. No signal can then be
    missed between polling and sleeping."""
    woken, waker = os.pipe()
    os.set_blocking(waker, False)
    handler = signal.signal(signal.SIGCHLD, lambda number, frame: None)
    before = signal.set_wakeup_fd(waker, warn_on_full_buffer=False)
    try:
        yield woken
    finally:
        signal.set_wakeup_fd(before)
        signal.signal(signal.SIGCHLD, handler)
        os.close(woken)
        os.close(waker)


def _become_subreaper() -> bool:
    if sys.platform != "linux":
        return False
    return not ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, ctypes.c_ulong(1), 0, 0, 0)


def _has_children() -> bool:
    try:
        os.waitpid(-1, os.WNOHANG)
    except ChildProcessError:
        return False
    return True


def _reap() -> dict[int, int]:
    """The exit codes of the children that have ended, by pid."""
    codes = {}
    with suppress(ChildProcessError):
        while (ended := os.waitpid(-1, os.WNOHANG))[0]:
            codes[ended[0]] = os.waitstatus_to_exitcode(ended[1])
    return codes


def _send(processes: Iterable[Process], number: int) -> None:
    for process in processes:
        with suppress(ProcessLookupError, PermissionError):
            os.kill(process.pid, number)


def _parents() -> dict[Process, int]:
    """Every process of the system, with its parent's pid."""
    return dict(_read_proc() if sys.platform == "linux" else _run_ps())


def _read_proc() -> Iterator[tuple[Process, int]]:
    for pid in filter(str.isdigit, os.listdir("/proc")):
        with suppress(OSError), open(f"/proc/{pid}/stat", "rb") as stat:
            if fields := stat.read().rpartition(b")")[2].split():
                yield Process(int(pid), started=fields[19].decode()), int(fields[1])


def _run_ps() -> Iterator[tuple[Process, int]]:
    import subprocess

    command = ["/bin/ps", "-A", "-o", "pid=", "-o", "ppid=", "-o", "state=", "-o", "lstart="]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env={}) as ps:
        for line in ps.communicate()[0].splitlines():
            pid, parent, state, started = line.split(maxsplit=3)
            if int(pid) != ps.pid and not state.startswith("Z"):
                yield Process(int(pid), started), int(parent)


def main(requests: int, command: list[str]) -> int:
    """The caller has blocked the signals that it forwards. They stay blocked in this process."""
    os.set_inheritable(requests, False)
    job = Descendants()
    with woken_by_signals() as woken:
        try:
            # The command would inherit Python's ignored SIGPIPE.
            pid = os.posix_spawnp(
                command[0], command, os.environ, setsigmask=(), setsigdef=[signal.SIGPIPE]
            )
        except OSError as error:
            sys.stderr.write(f"{command[0]}: {error.strerror}\n")
            return NOT_FOUND if isinstance(error, FileNotFoundError) else NOT_EXECUTABLE
        os.setsid()  # to outlive a SIGKILL of the caller's process group
        supervisor = Supervisor(pid, job)
        for number in signal.sigpending().intersection(FROM_TERMINAL):  # typed while we started
            supervisor.on_request(number)
        return supervisor.run(requests, woken)


if __name__ == "__main__":
    try:
        sys.exit(main(int(sys.argv[1]), sys.argv[2:]))
    except Exception:
        sys.excepthook(*sys.exc_info())
        # An exit code would pass for the command's. After a signal, the caller kills the job.
        signal.raise_signal(signal.SIGKILL)
