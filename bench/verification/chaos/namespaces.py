"""Private network and mount namespaces, through system calls that Python 3.11 does not wrap.

They are anonymous, so the kernel removes them however the run ends, even after SIGKILL.
"""

from __future__ import annotations

import ctypes
import os
import shutil
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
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
    """Why namespaces are unavailable, or "" if they are available."""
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
    """Call a function in a new thread. Namespace changes affect only that thread and the processes
    it starts."""
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(function).result()


def new_network(set_up: Callable[[], T]) -> tuple[int, T]:
    """Create a network namespace. Return its descriptor and the result of `set_up` run in it."""

    def run() -> tuple[int, T]:
        _call("unshare", NEW_NETWORK)
        made = set_up()
        return os.open("/proc/thread-self/ns/net", os.O_RDONLY | os.O_CLOEXEC), made

    return in_thread(run)


def enter(network: int) -> None:
    """Move the calling thread and its future children into a network namespace."""
    _call("setns", network, NEW_NETWORK)


def inside(network: int, function: Callable[[], T]) -> T:
    """Call a function in a network namespace."""

    def run() -> T:
        enter(network)
        return function()

    return in_thread(run)


def own_mounts() -> None:
    """Give this process and its children a private mount namespace."""
    _call("unshare", NEW_MOUNTS)
    _call("mount", b"none", b"/", None, RECURSIVE | PRIVATE, None)


def mount_memory(where: Path, size: int) -> None:
    """Mount a tmpfs of `size` bytes."""
    options = f"size={size},mode=0700".encode()
    _call("mount", b"tmpfs", bytes(where), b"tmpfs", 0, options)


def resize_memory(where: Path, size: int) -> None:
    """Resize a tmpfs. `size` must cover its contents."""
    _call("mount", b"tmpfs", bytes(where), b"tmpfs", REMOUNT, f"size={size}".encode())
