"""Membership changes, and the check that placement converges.

In the end each group's voters match the placement table, its leader has reported them, no other
node holds a replica, and the preferred node leads.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence
from typing import Any

from ....nodes.engine.engine import Engine
from ....protocols.errors import Code
from ....protocols.placement.machine import PlacementTable
from ....protocols.placement.messages import (
    AddMember,
    RemoveMember,
    ReportBackup,
    TransferLeadership,
)
from ....protocols.plugin import CONTROL, Failure, Result
from ....protocols.records import VOTERS_MAX
from .checkers.bodies import incomplete_files
from .cluster import Cluster
from .node import SimulatedNode, engines_of
from .node_keys import NodeKeys
from .raw_client import RawClient
from .violation import Violation

NODES_MAX = 6


ADD_US = 2_000_000
"""Lifetime of an AddMember request in log time. After that the operator sends a new one."""


class Operator(RawClient):
    """Sends membership changes and leadership transfers, one at a time."""

    def __init__(
        self, cluster: Cluster, name: str, source: random.Random, keys: NodeKeys | None = None
    ) -> None:
        super().__init__(cluster, name, source)
        self.keys = keys
        self._added_until_us: dict[str, int] = {}

    def add(self, node: str) -> None:
        def done(result: Result) -> None:
            if isinstance(result, Failure):
                if result.code is not Code.STALE_REQUEST:
                    raise Violation(f"{node} may not join: {result.text}")
                self.add(node)

        key = self.keys.for_addition(node) if self.keys else ""
        not_after_us = self._added_until_us[node] = self.log_time_us(CONTROL) + ADD_US
        addition = AddMember(node, node, node, node, key)
        self.request("placement", CONTROL, addition, done, not_after_us)

    def issue_key(self, node: SimulatedNode) -> None:
        """A name that is used again keeps its key while a duplicate of its addition can arrive."""
        expired = self.log_time_us(CONTROL) > self._added_until_us.get(node.name, -1)
        if self.keys and (expired or not node.key):
            self.keys.issue(node)

    def remove(self, node: str, added: int, refused: Callable[[], None]) -> None:
        """Remove a node, or call `refused` if the cluster rejects that."""

        def done(result: Result) -> None:
            if isinstance(result, Failure):
                refused()

        self.request("placement", CONTROL, RemoveMember(node, added), done)

    def transfer_leadership(self, group: int, node: str) -> None:
        """Request a leadership transfer. A refusal is ignored."""
        self.request("placement", group, TransferLeadership(node), lambda result: None)

    def report_backup(self) -> None:
        """As a scheduled backup does."""

        def done(result: Result) -> None:
            if isinstance(result, Failure):
                raise Violation(f"a backup cannot be reported: {result.text}")

        self.request("placement", CONTROL, ReportBackup(int(self.scheduler.now) + 1), done)


class Membership:
    """Adds and removes nodes as an operator would."""

    def __init__(self, cluster: Cluster, operator: Operator, source: random.Random) -> None:
        self.cluster = cluster
        self.operator = operator
        self.random = source
        self.scheduler = cluster.scheduler
        self.wanted = cluster.wanted
        self.unhealed = False
        self.replacing_disks = False
        """While set, no other fault destroys data or changes the membership."""
        self.nodes_min = 1
        self._changed = False
        self._first = tuple(cluster.nodes)
        self._added = len(cluster.nodes)

    # Used by faults

    def add(self) -> str:
        """Add a node, possibly reusing the name of a removed one. Return its name, or ""."""
        if self.operator.busy or self.replacing_disks or len(self.wanted) >= NODES_MAX:
            return ""
        known = self._tables()[0].nodes if self._tables() else {}
        again = [name for name in self.cluster.removed if name not in known]
        if again and self.random.random() < 0.5:
            node = self.cluster.add(self.random.choice(again))
        else:
            self._added += 1
            node = self.cluster.add(f"node{self._added}")
        self._changed = True
        self.operator.issue_key(node)
        self.operator.add(node.name)
        self.scheduler.at(self.scheduler.now + self.random.random() * 2.0, self._start, node)
        return node.name

    def _start(self, node: SimulatedNode) -> None:
        if not node.up and self.cluster.nodes.get(node.name) is node:
            node.start()

    def may_remove(self, name: str) -> bool:
        """One initial node always stays, because clients may know no other."""
        first = [name for name in self.wanted if name in self._first]
        if self.operator.busy or name not in self.wanted or first == [name] or self._lost_a_disk():
            return False
        return len(self.wanted) > self.nodes_min

    def remove(self, preferred: str = "") -> str:
        if not (names := list(filter(self.may_remove, self.wanted))):
            return ""
        name = preferred if preferred in names else self.random.choice(names)
        row = self._tables()[0].nodes.get(name) if self._tables() else None
        if row is None:
            return ""  # its addition is not applied yet
        self._changed = True
        del self.wanted[name]
        self.operator.remove(name, row.added, lambda: self.wanted.setdefault(name))
        return name

    def changing(self) -> bool:
        """Whether an addition or removal is still in progress."""
        self._changed = self._changed and not self.fully_replicated()
        return self._changed

    def _lost_a_disk(self) -> bool:
        """Whether a lost disk is not yet refilled. A removal could then take the last copy."""
        self.unhealed = self.unhealed and not self.fully_replicated()
        return self.unhealed

    def transfer(self) -> str:
        """Transfer the leadership of a random group to a random node."""
        if self.operator.busy:
            return ""
        group = self.random.randrange(self.cluster.scenario.drawn.groups)
        name = self.random.choice(list(self.wanted))
        self.operator.transfer_leadership(group, name)
        return f"group {group} to {name}"

    # Convergence

    def _tables(self) -> list[PlacementTable]:
        """The placement tables of the running nodes, most recent first."""
        engines = engines_of(self.cluster.nodes)
        engines.sort(key=lambda engine: -engine.replicas[CONTROL].applied)
        return [_table(engine) for engine in engines]

    def fully_replicated(self) -> bool:
        """Whether a disk may be lost: all nodes are up, nothing is moving, and every group has a
        committed configuration of at least three voters with their current incarnations."""
        nodes = self.cluster.nodes
        if self.operator.busy or self.replacing_disks or sorted(nodes) != sorted(self.wanted):
            return False
        if any(n.engine is None or n.paused or n.storage.suspect for n in nodes.values()):
            return False
        for node in nodes.values():
            assert node.engine is not None
            table, raft = _table(node.engine), _raft(node.engine)
            if any(incomplete_files(node)):
                return False
            if table.found is None or sorted(table.nodes) != sorted(nodes) or table.remaining():
                return False
            if table.dead or any(row.state != "member" for row in table.nodes.values()):
                return False
            for group in raft.groups.values():
                if not group.configurations or group.configurations[-1][0] > group.commit:
                    return False
                members = group.members.values()
                if any(m.node not in nodes for m in members):
                    return False  # this replica has yet to learn of a removal
                if any(m.incarnation != nodes[m.node].storage.disk.incarnation for m in members):
                    return False
                if group.joint or group.voters < 3 or (group.group and group.voters < len(members)):
                    return False
                if node.rolled_back and group.guard is not None:
                    return False
        for node in nodes.values():
            node.rolled_back = False
        return True

    def lagging(self) -> str:
        """Name a partition whose replicas have applied different indexes, or return ""."""
        for group in range(1, self.cluster.scenario.drawn.groups):
            engines = engines_of(self.cluster.nodes)
            applied = [e.replicas[group].applied for e in engines if group in e.replicas]
            if min(applied) != max(applied):
                return f"group {group}: applied {applied}"
        return ""

    def unplaced(self) -> str:
        """Describe how placement differs from what the operator wants, or return ""."""
        if self.operator.busy:
            return "the operator waits"
        engines = {name: self.cluster.nodes[name].engine for name in self.wanted}
        up = {name: engine for name, engine in engines.items() if engine is not None}
        if len(up) < len(engines):
            return "a node is down"
        first = next(iter(up.values()))
        table, control = _table(first), _raft(first).groups[CONTROL]
        for name in table.nodes:
            if name not in self.wanted and table.nodes[name].state == "joining":
                # A delayed duplicate added the node again after its removal.
                self.operator.remove(name, table.nodes[name].added, lambda: None)
                return f"{name} is to go again"
        if table.found is None or sorted(table.nodes) != sorted(self.wanted):
            return f"members are {sorted(table.nodes)}, not {sorted(self.wanted)}"
        if sorted(control.members) != sorted(self.wanted):
            return f"group 0 has {sorted(control.members)}, not {sorted(self.wanted)}"
        if any(row.state != "member" for row in table.nodes.values()) or table.remaining():
            return f"{table.remaining()} groups have to move; {table.nodes}"
        if table.dead:
            return f"{table.dead} still count as dead"
        if not table.has_zones() and control.voters != min(VOTERS_MAX, len(self.wanted)):
            return f"{control.voters} of {len(self.wanted)} vote in group 0"
        for row in table.groups.values():
            text = self._group_unsettled(row, up)
            if text:
                return f"group {row.group}: {text}"
        return self._leftovers(control.configuration.removed)

    def _group_unsettled(self, row: Any, engines: dict[str, Engine]) -> str:
        holders = [name for name, engine in engines.items() if row.group in engine.replicas]
        if sorted(holders) != sorted(row.nodes):
            return f"{holders} hold it, not {row.nodes}"
        leaders = {engines[name].log.leader(row.group) for name in holders}
        if len(leaders) > 1 or next(iter(leaders))[0] != row.nodes[0]:
            return f"not all follow {row.nodes[0]}: {sorted(map(str, leaders))}"
        expected = tuple(
            (name, self.cluster.nodes[name].storage.disk.incarnation, True)
            for name in sorted(row.nodes)
        )
        raft = _raft(engines[row.nodes[0]])
        members = raft.groups[row.group].members.values()
        found = tuple((m.node, m.incarnation, m.voter) for m in members)
        if found != expected or row.members != expected:
            return f"has {found}, reported {row.members}, not {expected}"
        return ""

    def _leftovers(self, removed: Sequence[tuple[str, int]]) -> str:
        """A removed node must stop by itself if its incarnation was ever recorded."""
        for name, node in list(self.cluster.nodes.items()):
            if name not in self.wanted:
                keys = self.operator.keys
                recorded = (name, node.storage.disk.incarnation) in removed
                if node.up and recorded and (keys is None or keys.can_notice_removal(node)):
                    return f"{name} was not told that it was removed"
                self.cluster.retire(node)
        return ""


def _raft(engine: Engine) -> Any:
    return engine.log


def _table(engine: Engine) -> PlacementTable:
    table = engine.replicas[CONTROL].machines["placement"]
    assert isinstance(table, PlacementTable)
    return table
