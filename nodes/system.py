"""The monotonic clock and this process's resource usage."""

from __future__ import annotations

import contextlib
import ctypes
import resource
import subprocess
import sys
import threading
import time
from functools import partial
from pathlib import Path

DESCRIPTORS = 8_192

THREAD_STACK_BYTES = 2 << 20
LARGE_BLOCK_BYTES = 256 << 10

_CLOCK = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)

_LIBC = ctypes.CDLL(None)
_IS_GLIBC = hasattr(_LIBC, "malloc_trim")
_M_MMAP_THRESHOLD, _M_ARENA_MAX = -3, -8
_STATM_RESIDENT, _STATM_DATA = 1, 5
_PTHREAD_ATTR_LONGS = 16
"""More than a `pthread_attr_t` takes on any architecture."""

monotonic_s = partial(time.clock_gettime, _CLOCK)
"""Seconds, monotonic; on Linux time spent suspended counts too."""


class _HeapInfo(ctypes.Structure):
    """glibc's `struct mallinfo2`."""

    _fields_ = tuple(
        (name, ctypes.c_size_t)
        for name in (
            "arena", "ordblks", "smblks", "hblks", "hblkhd", "usmblks", "fsmblks", "uordblks",
            "fordblks", "keepcost",
        )
    )  # fmt: skip


def resident_bytes() -> int:
    """Current resident memory from /proc, or else the peak from getrusage."""
    return _statm_bytes(_STATM_RESIDENT)


def mapped_bytes() -> int:
    """The data and stacks that are mapped, resident or not. Without /proc, as `resident_bytes`."""
    return _statm_bytes(_STATM_DATA)


def _statm_bytes(column: int) -> int:
    try:
        pages = int(Path("/proc/self/statm").read_text(encoding="ascii").split()[column])
        return pages * resource.getpagesize()
    except (OSError, ValueError):
        return peak_resident_bytes()


def heap_bytes() -> tuple[int, int]:
    """The bytes that `malloc` has handed out, and those that it keeps free. Both are 0 without
    glibc 2.33."""
    if not hasattr(_LIBC, "mallinfo2"):
        return 0, 0
    _LIBC.mallinfo2.restype = _HeapInfo
    info = _LIBC.mallinfo2()
    return info.uordblks + info.hblkhd, info.fordblks


def use_one_heap() -> None:
    """Call it before any thread starts. `malloc_trim` does not shrink the heaps of threads."""
    if _IS_GLIBC:
        _LIBC.mallopt(_M_ARENA_MAX, 1)


def map_large_blocks() -> None:
    """Keep large blocks out of the heap, where they leave holes. Each then costs page faults."""
    if _IS_GLIBC:
        _LIBC.mallopt(_M_MMAP_THRESHOLD, LARGE_BLOCK_BYTES)


def use_small_stacks() -> None:
    """Call it before any thread starts. `ulimit -d` and `-v` count each stack, used or not."""
    threading.stack_size(THREAD_STACK_BYTES)
    if _IS_GLIBC:  # for libzmq's threads
        attributes = (ctypes.c_long * _PTHREAD_ATTR_LONGS)()
        _LIBC.pthread_attr_init(attributes)
        _LIBC.pthread_attr_setstacksize(attributes, ctypes.c_size_t(THREAD_STACK_BYTES))
        _LIBC.pthread_setattr_default_np(attributes)


def release_free_memory() -> None:
    """Return freed memory to the system. By itself, glibc returns only the top of the heap."""
    if _IS_GLIBC:
        _LIBC.malloc_trim(ctypes.c_size_t(0))


def peak_resident_bytes() -> int:
    unit = 1 if sys.platform == "darwin" else 1024
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * unit


def tool_output(*command: str) -> str:
    """Ask a system tool for what Linux has in /proc. Returns "" if the tool fails or is missing."""
    try:
        done = subprocess.run(command, capture_output=True, timeout=5, check=True)
    except (OSError, subprocess.SubprocessError):
        return ""
    return done.stdout.decode(errors="replace").strip()


def processor_s() -> float:
    """CPU time used by this process."""
    usage = resource.getrusage(resource.RUSAGE_SELF)
    return usage.ru_utime + usage.ru_stime


def raise_descriptor_limit() -> None:
    """Raise the soft limit on file descriptors, within the hard limit."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = DESCRIPTORS if hard == resource.RLIM_INFINITY else min(DESCRIPTORS, hard)
    if soft != resource.RLIM_INFINITY and soft < wanted:
        with contextlib.suppress(ValueError, OSError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
