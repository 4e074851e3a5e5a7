"""A `LocalCluster` with what an operator can see of it: health, logs, leaders and convergence."""

from __future__ import annotations

import contextlib
import http.client
import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from ....clients.errors import CoterieError
from ....nodes.admin.administration import CLOSE_ENTRIES, Administration
from ....nodes.admin.diagnosis import room
from ....nodes.admin.report import decode_all
from ....nodes.identity import FILE
from ....nodes.local.cluster import LocalCluster
from ....protocols.plugin import CONTROL

WAIT_S = 15.0
"""The timeout of the runner's own requests, which a slow machine must not make fail."""


class ObservedCluster(LocalCluster):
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

    def name(self, index: int) -> str:
        return self._running.plans[index].name

    def running(self, index: int) -> bool:
        return self._running.running(index)

    def exit_code(self, index: int) -> int | None:
        return self._running.exit_code(index)

    def log_tail(self, index: int) -> str:
        return self._running.last_lines(index)

    def log(self, index: int) -> str:
        """The content of the node's log files."""
        paths = [self.home(index).with_suffix(suffix) for suffix in (".log.old", ".log")]
        return "".join(path.read_text(errors="replace") for path in paths if path.exists())

    def count_in_log(self, index: int, words: str) -> int:
        return self.log(index).count(words)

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

    def home(self, index: int) -> Path:
        """The data directory of a node."""
        return self.data_dir / self.name(index)

    def unconverged(self) -> str:
        """Describe what has not converged. Return "" when every node is up and caught up, and no
        group is moving. A move may wait for room."""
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
                waiting = room.waiting_groups(room.problems(decode_all(described)))
                left = cluster.ring().remaining - len(waiting)
                return f"{left} groups move" if left > 0 else ""
        except CoterieError as error:
            return str(error)

    def _incarnation(self, index: int) -> int:
        with contextlib.suppress(FileNotFoundError, ValueError, KeyError):
            return int(json.loads((self.home(index) / FILE).read_text())["incarnation"])
        return 0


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
