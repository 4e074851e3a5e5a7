"""Finds how much memory a process can use before the system kills it or refuses it more."""

from __future__ import annotations

import contextlib
import functools
import os
import resource
from collections.abc import Iterator
from pathlib import Path, PurePosixPath


def available_bytes(sharers: int = 1, root: Path = Path("/")) -> int:
    """`sharers` processes divide the machine or container. A resource limit is for each of them."""
    machine = os.sysconf("SC_PHYS_PAGES") * resource.getpagesize()
    texts = [_read(path) for path in _cgroup_files(root)]
    shared = min([machine, *(int(text) for text in texts if text.isdigit())])
    return min([shared // sharers, *_resource_limits(root)])


@functools.cache
def _cgroup_files(root: Path) -> list[Path]:
    """The limits of this process's cgroup and its ancestors. A container's is at the top."""
    files = []
    for line in _read(root / "proc/self/cgroup").splitlines():
        controllers, _, path = line.partition(":")[2].partition(":")
        group = PurePosixPath(path.lstrip("/"))
        for folder in (group, *group.parents):
            if not controllers:  # version 2, which stalls a process above memory.high
                files += [folder / "memory.max", folder / "memory.high"]
            elif "memory" in controllers.split(","):
                files.append("memory" / folder / "memory.limit_in_bytes")
    return [found for file in files if os.path.exists(found := root / "sys/fs/cgroup" / file)]


def _resource_limits(root: Path) -> Iterator[int]:
    """These also count what is mapped and not resident, such as the stacks of threads."""
    for kind, column in ((resource.RLIMIT_AS, 0), (resource.RLIMIT_DATA, 5)):
        limit = resource.getrlimit(kind)[0]
        if limit != resource.RLIM_INFINITY:
            pages = _read(root / "proc/self/statm").split()
            unused = max(0, int(pages[column]) - int(pages[1])) if pages else 0
            yield limit - min(unused * resource.getpagesize(), limit // 4)


def _read(path: Path) -> str:
    """Empty if the system does not have the file. Other errors could hide a limit."""
    with contextlib.suppress(FileNotFoundError, PermissionError):
        return path.read_text(encoding="utf-8", errors="surrogateescape").strip()
    return ""
