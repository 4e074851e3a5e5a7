"""A `LocalCluster` whose nodes get their own network namespace and file system where possible.

The nodes run production code, except that their disks track unsynced writes.
"""

from __future__ import annotations

import contextlib
import http.client
import json
import shutil
import sys
import tempfile
import threading
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from ....clients.errors import CoterieError, Unavailable
from ....nodes.admin.administration import CLOSE_ENTRIES, Administration
from ....nodes.identity import FILE
from ....nodes.local.cluster import START_WAIT_S, LocalCluster
from ....nodes.local.launcher import Launcher, environment
from ....nodes.local.layout import NodePlan
from ....protocols.plugin import CONTROL
from . import node, release
from .mix import Mix
from .namespaces import enter, inside, missing, mount_memory, own_mounts, resize_memory
from .network import Host, Network, mount_point

PORT, PEER_PORT, PUBLISH_PORT, HTTP_PORT = 7001, 7101, 7201, 8001
ALL_DISKS_BYTES = 4 << 30
DISK_BYTES = 160 << 20
SEGMENT_BYTES = 1 << 20
"""Small, so that compaction and snapshots are frequent."""

RUNNER = "runner"
START_WAITS = 4
"""A node gets this many of `LocalCluster`'s start-up timeouts, since the machine may be slow."""

WAIT_S = 15.0
"""The timeout of the runner's own requests, which a slow machine must not make fail."""


class Sandbox:
    """A private network and tmpfs disks, if this process has the privileges.

    Otherwise `network` is None and nodes share the loopback; if `disks` is False they share
    `directory`. No mount hides a path in `needed`. Create it before starting any thread.
    """

    def __init__(self, directory: Path | None = None, needed: Sequence[Path] = ()) -> None:
        self.missing = missing()
        self.network: Network | None = None
        self.disks = False
        if not self.missing:
            own_mounts()
            if directory is None:
                self.disks = True
                own = [Path(sys.prefix), Path(node.__file__), Path.cwd(), Path.home()]
                directory = mount_point([*own, *map(Path, sys.path), *needed])
                mount_memory(directory, ALL_DISKS_BYTES)
            self.network = Network(environment(None))
            enter(self.network.add(RUNNER).namespace)
        self.directory = directory or Path(tempfile.gettempdir())

    def host(self, name: str) -> Host | None:
        return self.network.add(name) if self.network is not None else None

    def close(self) -> None:
        if self.network is not None:
            self.network.close()


class ChaosLaunch(Launcher):
    """Starts each node on its own host and disk. Those in `old` are not upgraded yet."""

    def __init__(
        self, sandbox: Sandbox, mix: Mix, old: set[int], *arguments: Any, **keywords: Any
    ) -> None:
        super().__init__(*arguments, remove=True, **keywords)
        self._sandbox = sandbox
        self._old = old
        self._starting = threading.Lock()
        self._new_program = ("-m", node.__name__)
        self._old_program = (
            release.program(Path(mix.release), self.directory / "release")
            if mix.release
            else (*self._new_program, node.SUPPORTS, str(mix.first_version))
        )

    def start(self, index: int) -> None:
        name = self.plans[index].name
        home = self.directory / name
        if self._sandbox.disks and not home.is_mount():
            home.mkdir()
            mount_memory(home, DISK_BYTES)
        host = self._sandbox.host(name)
        with self._starting:
            self._program = self._old_program if index in self._old else self._new_program
            if host is None:
                super().start(index)
            else:
                inside(host.namespace, lambda: super(ChaosLaunch, self).start(index))


class ChaosCluster(LocalCluster):
    """A `LocalCluster` with disk faults and upgrades."""

    def __init__(
        self, sandbox: Sandbox, nodes: int, mix: Mix, store: str, env: Mapping[str, str]
    ) -> None:
        own = {"COTERIE_SEGMENT_BYTES": str(SEGMENT_BYTES), **mix.node_timeouts()}
        own |= mix.node_limits()
        super().__init__(nodes, store=store, env={**own, **env}, keys=mix.keys)
        self.sandbox = sandbox
        self.mix = mix
        self._count = nodes
        self._old = set(range(nodes)) if mix.upgrades else set()

    @property
    def old(self) -> list[int]:
        """The nodes that are not upgraded yet."""
        return [index for index in self.indexes if index in self._old]

    def upgrade(self, index: int) -> None:
        """Let the node run this checkout from its next start on."""
        self._old.discard(index)

    def version(self) -> int:
        """The highest cluster version in force at a node, or 0 if none responds."""
        with Administration(self.endpoints, keys=self.keys) as cluster:
            statuses = cluster.described().values()
        return max((status["raft"].get("cluster_version", 1) for status in statuses), default=0)

    def queue_bytes(self) -> tuple[int, int]:
        """What one copy of all queues takes in memory and on disk."""
        with Administration(self.endpoints, WAIT_S, keys=self.keys) as cluster:
            statuses = cluster.described().values()
        queues = [queue for status in statuses for queue in status["queue"]["queues"].values()]
        memory, disk = (sum(q.get(f"{key}_bytes", 0) for q in queues) for key in ("memory", "disk"))
        return memory, disk

    @property
    def indexes(self) -> list[int]:
        """The nodes that have not been removed."""
        return self._running.indexes

    @property
    def crowded(self) -> bool:
        """Whether the cluster has grown by two nodes, the limit for one machine."""
        return len(self.indexes) >= self._count + 2

    def name(self, index: int) -> str:
        return self._running.plans[index].name

    def running(self, index: int) -> bool:
        return self._running.running(index)

    def exit_code(self, index: int) -> int | None:
        return self._running.exit_code(index)

    def log_tail(self, index: int) -> str:
        return self._running.last_lines(index)

    def count_in_log(self, index: int, words: str) -> int:
        """Count the occurrences of a text in the node's log files."""
        paths = [self.home(index).with_suffix(suffix) for suffix in (".log.old", ".log")]
        return sum(path.read_text(errors="replace").count(words) for path in paths if path.exists())

    def leads(self) -> int | None:
        """The leader of group 0, if there is one."""
        with (
            contextlib.suppress(CoterieError),
            Administration(self.endpoints, keys=self.keys) as cluster,
        ):
            found = cluster.leader(CONTROL)
            return next((index for index in self.indexes if self.name(index) == found), None)
        return None

    def transfer(self, group: int, index: int) -> bool:
        """Start a leadership transfer to a node. False if it was refused."""
        try:
            with Administration(self.endpoints, WAIT_S, keys=self.keys) as cluster:
                cluster.transfer_leadership(group, self.name(index))
        except CoterieError:
            return False
        return True

    def wipe(self, index: int) -> None:
        """Give a stopped node an empty disk."""
        home = self.home(index)
        for path in home.iterdir():
            shutil.rmtree(path) if path.is_dir() else path.unlink()
        for notes in home.parent.glob(f"{home.name}.*.unsynced"):
            notes.unlink()

    def copy_directory(self, index: int, to: Path) -> None:
        """Copy the data directory of a stopped node."""
        shutil.copytree(self.home(index), to, dirs_exist_ok=True)

    def restore_directory(self, index: int, copy: Path) -> None:
        self.wipe(index)
        shutil.copytree(copy, self.home(index), dirs_exist_ok=True)

    def unhealthy(self, index: int) -> str:
        """Return "" if the node's `/health` is 200, else the response or the error."""
        address = self._running.plans[index].http_url.removeprefix("http://")
        try:
            connection = http.client.HTTPConnection(address, timeout=WAIT_S)
            with contextlib.closing(connection):
                connection.request("GET", "/health")
                response = connection.getresponse()
                body = response.read().decode()
        except (OSError, http.client.HTTPException) as error:
            return f"{self.name(index)}: {error!r}"
        return "" if response.status == 200 else f"{self.name(index)}: {response.status} {body}"

    def positions(self, without: int) -> dict[str, list[tuple[int, int]]] | None:
        """(applied index, last index) of the other nodes' replicas, by group. None unless all of
        those nodes respond."""
        others = [self._running.plans[i].endpoint for i in self.indexes if i != without]
        with (
            contextlib.suppress(CoterieError),
            Administration(others, 1.0, keys=self.keys) as cluster,
        ):
            described = cluster.described()
            found: dict[str, list[tuple[int, int]]] = {}
            for status in described.values():
                for number, group in status["raft"]["groups"].items():
                    found.setdefault(number, []).append((group["applied"], group["last_index"]))
            if len(described) == len(others):
                return found
        return None

    def fill(self, index: int) -> None:
        """Shrink the node's disk until it is full."""
        home = self.home(index)
        usage = shutil.disk_usage(home)
        resize_memory(home, usage.used + 4096)

    def drain(self, index: int) -> None:
        """Restore the size of the node's disk."""
        resize_memory(self.home(index), DISK_BYTES)

    def home(self, index: int) -> Path:
        """The data directory of a node."""
        return self.data_dir / self.name(index)

    def unconverged(self) -> str:
        """Describe what has not converged. Return "" when every node is up and caught up, and no
        group is moving."""
        plans = {self.name(index): index for index in self.indexes}
        down = [name for name, index in plans.items() if not self.running(index)]
        if down:
            return f"{', '.join(down)} does not run"
        try:
            with Administration(self.endpoints, WAIT_S, keys=self.keys) as cluster:
                described = cluster.described()
                silent = sorted(set(plans) - set(described))
                if silent:
                    return f"{', '.join(silent)} does not answer"
                incarnations = {name: self._incarnation(index) for name, index in plans.items()}
                found = _behind(described, incarnations)
                if found:
                    return found
                left = cluster.ring().remaining
                return f"{left} groups move" if left else ""
        except CoterieError as error:
            return str(error)

    def _incarnation(self, index: int) -> int:
        with contextlib.suppress(FileNotFoundError, ValueError, KeyError):
            return int(json.loads((self.home(index) / FILE).read_text())["incarnation"])
        return 0

    # Hooks of LocalCluster

    def _next_plan(self, number: int) -> NodePlan:
        name = f"node{number}"
        host = self.sandbox.host(name)
        if host is None:
            return super()._next_plan(number)
        return NodePlan(name, PORT, PEER_PORT, PUBLISH_PORT, HTTP_PORT, host=host.address)

    def _await_start(self, launch: Launcher, deadline: float) -> None:
        super()._await_start(launch, deadline + (START_WAITS - 1) * START_WAIT_S)

    @staticmethod
    def _await_response(launch: Launcher, index: int) -> None:
        for _ in range(START_WAITS - 1):
            with contextlib.suppress(Unavailable):
                return LocalCluster._await_response(launch, index)
        LocalCluster._await_response(launch, index)

    def _new_launch(self) -> Launcher:
        directory = Path(tempfile.mkdtemp(prefix="coterie-chaos-", dir=self.sandbox.directory))
        plans = [self._next_plan(number) for number in range(1, self._count + 1)]
        options = [] if self.sandbox.network is None else ["--insecure"]  # with keys: plain HTTP
        return ChaosLaunch(
            self.sandbox, self.mix, self._old, plans, directory, options=options, env=self._env
        )


def _behind(described: Mapping[str, Mapping[str, Any]], incarnations: Mapping[str, int]) -> str:
    """Describe a group without a leader, a missing member or a lagging one, or return ""."""
    groups = {name: status["raft"]["groups"] for name, status in described.items()}
    for number in sorted({number for own in groups.values() for number in own}, key=int):
        leads = [own[number] for own in groups.values() if number in own]
        leader = max(leads, key=lambda own: (own["term"], own["role"] == "leader"))
        if leader["role"] != "leader":
            return f"group {number} has no leader"
        members = {member["node"]: member for member in leader["members"]}
        if number == str(CONTROL) and members.keys() != incarnations.keys():
            return f"group {number} has the members {', '.join(sorted(members))}"
        for name, member in members.items():
            if member["incarnation"] != incarnations.get(name):
                return f"group {number} still has another {name}"
            own = groups.get(name, {}).get(number)
            if own is None or own["applied"] + CLOSE_ENTRIES < leader["commit"]:
                return f"{name} does not follow in group {number}"
            if own.get("missing_bodies"):
                return f"{name} lacks body files in group {number}"
    return ""
