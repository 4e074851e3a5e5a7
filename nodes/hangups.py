"""Keeps SIGHUP, as from the reload hook of a certificate or log tool, from ending a node.

A node blocks the signal for its whole life, and a thread waits for it. A handler would not do:
Python removes it while the process exits, and a signal would interrupt system calls.

A command that runs a temporary or local cluster has a handler, because the programs that it starts
would inherit a blocked signal.
"""

from __future__ import annotations

import contextlib
import os
import signal
import sys
import threading
from collections.abc import Callable

_NOTICE = b"ignored SIGHUP; Ctrl-C or SIGTERM ends this command\n"


def hold_back() -> None:
    """Block SIGHUP in this thread and in those that it starts. It stays pending for `report`."""
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGHUP])


def report(log: Callable[[], None]) -> None:
    """Call `log` for each SIGHUP since `hold_back`. Several at once may count as one."""

    def wait() -> None:
        while True:
            signal.sigwait([signal.SIGHUP])
            log()

    threading.Thread(target=wait, name="coterie-hangups", daemon=True).start()


def ignore_while_terminal_lasts() -> None:
    """Print a notice for each SIGHUP. If the terminal has closed, act as on SIGTERM instead.

    Nodes that outlived their terminal would hold their ports, unseen. `nohup` asks for just that.
    """
    if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN:
        return
    had_terminal = _has_terminal()

    def on_hangup(number: int, frame: object) -> None:
        if had_terminal and not _has_terminal():
            signal.signal(signal.SIGHUP, signal.SIG_IGN)  # The shell and the kernel each send one.
            signal.raise_signal(signal.SIGTERM)
        elif sys.__stderr__ is not None:
            with contextlib.suppress(OSError):
                os.write(sys.__stderr__.fileno(), _NOTICE)  # The stream may be in use.

    signal.signal(signal.SIGHUP, on_hangup)


def _has_terminal() -> bool:
    try:
        os.close(os.open(os.ctermid(), os.O_RDONLY | os.O_NONBLOCK))
    except OSError:
        return False
    return True
