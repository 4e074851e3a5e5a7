"""Finds free TCP ports, and the process that holds a busy one.

Another program can take a free port before it is bound, so callers must be ready to retry. Ports
are chosen below the ephemeral range (from 32768 on Linux, 49152 on macOS) to make that rare.
"""

from __future__ import annotations

import errno
import os
import random
import socket
import sys
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from ..bus.connections.loop_socket import AddressInUse, BindFailed
from .system import tool_output

if TYPE_CHECKING:
    from .config.configuration import NodeConfiguration

LOWEST, HIGHEST = 15_000, 32_000
BACKLOG = 1_024
LISTEN = "0A"
"""The state of a listening socket in /proc/net/tcp."""


class NoFreePort(OSError):
    """Not enough free ports were found."""


class Holder(NamedTuple):
    """A process and its command line."""

    pid: int
    command: str

    def __str__(self) -> str:
        return f"process {self.pid} ({self.command})"


def is_free(port: int, host: str = "127.0.0.1") -> bool:
    """Whether the port can be bound now."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    with socket.socket(family, socket.SOCK_STREAM) as probe:
        # Like ZeroMQ, ignore connections in TIME_WAIT.
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((host, port))
        except OSError:
            return False
    return True


def claim(port: int) -> socket.socket | None:
    """Mark a port as a local cluster's until the result is closed. None if another has marked it.

    The mark is a second address that only one process can bind, so the node can still bind the
    port. Linux has names for that. Elsewhere it is the UDP port of the same number.
    """
    has_names = sys.platform == "linux"
    mark = socket.socket(socket.AF_UNIX if has_names else socket.AF_INET, socket.SOCK_DGRAM)
    try:
        mark.bind(f"\0coterie-port-{port}" if has_names else ("127.0.0.1", port))
    except OSError as error:
        mark.close()
        if error.errno != errno.EADDRINUSE:
            raise
        return None
    return mark


def _is_claimed(port: int) -> bool:
    if (mark := claim(port)) is not None:
        mark.close()
    return mark is None


def http_socket(configuration: NodeConfiguration) -> socket.socket | None:
    """The node's listening HTTP socket, or None if HTTP is disabled. Raises `BindFailed`."""
    host, port = configuration.http_listen, configuration.http_port
    if not port:
        return None
    address = host.strip("[]")
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    try:
        both = address == "::" and socket.has_dualstack_ipv6()  # as ZeroMQ does
        return socket.create_server(
            (address, port), family=family, backlog=BACKLOG, dualstack_ipv6=both
        )
    except OSError as error:
        endpoint = f"http://{host}:{port}"
        if error.errno == errno.EADDRINUSE:
            raise AddressInUse(endpoint) from error
        raise BindFailed(endpoint, error.strerror or str(error)) from error


def find_free(count: int) -> list[int]:
    """`count` different free ports of the loopback address. Raises `NoFreePort`."""
    found: list[int] = []
    source = random.Random()
    for _ in range(100 * count):
        port = source.randrange(LOWEST, HIGHEST)
        if port not in found and is_free(port) and not _is_claimed(port):
            found.append(port)
        if len(found) == count:
            return found
    raise NoFreePort(f"fewer than {count} free ports between {LOWEST} and {HIGHEST}")


def command_of(pid: int) -> str:
    """The command line of a process, cut to 120 characters; "?" where it cannot be read."""
    try:
        words = Path(f"/proc/{pid}/cmdline").read_bytes().rstrip(b"\0").split(b"\0")
        text = b" ".join(words).decode(errors="replace")
    except OSError:
        text = tool_output("ps", "-ww", "-o", "command=", "-p", str(pid)) or "?"
    return text if len(text) <= 120 else text[:119] + "…"


def holder(port: int) -> Holder | None:
    """The process listening on a TCP port; None if there is none or it is not visible."""
    if not Path("/proc/net/tcp").exists():
        pids = tool_output("lsof", "-nP", "-t", f"-iTCP:{port}", "-sTCP:LISTEN").split()
        return Holder(int(pids[0]), command_of(int(pids[0]))) if pids else None
    inodes = _listening_inodes(port)
    if not inodes:
        return None
    wanted = {f"socket:[{inode}]" for inode in inodes}
    for directory in Path("/proc").glob("[0-9]*"):
        try:
            for descriptor in (directory / "fd").iterdir():
                if os.readlink(descriptor) in wanted:
                    return Holder(int(directory.name), command_of(int(directory.name)))
        except OSError:
            continue  # it exited, or belongs to another user
    return None


def held_by(port: int) -> str:
    """Describe the process listening on a TCP port."""
    return str(holder(port) or "another process, which this user may not see")


def _listening_inodes(port: int) -> list[str]:
    inodes = []
    for table in ("/proc/net/tcp", "/proc/net/tcp6"):
        try:
            lines = Path(table).read_text(encoding="ascii").splitlines()[1:]
        except OSError:
            continue
        for line in lines:
            fields = line.split()
            if fields[3] == LISTEN and int(fields[1].rpartition(":")[2], 16) == port:
                inodes.append(fields[9])
    return inodes
