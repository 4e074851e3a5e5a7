"""Runs a command under a lock.

Signals and the loss of the lock become requests to `supervisor.py`, which runs the command. A
signal that arrives before the command starts ends the wait for the lock.
"""

from __future__ import annotations

import os
import signal
import sys
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from types import FrameType

import click

from . import supervisor
from .common import note

PASSED_ON = (
    signal.SIGINT,
    signal.SIGTERM,
    signal.SIGHUP,
    signal.SIGQUIT,
    signal.SIGUSR1,
    signal.SIGUSR2,
)
LOST = 76
LOCK_DELAY_S = supervisor.KILL_AFTER_S + 1
"""A command may run on after its lock is lost, so the next holder waits until it is killed."""


class Signalled(BaseException):
    """A signal ended the wait. A BaseException, so that no handler swallows it."""

    def __init__(self, number: int) -> None:
        super().__init__(number)
        self.number = number


class Guard:
    """Runs `command` (or nothing) while a lock is held."""

    def __init__(self, command: Sequence[str]) -> None:
        self._command = list(command)
        self._requests: int | None = None
        """The pipe to the supervisor. It closes only with this process."""
        self._started = False
        self._lost = threading.Event()

    @contextmanager
    def signals(self) -> Iterator[None]:
        """Forward signals to the command, or raise `Signalled` if there is none. Ignored signals
        (nohup, background jobs) stay ignored, in the command too."""
        meant = [n for n in PASSED_ON if signal.getsignal(n) is not signal.SIG_IGN]
        before = {number: signal.signal(number, self._on_signal) for number in meant}
        try:
            yield
        finally:
            for number, handler in before.items():
                signal.signal(number, handler)

    def run(self, name: str, token: int, on_lost: Callable[[Callable[[], object]], None]) -> int:
        """Run the command, or hold the lock until a signal. Return the exit code."""
        if not self._command:
            on_lost(self._lost.set)
            return self._hold(name, token)
        job = supervisor.Descendants()
        reader, self._requests = os.pipe()
        on_lost(self._on_lost)
        code = -1
        try:
            with supervisor.woken_by_signals() as woken:
                pid = self._spawn(token, reader)
                self._started = True
                while not (ended := os.waitpid(pid, os.WNOHANG))[0]:
                    os.read(woken, 4096)
            code = os.waitstatus_to_exitcode(ended[1])
        finally:
            os.close(reader)
            if code < 0:  # the job has no supervisor, and the lock is about to be released
                job.kill()
        if self._lost.is_set():
            return LOST
        return code if code >= 0 else 128 - code

    def _hold(self, name: str, token: int) -> int:
        click.echo(str(token))
        sys.stdout.flush()
        try:
            note(f"holding the lock {name!r} until Ctrl-C")
            self._lost.wait()
        except Signalled:
            return 0
        return LOST

    def _spawn(self, token: int, reader: int) -> int:
        environment = {**os.environ, "COTERIE_LOCK_TOKEN": str(token)}
        arguments = [sys.executable, "-P", "-S", supervisor.__file__, str(reader), *self._command]
        os.set_inheritable(reader, True)
        return os.posix_spawn(sys.executable, arguments, environment, setsigmask=PASSED_ON)

    def _request(self, request: int) -> None:
        assert self._requests is not None
        with suppress(BrokenPipeError):  # the job has ended
            os.write(self._requests, bytes([request]))

    def _on_lost(self) -> None:
        """Runs on a worker thread."""
        self._lost.set()
        self._request(supervisor.TERMINATE)

    def _on_signal(self, number: int, frame: FrameType | None) -> None:
        if self._requests is None:
            raise Signalled(number)
        delivered = self._started and number in supervisor.FROM_TERMINAL and _in_foreground()
        self._request(supervisor.INTERRUPTED if delivered else number)


def _in_foreground() -> bool:
    """Whether the terminal sent Ctrl-C to our whole process group, including the command. Uses
    /dev/tty because stdin may be redirected."""
    try:
        terminal = os.open("/dev/tty", os.O_RDONLY | os.O_NOCTTY)
    except OSError:
        return False
    try:
        return os.tcgetpgrp(terminal) == os.getpgrp()
    except OSError:
        return False
    finally:
        os.close(terminal)
