"""Runs a command under a lock.

If the lock is lost, the command gets SIGTERM and then SIGKILL. Each signal reaches the command
once. A signal that arrives before the command starts ends the wait for the lock.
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

KILL_AFTER_S = 5.0
PASSED_ON = (
    signal.SIGINT,
    signal.SIGTERM,
    signal.SIGHUP,
    signal.SIGQUIT,
    signal.SIGUSR1,
    signal.SIGUSR2,
)
NOT_FOUND, NOT_EXECUTABLE = 127, 126
LOST = 76


class Signalled(BaseException):
    """A signal ended the wait. A BaseException, so that no handler swallows it."""

    def __init__(self, number: int) -> None:
        super().__init__(number)
        self.number = number


class Guard:
    """Runs `command` (or nothing) while a lock is held."""

    def __init__(self, command: Sequence[str]) -> None:
        self._command = list(command)
        self._pid: int | None = None
        self._starting = False
        self._early: list[int] = []
        self._mutex = threading.RLock()
        self._lost = threading.Event()
        self._ended = threading.Event()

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

    def run(self, token: int, on_lost: Callable[[Callable[[], object]], None]) -> int:
        """Run the command, or hold the lock until a signal. Return the exit code."""
        on_lost(self._on_lost)
        if not self._command:
            return self._hold(token)
        self._starting = True
        try:
            self._pid = self._spawn(token)
        except OSError as error:
            self._starting = False
            click.echo(f"{self._command[0]}: {error.strerror}", err=True)
            return NOT_FOUND if isinstance(error, FileNotFoundError) else NOT_EXECUTABLE
        self._starting = False
        for number in self._early:
            self._kill(number)
        if self._lost.is_set():
            self._kill(signal.SIGTERM)
        return self._wait()

    def _hold(self, token: int) -> int:
        click.echo(str(token))
        sys.stdout.flush()
        try:
            self._lost.wait()
        except Signalled:
            return 0
        return LOST

    def _spawn(self, token: int) -> int:
        environment = {**os.environ, "COTERIE_LOCK_TOKEN": str(token)}
        # The command would inherit Python's ignored SIGPIPE.
        return os.posix_spawnp(
            self._command[0], self._command, environment, setsigdef=[signal.SIGPIPE]
        )

    def _wait(self) -> int:
        try:
            with self._woken_by_signals() as woken:
                while (status := self._reap(os.WNOHANG)) is None:
                    os.read(woken, 4096)
        finally:
            if not self._ended.is_set():  # the lock must not be freed while the command runs
                self._kill(signal.SIGKILL)
                self._reap(0)
        if self._lost.is_set():
            return LOST
        code = os.waitstatus_to_exitcode(status)
        return code if code >= 0 else 128 - code

    def _reap(self, options: int) -> int | None:
        """Return the wait status, or None while the command runs. The mutex keeps other threads
        from signalling a pid that is free for reuse."""
        assert self._pid is not None
        with self._mutex:
            pid, status = os.waitpid(self._pid, options)
            if pid:
                self._ended.set()
        return status if pid else None

    @contextmanager
    def _woken_by_signals(self) -> Iterator[int]:
        """Yield a descriptor that any signal, including SIGCHLD, makes readable. No signal can then
        be missed between polling and sleeping."""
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

    def _kill(self, number: int) -> None:
        with self._mutex, suppress(ProcessLookupError):  # a handler can interrupt `_reap`
            if self._pid is not None and not self._ended.is_set():
                os.kill(self._pid, number)

    def _on_lost(self) -> None:
        """Runs on a worker thread."""
        self._lost.set()
        self._kill(signal.SIGTERM)
        if self._command and not self._ended.wait(KILL_AFTER_S):
            self._kill(signal.SIGKILL)

    def _on_signal(self, number: int, frame: FrameType | None) -> None:
        if self._starting:
            self._early.append(number)
        elif self._pid is None:
            raise Signalled(number)
        elif not (number in (signal.SIGINT, signal.SIGQUIT) and _in_foreground()):
            self._kill(number)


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
