"""Plain `coterie node` processes, with their own key files or a cap on their memory."""

from __future__ import annotations

import contextlib
import re
import secrets
import tempfile
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import msgspec

from .....clients.config import key_files
from .....clients.errors import PermissionDenied
from .....nodes.admin import rotation
from .....nodes.admin.administration import Administration
from .....nodes.local.launcher import NODE, Launcher, NodeNotRunning
from .....nodes.memory.budget import RESERVE_DIVISOR
from .....nodes.memory.machine import UNTOUCHED_BYTES
from .....protocols.limits.catalog import MEMORY, RESERVE_MAX
from .....protocols.users.messages import AddUser, User
from .....protocols.users.rules import hash_token
from ..observed import WAIT_S, ObservedCluster
from ..testbed import Broken

MIB = 1 << 20
NODE_KEY = "node.key"
USER_KEY = "user.key"

USABLE_SHARE = 0.75
"""A node finds at least this much of its cap available."""

CAP = """
import os, resource, sys
resource.setrlimit(resource.RLIMIT_DATA, (int(sys.argv[1]),) * 2)
os.execv(sys.executable, [sys.executable, "-P", *sys.argv[2:]])
"""
"""Sets the cap, and then becomes the node. A `preexec_fn` is unsafe in a runner with threads."""


class Deployment(msgspec.Struct, frozen=True, kw_only=True):
    """The defaults are those of `coterie node`. The nodes' data goes below `directory`."""

    nodes: int
    directory: Path | None = None
    keys: bool = False
    zones: int = 0
    cap_bytes: int = 0
    env: Mapping[str, str] = {}
    install_plugins: Callable[[Path], str] | None = None
    """Installs them into a new directory, and returns the nodes' PYTHONPATH."""


class ZonedLauncher(Launcher):
    """Puts the nodes into `zones` zones in turn."""

    zones = 0

    def start(self, index: int) -> None:
        if self.zones:
            self._options = ("--zone", f"zone{index % self.zones + 1}")
        super().start(index)


class SiteCluster(ObservedCluster):
    """The nodes of a stepwise run. `down` is the one that an event has taken down."""

    def __init__(self, deployment: Deployment) -> None:
        super().__init__(deployment.nodes, keys=deployment.keys, env=deployment.env)
        self.deployment = deployment
        self.down: int | None = None

    @property
    def living(self) -> list[int]:
        return [index for index in self.indexes if index != self.down]

    def ended(self) -> dict[int, str]:
        """The exit status and last log lines of each node that has ended by itself."""
        ended = [index for index in self.living if not self.running(index)]
        return {index: self._running.report(index) for index in ended}

    def bring_back(self, index: int) -> None:
        """Start the node that is down, without waiting for it."""
        self._running.start(index)
        self.down = None

    def administration(self) -> Administration:
        return Administration(self.endpoints, WAIT_S, keys=self.keys)

    def statuses(self) -> dict[str, Any]:
        """The status reports of the nodes that are not down, by name."""
        endpoints = [one for index, one in enumerate(self.endpoints) if index != self.down]
        with Administration(endpoints, WAIT_S) as cluster:
            return dict(cluster.described())

    def holders(self, group: int) -> list[int]:
        """The nodes that report a replica of a group."""
        groups = {name: status["raft"]["groups"] for name, status in self.statuses().items()}
        return [index for index in self.indexes if str(group) in groups.get(self.name(index), ())]

    def segments(self, index: int) -> list[str]:
        """The files of a node's log, oldest first."""
        return sorted(path.name for path in (self.home(index) / "log").glob("*.wal"))

    # Keys

    def add_user(self) -> tuple[str, str]:
        """Return the key file and the HTTP token of a new plain user, or "" without keys."""
        if not self.keys:
            return "", ""
        issued = key_files.load(self.keys).issue("application")
        key_files.save(self.data_dir / USER_KEY, issued)
        token = secrets.token_urlsafe(32)
        rules = ("lock:*:write", "queue:*:write", "cache:*:write")
        user = User(issued.name, rules, False, issued.public, hash_token(token))
        with self.administration() as cluster:
            cluster.change_users(AddUser(user, cluster.users().revision))
        return str(self.data_dir / USER_KEY), token

    def rotate(self, step: str) -> None:
        """As `coterie keys rotate`. The nodes keep their copies until `copy_key`."""
        paths = (self.data_dir / NODE_KEY, Path(self.keys), self.data_dir / USER_KEY)
        before = {path: key_files.load(path) for path in paths}
        for path, after in rotation.rotate(step, before, admin=False).items():
            key_files.save(path, after, replace=True)

    def copy_key(self, index: int) -> None:
        self._running.write_key(index)

    def check_revoked(self, index: int) -> None:
        """Raises `Broken` if a member still accepts the key file of a removed node."""
        if self.keys:
            file = self.data_dir / f"{self.name(index)}.key"
            with (
                contextlib.suppress(PermissionDenied),
                Administration(self.endpoints, WAIT_S, keys=file) as cluster,
            ):
                cluster.users()
                raise Broken(f"the key of {self.name(index)} works after its removal")

    # Memory

    def memory_mib(self, index: int) -> dict[str, int]:
        """A node's `VmHWM` and `VmData`. Empty if it does not run."""
        try:
            status = Path(f"/proc/{self.pid(index)}/status").read_text()
        except (NodeNotRunning, OSError):
            return {}
        sizes = re.findall(r"(VmHWM|VmData):\s*(\d+) kB", status)
        return {name: int(kib) // 1024 for name, kib in sizes}

    def memory_ratio(self) -> float:
        """The largest part of its memory limit that a node uses. Its reserve comes on top."""
        return max((used / most for used, most in self._memory_uses()), default=0.0)

    def may_be_exhausted(self) -> bool:
        """Whether a node may have used up its reserve, whose exact size it does not report."""
        least = min(USABLE_SHARE * self.deployment.cap_bytes / RESERVE_DIVISOR, RESERVE_MAX)
        return any(used > most + least for used, most in self._memory_uses())

    def _memory_uses(self) -> list[tuple[int, int]]:
        rows = [row for status in self.statuses().values() for row in status["process"]["limits"]]
        return [(row["used"], row["most"]) for row in rows if row["limit"] == MEMORY.name]

    # Hooks of LocalCluster

    def _new_launch(self) -> Launcher:
        deployment, env = self.deployment, dict(self._env)
        directory = Path(tempfile.mkdtemp(prefix="coterie-chaos-", dir=deployment.directory))
        plans = [self._next_plan(number) for number in range(1, self._nodes + 1)]
        # The cap also counts mappings that are never touched, which a container's limit does not.
        mapped = deployment.cap_bytes + UNTOUCHED_BYTES
        cap = ("-c", CAP, str(mapped)) if deployment.cap_bytes else ()
        if deployment.install_plugins:
            env["PYTHONPATH"] = deployment.install_plugins(directory / "plugins")
        launcher = ZonedLauncher(plans, directory, env=env, remove=True, program=(*cap, *NODE))
        launcher.zones = deployment.zones
        return launcher
