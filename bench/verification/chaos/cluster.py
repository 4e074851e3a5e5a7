"""A `LocalCluster` whose nodes get their own network namespace and file system where possible.

The nodes run production code, except that their disks track unsynced writes.
"""

from __future__ import annotations

import contextlib
import shutil
import sys
import tempfile
import threading
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from ....clients.errors import CoterieError, Unavailable
from ....nodes.admin.administration import Administration
from ....nodes.local.cluster import START_WAIT_S, LocalCluster
from ....nodes.local.launcher import Launcher, environment
from ....nodes.local.layout import NodePlan
from . import node, release
from .mix import Mix
from .namespaces import enter, inside, missing, mount_memory, own_mounts, resize_memory
from .network import Host, Network, mount_point
from .observed import ObservedCluster

PORT, PEER_PORT, PUBLISH_PORT, HTTP_PORT = 7001, 7101, 7201, 8001
ALL_DISKS_BYTES = 4 << 30
DISK_BYTES = 160 << 20
SEGMENT_BYTES = 1 << 20
"""Small, so that compaction and snapshots are frequent."""

RUNNER = "runner"
RELEASE = "release"
START_WAITS = 4
"""A node gets this many of `LocalCluster`'s start-up timeouts, since the machine may be slow."""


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
        self._old_program: tuple[str, ...]
        if mix.release:
            release.install(mix.release, self.directory / RELEASE)
            self._old_program = release.node_program(self.directory / RELEASE)
        else:
            self._old_program = (*self._new_program, node.SUPPORTS, str(mix.first_version))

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


class ChaosCluster(ObservedCluster):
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

    @property
    def client_release(self) -> Path | None:
        """The import path of the release that clients must run until the upgrade is finished."""
        return self.data_dir / RELEASE if self.mix.release and self.old else None

    def upgrade(self, index: int) -> None:
        """Let the node run this checkout from its next start on."""
        self._old.discard(index)

    @property
    def crowded(self) -> bool:
        """Whether the cluster has grown by two nodes, the limit for one machine."""
        return len(self.indexes) >= self._count + 2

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
