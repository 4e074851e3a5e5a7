"""Finds how much memory a process can use before the system kills it or refuses it more."""

from __future__ import annotations

import contextlib
import functools
import os
import re
import resource
from collections.abc import Iterator
from pathlib import Path, PurePosixPath

_LIMIT_FILES = {1: ("memory.limit_in_bytes", "memory.stat"), 2: ("memory.max", "memory.high")}
"""By cgroup version. `memory.stat` has the limit of ancestors that a container cannot see, such as
an ECS task. Above `memory.high`, the kernel stalls a process."""

UNTOUCHED_BYTES = 40 << 20
"""What the stacks and the connections of 400 clients map, but do not use."""

_LIMIT = re.compile(r"^(?:hierarchical_memory_limit )?(\d+)$", re.MULTILINE)
_ESCAPE = re.compile(r"\\([0-7]{3})")


def available_bytes(sharers: int = 1, root: Path = Path("/"), *, freed: int = 0) -> int:
    """`sharers` processes divide the machine or container. A resource limit is for each of them.

    `freed` bytes of data have been deleted. They may stay mapped, but new data can reuse them.
    """
    shared = min([*_machine_sizes(root), *_cgroup_limits(root)])
    return min([shared // sharers, *_resource_limits(root, freed)])


def _machine_sizes(root: Path) -> Iterator[int]:
    """The sizes that the system reports. Some versions of lxcfs report 0."""
    yield os.sysconf("SC_PHYS_PAGES") * resource.getpagesize()
    # LXC shows its limit only here. The file is unreadable once its lxcfs has ended.
    with contextlib.suppress(OSError):
        found = re.search(r"^MemTotal: +(\d+) kB", _read(root / "proc/meminfo"), re.MULTILINE)
        if found and int(found[1]):
            yield int(found[1]) << 10


def _cgroup_limits(root: Path) -> Iterator[int]:
    for version, folder in _cgroup_folders(root, _read(root / "proc/self/cgroup")):
        for name in _LIMIT_FILES[version]:
            if found := _LIMIT.search(_read(folder / name)):
                yield int(found[1])


@functools.lru_cache(maxsize=1)
def _cgroup_folders(root: Path, memberships: str) -> list[tuple[int, Path]]:
    """The version and folder of this process's cgroups, and of their visible ancestors."""
    groups: dict[int, PurePosixPath] = {}
    for line in memberships.splitlines():
        controllers, _, path = line.partition(":")[2].partition(":")
        if not controllers or "memory" in controllers.split(","):
            groups[1 if controllers else 2] = PurePosixPath(path)
    folders = []
    for version, top, place in _cgroup_mounts(root):
        if version in groups and groups[version].is_relative_to(top):
            below = groups[version].relative_to(top)
            folders += [(version, root / place[1:] / one) for one in (below, *below.parents)]
    return [found for found in dict.fromkeys(folders) if os.path.isdir(found[1])]


def _cgroup_mounts(root: Path) -> Iterator[tuple[int, str, str]]:
    """The version of each mount, the cgroup at its top, and its place."""
    # A sandbox may not list its mounts.
    yield 2, "/", "/sys/fs/cgroup"
    yield 1, "/", "/sys/fs/cgroup/memory"
    for line in _read(root / "proc/self/mountinfo").splitlines():
        mount, _, system = (part.split(" ") for part in line.partition(" - "))
        if system[0] == "cgroup2" or (system[0] == "cgroup" and "memory" in system[-1].split(",")):
            top, place = (_ESCAPE.sub(lambda code: chr(int(code[1], 8)), one) for one in mount[3:5])
            yield 2 if system[0] == "cgroup2" else 1, top, place


def _resource_limits(root: Path, freed: int) -> Iterator[int]:
    """These also count what is mapped and not resident, such as the stacks of threads."""
    for kind, column in ((resource.RLIMIT_AS, 0), (resource.RLIMIT_DATA, 5)):
        limit = resource.getrlimit(kind)[0]
        if limit != resource.RLIM_INFINITY:
            pages = _read(root / "proc/self/statm").split()
            unused = max(0, int(pages[column]) - int(pages[1])) if pages else 0
            unused *= resource.getpagesize()
            expected = max(unused, UNTOUCHED_BYTES) if pages else 0
            # The heap may have shrunk already, so an eighth stays for the stacks.
            unusable = max(unused - freed, min(expected, limit // 8))
            yield limit - min(unusable, limit // 4)


def _read(path: Path) -> str:
    """Empty if the system does not have the file. Other errors could hide a limit."""
    with contextlib.suppress(FileNotFoundError, PermissionError):
        return path.read_text(encoding="utf-8", errors="surrogateescape").strip()
    return ""
