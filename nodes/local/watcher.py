"""Stops a local cluster's nodes and removes its directory when its owner exits, even by SIGKILL.

Run as `python -I -S watcher.py OWNER ALIVE PATIENCE [DIRECTORY]`, so that it imports almost
nothing. It leads the nodes' process group. It watches pipes, not pids, which can be reused: OWNER
reaches EOF when the owner exits or closes it, and ALIVE when the last node exits.
"""

from __future__ import annotations

import contextlib
import os
import select
import shutil
import signal
import sys


def watch(owner: int, alive: int, patience_s: float, directory: str | None) -> None:
    """Wait for the owner to exit, give the nodes `patience_s` to follow, then clean up."""
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.SIG_IGN)  # these stop the owner, which stops us
    ended(owner, None)
    os.killpg(0, signal.SIGCONT)  # a paused node could not see the pipe
    if not ended(alive, patience_s):
        kill_group()
        ended(alive, patience_s)
    if directory is not None:
        shutil.rmtree(directory, ignore_errors=True)


def kill_group() -> None:
    """Kill the process group from a forked child, since the group leader cannot leave it."""
    group = os.getpgrp()
    if os.fork():
        os._exit(0)
    os.setsid()
    # The last node may have ended meanwhile. macOS reports EPERM for a group of zombies.
    with contextlib.suppress(ProcessLookupError, PermissionError):
        os.killpg(group, signal.SIGKILL)


def ended(pipe: int, timeout_s: float | None) -> bool:
    """Whether the pipe reaches EOF in time. Nothing writes to it. It is polled, not read, because
    the nodes have made it non-blocking."""
    polled = select.poll()  # `select` takes no descriptor above 1,023
    polled.register(pipe, select.POLLIN)
    return bool(polled.poll(None if timeout_s is None else timeout_s * 1000))


if __name__ == "__main__":
    _, owner_pipe, alive_pipe, patience, *rest = sys.argv
    watch(int(owner_pipe), int(alive_pipe), float(patience), rest[0] if rest else None)
