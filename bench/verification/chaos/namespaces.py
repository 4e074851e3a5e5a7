"""Namespaces and mounts of this process alone, by the system calls Python 3.11 does not know.

The law: nothing made here has a name outside: a namespace lives as long as a process in it or a
descriptor of it, a mount as long as its namespace. So whatever ends the run, SIGKILL included,
takes all of it along.
"""

from __future__ import annotations

import ctypes
import os
import shutil
import sys
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any, TypeVar

T = TypeVar("T")

NEW_MOUNTS, NEW_NETWORK = 0x00020000, 0x40000000  # CLONE_NEWNS, CLONE_NEWNET
REMOUNT, RECURSIVE, PRIVATE = 32, 16384, 1 << 18  # MS_REMOUNT, MS_REC, MS_PRIVATE
TUN = "/dev/net/tun"

_libc: Any = ctypes.CDLL(None, use_errno=True)


def _call(name: str, *arguments: object) -> None:
    if getattr(_libc, name)(*arguments) != 0:
        number = ctypes.get_errno()
        raise OSError(number, f"{name}: {os.strerror(number)}")


def missing() -> str:
    """Why this process cannot have namespaces of its own; "" if it can."""
    if sys.platform != "linux":
        return "network namespaces are Linux's"
    if os.geteuid() != 0:
        return "network namespaces need root"
    if not os.access(TUN, os.R_OK | os.W_OK):
        return f"{TUN} cannot be opened"
    if shutil.which("ip") is None:
        return "the command 'ip' is not there: install iproute2"
    try:
        in_thread(lambda: _call("unshare", NEW_MOUNTS | NEW_NETWORK))
    except OSError as error:
        return str(error)
    return ""


def in_thread(function: Callable[[], T]) -> T:
    """Call a function in a thread of its own and return what it returns. What it changes of the
    thread's namespaces goes with the thread; processes it starts begin there."""
    results: list[T] = []
    errors: list[BaseException] = []

    def run() -> None:
        try:
            results.append(function())
        except BaseException as error:
            errors.append(error)

    thread = threading.Thread(target=run)
    thread.start()
    thread.join()
    if errors:
        raise errors[0]
    return results[0]


def new_network(set_up: Callable[[], T]) -> tuple[int, T]:
    """A network namespace (a descriptor of it), and what `set_up` returns when called there."""

    def run() -> tuple[int, T]:
        _call("unshare", NEW_NETWORK)
        made = set_up()
        return os.open("/proc/thread-self/ns/net", os.O_RDONLY | os.O_CLOEXEC), made

    return in_thread(run)


def enter(network: int) -> None:
    """The calling thread, and what it starts from now on, is in that network."""
    _call("setns", network, NEW_NETWORK)


def inside(network: int, function: Callable[[], T]) -> T:
    """Call a function in a network."""

    def run() -> T:
        enter(network)
        return function()

    return in_thread(run)


def own_mounts() -> None:
    """From here on this process and its children have mounts of their own."""
    _call("unshare", NEW_MOUNTS)
    _call("mount", b"none", b"/", None, RECURSIVE | PRIVATE, None)


def mount_memory(where: Path, size: int) -> None:
    """A file system in memory of so many bytes."""
    options = f"size={size},mode=0700".encode()
    _call("mount", b"tmpfs", bytes(where), b"tmpfs", 0, options)


def resize_memory(where: Path, size: int) -> None:
    """Let it hold so many bytes, at least those it holds."""
    _call("mount", b"tmpfs", bytes(where), b"tmpfs", REMOUNT, f"size={size}".encode())
