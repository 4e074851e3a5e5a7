"""The directory of a local cluster: its nodes, their ports and its lock.

Nodes address each other by port, so the layout is saved in `cluster.json`. An `flock` on
`cluster.lock` lets only one process run them.
"""

from __future__ import annotations

import contextlib
import fcntl
import json
import os
import socket
import time
import weakref
from collections.abc import Sequence
from pathlib import Path
from typing import IO, NamedTuple

from ...bus.timers import monotonic
from ...clients.config.input_files import read_text
from ..config.addresses import HTTP_OFFSET, PEER_OFFSET, PORT, PUBLISH_OFFSET
from ..files import replace_file, version_mismatch
from ..ports import Holder, claim, command_of, held_by, is_free

PLAN_FILE, LOCK_FILE = "cluster.json", "cluster.lock"
PLAN_VERSION = 1
NODES = 3
LOOPBACK = "127.0.0.1"
LOCK_WAIT_S = 0.25
"""`is_held` takes the lock briefly, so wait that out."""


class PlanDiffers(ValueError):
    """The directory's saved layout differs from the requested one."""


class PortInUse(OSError):
    """A node's port is taken; the message names the process."""


class DirectoryInUse(OSError):
    """Another process runs the nodes of the directory; `holder` says which, where known."""

    def __init__(self, directory: Path, holder: Holder | None) -> None:
        who = "another process" if holder is None else str(holder)
        super().__init__(f"{directory} is in use by {who}")
        self.holder = holder


class NodePlan(NamedTuple):
    """A node's name and its client, peer, PUB and HTTP ports on `host`. A removed node stays in the
    layout so that its name is not reused."""

    name: str
    client: int
    peer: int
    publish: int
    http: int
    removed: bool = False
    host: str = LOOPBACK

    @property
    def ports(self) -> tuple[int, int, int, int]:
        return self.client, self.peer, self.publish, self.http

    @property
    def endpoint(self) -> str:
        return f"tcp://{self.host}:{self.client}"

    @property
    def peer_endpoints(self) -> tuple[str, str]:
        """The peer and PUB endpoints."""
        return f"tcp://{self.host}:{self.peer}", f"tcp://{self.host}:{self.publish}"

    @property
    def http_url(self) -> str:
        return f"http://{self.host}:{self.http}"

    @property
    def address(self) -> str:
        """As in `--peers`, without the name."""
        return f"{self.host}:{self.client}:{self.peer}:{self.publish}"


def numbered(nodes: int | None, port: int | None, http_port: int | None = None) -> list[NodePlan]:
    """node1 on `port`, node2 on the next, …; peers on +100, PUB on +200; HTTP on `http_port` …."""
    port = port or PORT
    ports = range(port, port + (nodes or NODES))
    plans = [
        NodePlan(f"node{number}", client, client + PEER_OFFSET, client + PUBLISH_OFFSET, 0)
        for number, client in enumerate(ports, 1)
    ]
    return serving_http(plans, http_port or port + HTTP_OFFSET)


def serving_http(plans: Sequence[NodePlan], http_port: int) -> list[NodePlan]:
    """The same nodes with consecutive HTTP ports from `http_port`; 0 beyond 65535."""
    ports = range(http_port, http_port + len(plans))
    return [
        plan._replace(http=port if port <= 65535 else 0)
        for plan, port in zip(plans, ports, strict=True)
    ]


def peers_option(plans: Sequence[NodePlan]) -> str:
    """The `--peers` of these nodes, without those removed."""
    return ",".join(f"{plan.name}={plan.address}" for plan in plans if not plan.removed)


def node_flags(plans: Sequence[NodePlan], index: int, directory: Path) -> dict[str, str]:
    """The settings that the layout gives a node, by key."""
    plan = plans[index]
    return {
        "name": plan.name,
        "peers": peers_option(plans),
        "bootstrap": "all",
        "data": str(directory.absolute() / plan.name),
        "bind": plan.address,
        "advertise": f"{plan.host}:{plan.client}",
        "http_listen": plan.host,
        "http_port": str(plan.http),
    }


def load_layout(directory: Path) -> list[NodePlan] | None:
    """The saved layout, or None for a new directory. Raises `PlanDiffers` if it is unreadable."""
    path = directory / PLAN_FILE
    if not path.exists():
        return None
    try:
        content = json.loads(read_text(path))
        if "version" not in content or content["version"] == PLAN_VERSION:
            return [_plan(str(name), ports) for name, *ports in content["nodes"]]
    except (ValueError, LookupError, TypeError, OverflowError, RecursionError) as error:
        text = f"{path} cannot be read ({error}); take another directory, or move it away"
        raise PlanDiffers(text) from None
    raise PlanDiffers(version_mismatch(path, content["version"], PLAN_VERSION))


def _plan(name: str, values: Sequence[int | bool]) -> NodePlan:
    """Parse a row: the ports, then an optional removed flag. Early files lack the HTTP port."""
    ports = [int(value) for value in values if not isinstance(value, bool)]
    client, peer, publish, http = (*ports, ports[0] + HTTP_OFFSET)[:4]
    return NodePlan(name, client, peer, publish, http, removed=values[-1] is True)


def save_layout(directory: Path, plans: Sequence[NodePlan]) -> None:
    """Save the layout atomically."""
    nodes = [plan[:6] if plan.removed else plan[:5] for plan in plans]
    replace_file(directory / PLAN_FILE, json.dumps({"version": PLAN_VERSION, "nodes": nodes}))


def check_ports(plans: Sequence[NodePlan]) -> None:
    """Raise `PortInUse` for the first port that is taken or assigned twice."""
    wanted: dict[int, str] = {}
    for plan in plans:
        for port in plan.ports:
            if plan.removed or not port:
                continue
            if port in wanted:
                raise PortInUse(
                    f"port {port} is assigned twice, to {wanted[port]} and {plan.name}; a node uses"
                    f" its port, that + {PEER_OFFSET} and that + {PUBLISH_OFFSET}, and one for HTTP"
                )
            wanted[port] = plan.name
            if not is_free(port):
                raise PortInUse(f"port {port} of {plan.name} is in use by {held_by(port)}")


class PortClaims:
    """Keeps other local clusters off these nodes' ports, also while a node starts or is down.

    Their nodes have the same names, so a client or a peer could not tell them from these.
    """

    def __init__(self) -> None:
        self._marks: dict[int, socket.socket] = {}

    def add(self, plans: Sequence[NodePlan]) -> None:
        """Claim all of their ports, or raise `PortInUse` and claim none."""
        names = {
            port: plan.name
            for plan in plans
            for port in plan.ports
            if port and plan.host == LOOPBACK and not plan.removed and port not in self._marks
        }
        marks: dict[int, socket.socket] = {}
        with contextlib.ExitStack() as undo:
            for port in sorted(names):  # Of two clusters with the same ports, one gets them all.
                if (mark := claim(port)) is None:
                    raise PortInUse(f"port {port} of {names[port]} is another local cluster's")
                marks[port] = undo.enter_context(mark)
            undo.pop_all()
        self._marks.update(marks)

    def release(self) -> None:
        """In a forked child, this leaves the parent's claims in place."""
        while self._marks:
            self._marks.popitem()[1].close()


_held: weakref.WeakSet[DirectoryLock] = weakref.WeakSet()


def _forked() -> None:
    """A forked child must not keep the directory locked after its parent exits."""
    for lock in list(_held):
        lock.release()


os.register_at_fork(after_in_child=_forked)


class DirectoryLock:
    """Held while this process runs the nodes of a directory."""

    def __init__(self, directory: Path) -> None:
        """Raises `DirectoryInUse`."""
        self._pid = os.getpid()
        self._file = open(directory / LOCK_FILE, "a+", encoding="ascii")  # noqa: SIM115
        deadline = monotonic() + LOCK_WAIT_S
        while not _try(self._file, fcntl.LOCK_EX):
            if monotonic() > deadline:
                holder = self._holder()
                self._file.close()
                raise DirectoryInUse(directory, holder)
            time.sleep(0.01)
        _held.add(self)
        self._file.truncate(0)
        self._file.write(str(self._pid))
        self._file.flush()

    def release(self) -> None:
        """Unlock. Idempotent; in a forked child it leaves the parent's lock in place."""
        if not self._file.closed:
            if os.getpid() == self._pid:
                fcntl.flock(self._file, fcntl.LOCK_UN)  # even if a forked child has a copy
            self._file.close()

    def _holder(self) -> Holder | None:
        self._file.seek(0)
        with contextlib.suppress(ValueError):
            pid = int(self._file.read())
            return Holder(pid, command_of(pid))
        return None


def is_held(directory: Path) -> bool:
    """True if a process runs the nodes of the directory."""
    try:
        with open(directory / LOCK_FILE, encoding="ascii") as file:
            return not _try(file, fcntl.LOCK_SH)
    except FileNotFoundError:
        return False


def _try(file: IO[str], kind: int) -> bool:
    try:
        fcntl.flock(file, kind | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True
