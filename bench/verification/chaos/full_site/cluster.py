"""Plain `coterie node` processes, each with a cap on its memory."""

from __future__ import annotations

import re
import tempfile
from pathlib import Path
from typing import Any

from .....nodes.admin.administration import Administration
from .....nodes.local.launcher import NODE, Launcher, NodeNotRunning
from .....nodes.memory.budget import RESERVE_DIVISOR
from .....protocols.limits.catalog import MEMORY, RESERVE_MAX
from ..observed import WAIT_S, ObservedCluster
from . import records

MIB = 1 << 20
REPAIR_AFTER_S = 20

USABLE_SHARE = 0.75
"""A node finds at least this much of its cap available."""

CAP = """
import os, resource, sys
resource.setrlimit(resource.RLIMIT_DATA, (int(sys.argv[1]),) * 2)
os.execv(sys.executable, [sys.executable, "-P", *sys.argv[2:]])
"""
"""Sets the cap, and then becomes the node. A `preexec_fn` is unsafe in a runner with threads."""


class ZonedLauncher(Launcher):
    """Puts the nodes into `zones` zones in turn."""

    zones = 0

    def start(self, index: int) -> None:
        if self.zones:
            self._options = ("--zone", f"zone{index % self.zones + 1}")
        super().start(index)


class CappedCluster(ObservedCluster):
    """A local cluster with the plugin `records`, and a cap on each node's memory.

    A fault has taken the node `down`.
    """

    def __init__(self, nodes: int, zones: int, cap_bytes: int, directory: Path | None) -> None:
        super().__init__(nodes, env={"COTERIE_REPAIR_AFTER": str(REPAIR_AFTER_S)})
        self.down: int | None = None
        self._zones = zones
        self._cap_bytes = cap_bytes
        self._parent = directory

    def ended(self) -> dict[int, str]:
        """The exit status and last log lines of each node that has ended by itself."""
        ended = [index for index in self.indexes if index != self.down and not self.running(index)]
        return {index: self._running.report(index) for index in ended}

    def bring_back(self, index: int) -> None:
        """Start the node that is down, without waiting for it."""
        self._running.start(index)
        self.down = None

    def memory_mib(self, index: int) -> dict[str, int]:
        """A node's `VmHWM` and `VmData`. Empty if it does not run."""
        try:
            status = Path(f"/proc/{self.pid(index)}/status").read_text()
        except (NodeNotRunning, OSError):
            return {}
        sizes = re.findall(r"(VmHWM|VmData):\s*(\d+) kB", status)
        return {name: int(kib) // 1024 for name, kib in sizes}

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

    def memory_ratio(self) -> float:
        """The largest part of its memory limit that a node uses. Its reserve comes on top."""
        return max((used / most for used, most in self._memory_uses()), default=0.0)

    def may_be_exhausted(self) -> bool:
        """Whether a node may have used up its reserve, whose exact size it does not report."""
        least = min(USABLE_SHARE * self._cap_bytes / RESERVE_DIVISOR, RESERVE_MAX)
        return any(used > most + least for used, most in self._memory_uses())

    def _memory_uses(self) -> list[tuple[int, int]]:
        rows = [row for status in self.statuses().values() for row in status["process"]["limits"]]
        return [(row["used"], row["most"]) for row in rows if row["limit"] == MEMORY.name]

    def _new_launch(self) -> Launcher:
        directory = Path(tempfile.mkdtemp(prefix="coterie-chaos-", dir=self._parent))
        plans = [self._next_plan(number) for number in range(1, self._nodes + 1)]
        program = ("-c", CAP, str(self._cap_bytes), *NODE)
        env = {**self._env, "PYTHONPATH": records.install(directory / "plugins")}
        launcher = ZonedLauncher(plans, directory, env=env, remove=True, program=program)
        launcher.zones = self._zones
        return launcher
