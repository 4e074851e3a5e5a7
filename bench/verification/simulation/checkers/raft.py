"""Checks Raft's safety properties (Ongaro's thesis, figure 3.2) after every turn.

The checker does not trust Raft's own state. It rebuilds a shadow of each log from the records that
the node wrote and compares the shadows.

- Election safety: at most one leader per group and term. See also `elections.py`.
- Log matching: entries with the same index and term have the same predecessors.
- Leader completeness: a leader holds every entry committed in an earlier term.
- Commitment: an entry is applied only when it, and an entry of the leader's term at or after it,
  are on a majority of disks (paper §5.4.2).
- State machine safety: all nodes have the same entry and state at each applied index.
- Durability: recovery returns everything reported durable, and at most one more batch.
- Term, applied index, log time and operation number never decrease.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Mapping, Sequence
from copy import copy
from typing import Any

import msgspec

from .....nodes.engine.engine import Effects, Engine
from .....protocols.plugin_hosting.replica_plugins import plugins_of
from .....protocols.records import (
    DropRecord,
    EntryRecord,
    GroupId,
    GroupState,
    Record,
    SnapshotRecord,
    StateRecord,
)
from .....protocols.replica.replica import Replica
from .....protocols.versions import stage_of
from ..counter import Visitor
from ..node import SimulatedNode, is_loaded
from ..violation import Violation
from .cut import CutChecker
from .elections import ElectionChecker, electorates, is_quorum
from .real_time import RealTimeChecker
from .shadow import Shadow, Slot, shadow_of

CHECKPOINT = 16
"""States are compared when the applied index is a multiple of this."""


def _same(ours: Mapping[GroupId, Shadow], theirs: Mapping[GroupId, Shadow]) -> bool:
    return ours.keys() == theirs.keys() and all(ours[g].same(theirs[g]) for g in ours)


class NodeView(msgspec.Struct):
    """Observations of one node since it started. `written` covers all submitted records and `kept`
    only those reported durable."""

    written: dict[GroupId, Shadow]
    kept: dict[GroupId, Shadow]
    applied: dict[GroupId, int]
    moments: dict[GroupId, tuple[int, int]]
    checked: dict[GroupId, int]
    damaged: dict[GroupId, int]


class RaftChecker:
    """Observes all nodes and raises `Violation`."""

    def __init__(self, nodes: Mapping[str, SimulatedNode]) -> None:
        self._nodes = nodes
        self.counts = dict.fromkeys(("taken", "installed", "resumed", "compared"), 0)
        self.leaders: dict[tuple[GroupId, int], str] = {}
        self.committed: dict[GroupId, list[tuple[Slot, int]]] = {}
        self.elections = 0
        self.rollbacks_reported = 0
        self.real_time = RealTimeChecker()
        self.cuts = CutChecker(self.committed)
        self.check_every = 16
        self.on_effects: Callable[[Effects], None] = lambda _: None
        self._turns = 0
        self._serving_cluster = 0
        self._rollbacks = False
        self._before: dict[tuple[GroupId, int, int], bytes] = {}
        self._elections = ElectionChecker()
        self.moments: dict[tuple[GroupId, int], tuple[int, int]] = {}
        self._states: dict[tuple[GroupId, int, str], bytes] = {}
        self.unruly_lives: list[int] = []
        """After these numbers of removals, the visitor's replicas may differ."""
        self._views: dict[str, NodeView] = {}
        self._replaced: list[tuple[str, dict[GroupId, Shadow]]] = []

    # The `Observer` interface

    def recovered(self, node: SimulatedNode, groups: Mapping[GroupId, GroupState]) -> None:
        """A node starts with this recovered state."""
        found = {g: shadow_of(g, state, self.committed) for g, state in groups.items()}
        view = self._views.get(node.name)
        if view is None and node.rolled_back:
            self._elections.rolled_back(node.name, groups)
        if view is not None and not _same(found, view.kept):
            # The batch in flight may have survived, but only as a whole.
            for record in node.storage.in_flight:
                view.kept.setdefault(record.group, Shadow()).put(record, self.committed)
            if not node.storage.in_flight or not _same(found, view.kept):
                raise Violation(f"the disk of {node.name} gave back another log than it was given")
        kept = {g: shadow_of(g, state, self.committed) for g, state in groups.items()}
        self._views[node.name] = NodeView(found, kept, {}, {}, {}, {})

    def stopping(self, engine: Engine) -> None:
        """Add up the counters of an engine that is about to stop."""
        raft: Any = engine.log
        for of in (raft.snapshots, raft.digests):
            for name in self.counts:
                self.counts[name] += getattr(of, name, 0)

    def wiped(self, node: SimulatedNode) -> None:
        self._rollbacks |= node.rolled_back
        if node.name in self._views:  # or else it has never started on these disks
            # Its earlier acknowledgements still count towards commitment.
            self._replaced.append((node.name, self._views.pop(node.name).kept))

    def durable(self, node: SimulatedNode, records: Sequence[Record]) -> None:
        """These records are about to be reported durable."""
        kept = self._views[node.name].kept
        for record in records:
            shadow = kept.get(record.group)
            if shadow is None:
                shadow = kept[record.group] = Shadow()
            if isinstance(record, DropRecord):
                # Its earlier acknowledgements still count towards commitment.
                self._replaced.append((node.name, {record.group: copy(shadow)}))
            shadow.put(record, self.committed)
            if isinstance(record, StateRecord) and record.vote:
                self._elections.voted(node, record.group, record.term, record.vote)

    def on_turn_end(self, node: SimulatedNode, effects: Effects) -> None:
        """A turn has ended and its effects are not yet carried out."""
        engine = node.engine
        assert engine is not None
        view = self._views[node.name]
        self.on_effects(effects)
        self._check_one_cluster(node, engine)
        if effects.records:
            for record in effects.records:
                self._write(node, view, record)
                if isinstance(record, EntryRecord):
                    self.real_time.written(node.scheduler.now, record)
        for (to, plugin), messages in effects.messages.items():
            if plugin == "raft":
                self._elections.sent(node, to, messages)
        for event, reason in effects.warnings:
            self.rollbacks_reported += event == "rollback"
            if event == "rollback" and not self._rollbacks:
                raise Violation(f"{node.name} reports a rollback that never happened: {reason}")
        for group, leader, term in effects.led:
            if leader is not None:
                self._lead(node, view, group, leader, term)
        applied = view.applied
        for group, replica in engine.replicas.items():
            if replica.applied != applied.get(group, 0):
                self._apply(node, view, group, replica)
        self.cuts.on_turn_end(node, effects)
        self._turns += 1
        if self._turns % self.check_every == 0:
            self._check(node, view, engine)

    def _check(self, node: SimulatedNode, view: NodeView, engine: Engine) -> None:
        """Run the components' own assertions, skipping replicas that have not changed."""
        engine.log.check()
        self._elections.check_quorum(node)
        for group, replica in engine.replicas.items():
            if replica.applied != view.checked.get(group) and is_loaded(engine, group):
                view.checked[group] = replica.applied
                replica.check()
            leader, term = engine.log.leader(group)
            if leader is not None:
                self._lead(node, view, group, leader, term)
        raft: Any = engine.log
        if raft.snapshots.damaged != view.damaged:
            view.damaged = dict(raft.snapshots.damaged)
            if not any(each.storage.suspect for each in self._nodes.values()):
                raise Violation(f"{node.name}: a snapshot came damaged, or made another state")

    # The invariants

    def _check_one_cluster(self, node: SimulatedNode, engine: Engine) -> None:
        """Once a cluster has had a leader, no node creates another."""
        raft: Any = engine.log
        if not self._serving_cluster:
            self._serving_cluster = raft.cluster if node.leads() else 0
        elif raft.joining not in (0, self._serving_cluster):
            raise Violation(f"{node.name} creates a second cluster")

    def _write(self, node: SimulatedNode, view: NodeView, record: Record) -> None:
        group = record.group
        shadow = view.written.get(group)
        if shadow is None:
            shadow = view.written[group] = Shadow()
        if isinstance(record, EntryRecord):
            entry = record.entry
            shadow.append(record)
            slot, applied = shadow.slots[-1], view.applied.get(group, 0)
            # Rewriting the same entry is allowed: the WAL does so to free its oldest segment.
            if entry.index <= applied and slot != self.committed[group][entry.index - 1][0]:
                raise Violation(f"{node.name} overwrites applied entry {entry.index} of {group}")
            key = (group, entry.index, entry.term)
            if self._before.setdefault(key, slot.chain) != slot.chain:
                raise Violation(f"log matching: entry {key} of {node.name} differs from another's")
            return
        if isinstance(record, SnapshotRecord):
            shadow.put(record, self.committed)
            return
        if isinstance(record, DropRecord):
            shadow.put(record, self.committed)
            view.applied.pop(group, None)
            view.moments.pop(group, None)
            return
        if record.term < shadow.term:
            raise Violation(f"{node.name}: term {record.term} after {shadow.term} in {group}")
        if record.term == shadow.term and shadow.vote not in ("", record.vote):
            raise Violation(f"{node.name} changes its vote in term {record.term} of group {group}")
        if record.vote == node.name and record.term > shadow.term:
            self._elections.campaigned(node, record)
        shadow.put(record, self.committed)

    def _lead(
        self, node: SimulatedNode, view: NodeView, group: GroupId, leader: str, term: int
    ) -> None:
        known = self.leaders.get((group, term))
        if known is None:
            self.leaders[group, term] = leader
            if leader == node.name:
                node.led_since_s[group] = node.ran_s
                self.elections += 1
                self._complete(node, view, group, term)
        elif known != leader:
            raise Violation(f"two leaders of group {group} in term {term}: {known} and {leader}")

    def _complete(self, node: SimulatedNode, view: NodeView, group: GroupId, term: int) -> None:
        """Every entry committed in an earlier term is in the log of the new leader."""
        committed = self.committed.get(group, ())
        last = len(committed)
        while last and committed[last - 1][1] >= term:
            last -= 1
        if not last:
            return
        if not view.written[group].holds(last, committed[last - 1][0]):
            raise Violation(
                f"{node.name} leads group {group} in term {term} without entry {last}, which was"
                f" committed by term {committed[last - 1][1]}"
            )

    def _apply(self, node: SimulatedNode, view: NodeView, group: GroupId, replica: Any) -> None:
        applied, last = replica.applied, view.applied.get(group, 0)
        if applied < last:
            raise Violation(f"{node.name}: applied {applied} after {last} in group {group}")
        committed = self.committed.setdefault(group, [])
        shadow = view.written[group]
        if applied > shadow.last:
            raise Violation(f"{node.name} applied {applied} of {shadow.last} entries")
        new = applied > len(committed)
        for index in range(max(last, shadow.base), applied):
            slot = shadow.slots[index - shadow.base]
            if index == len(committed):
                committed.append((slot, max(shadow.term, slot.term)))
            elif committed[index][0] != slot:
                raise Violation(f"{node.name} applies another entry {index + 1} in group {group}")
        view.applied[group] = applied
        if new and node.leads(group):
            self._committed(node, group, shadow)
        moment = (replica.number, replica.time_us)
        before = view.moments.get(group, (0, 0))
        if moment[0] < before[0] or moment[1] < before[1]:
            raise Violation(f"{node.name}: number, time {moment} after {before} in group {group}")
        view.moments[group] = moment
        if self.moments.setdefault((group, applied), moment) != moment:
            raise Violation(f"{node.name}: number, time {moment} at entry {applied} of {group}")
        assert node.engine is not None
        if applied % CHECKPOINT == 0 and is_loaded(node.engine, group):
            self.compare_state(node, group)

    def _committed(self, node: SimulatedNode, group: GroupId, shadow: Shadow) -> None:
        # An earlier configuration may have committed it.
        possible = electorates(node, group)
        disks = [(name, view.kept) for name, view in self._views.items()] + self._replaced
        first = len(self.committed[group]) - 1
        for index in range(max(first, shadow.base), shadow.last):
            slot = shadow.slots[index - shadow.base]
            if slot.term == shadow.term:
                holders = {
                    name: None
                    for name, kept in disks
                    if group in kept and kept[group].holds(index + 1, slot)
                }
                if any(is_quorum(holders, electorate) for electorate in possible):
                    return
        raise Violation(
            f"{node.name} applies entry {first + 1} of group {group}, but no majority has it and"
            f" an entry of term {shadow.term} on disk"
        )

    def compare_state(self, node: SimulatedNode, group: GroupId) -> None:
        """Check that the state equals every other node's at this index."""
        assert node.engine is not None
        replica = node.engine.replicas[group]
        found = {"": state_digest(replica)} if replica.hosting.can_snapshot() else {}
        for name, guest in plugins_of(replica).guests.items():
            is_unruly = (
                name == Visitor.name
                and stage_of(replica.versions, name).removals in self.unruly_lives
            )
            if guest.can_save() and not guest.is_stateless() and not is_unruly:
                found[name] = plugin_state(replica, name)
        for part, ours in found.items():
            if self._states.setdefault((group, replica.applied, part), ours) != ours:
                what = f"state of {part}" if part else "state"
                raise Violation(
                    f"{node.name}: another {what} at {replica.applied} of group {group}"
                )


def plugin_state(replica: Replica, name: str) -> bytes:
    """A third-party plugin's snapshot, and which of its responses are stored."""
    stored = [
        (key, sequence)
        for key, window in replica.windows.items()
        for sequence, response in window.responses.items()
        if replica.codec.owner(response) == name
    ]
    return b"".join([*plugins_of(replica).machine(name).snapshot(), repr(stored).encode()])


def state_digest(replica: Any) -> bytes:
    """Hash the replicated state of a group."""
    digest = hashlib.blake2b(digest_size=16)
    for chunk in replica.snapshot(0, 0, b"", to_compare=True):
        digest.update(chunk)
    return digest.digest()
