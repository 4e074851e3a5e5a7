"""Runs a function in a forked child of a process that has a sync client."""

from __future__ import annotations

import ctypes
import os
import threading
import traceback
from collections.abc import Callable

from ....clients.sync import Client

PARKING_BYTES = 2 << 20
"""More than a pipe holds."""


def in_child(client: Client, function: Callable[[], None], *, hooks: bool) -> None:
    """Fork, call `function` in the child and wait for it. Raises ChildProcessError if it fails.

    Without `hooks` the fork is made from C, as by uWSGI, so Python's fork hooks do not run.
    """
    parent_gone, parent_lives = os.pipe()
    pid = os.fork() if hooks else _fork_from_c(client)
    if pid == 0:
        try:
            os.close(parent_lives)
            threading.Thread(target=_exit_at_eof, args=(parent_gone,), daemon=True).start()
            function()
            os._exit(0)
        except BaseException:
            os.write(2, traceback.format_exc().encode())
        finally:
            os._exit(1)
    code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    os.close(parent_gone)
    os.close(parent_lives)
    if code:
        raise ChildProcessError(f"a forked child ended with {code}")


def _exit_at_eof(pipe: int) -> None:
    os.read(pipe, 1)
    os._exit(0)


def _fill(pipe: int) -> None:
    left = PARKING_BYTES
    while left:  # SIGSTOP cuts a write short.
        left -= os.write(pipe, bytes(left))


def _fork_from_c(client: Client) -> int:
    """Fork while the client's thread is blocked in a write to a full pipe.

    Such a fork does not reset the GIL. If that thread were waiting for it, the child's interpreter
    could deadlock, whatever the client does.
    """
    reader, writer = os.pipe()
    client._thread.attach().call_soon_threadsafe(_fill, writer)
    left = PARKING_BYTES - len(os.read(reader, 1))
    pid: int = ctypes.PyDLL(None).fork()
    while pid and left:
        left -= len(os.read(reader, left))
    os.close(reader)
    os.close(writer)
    return pid
