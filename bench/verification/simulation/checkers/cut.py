"""Checks that a backup is one cut through all groups, and that it holds no writer up for long.

The checker knows nothing of how a cut is found. A write has *begun* by the turn in which its entry
was first written, and can have *returned* from the turn in which any node first applied it. No
entry that a cut lacks may have returned before one that it has began.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from .....nodes.engine.engine import Effects
from .....protocols.records import EntryRecord, GroupId
from ..node import SimulatedNode
from ..violation import Violation
from .shadow import Committed

PAUSE_BEATS = 5
"""The longest hold that is allowed: a quarter of a second with the default heartbeat."""


class CutChecker:
    """`turn` counts the turns of all nodes."""

    def __init__(self, committed: Committed) -> None:
        self.turn = 0
        self._committed = committed
        self._written: dict[tuple[GroupId, int, int], int] = {}
        """By group, index and term."""
        self._applied: dict[GroupId, list[int]] = {}
        self._held_since: dict[tuple[str, int], float] = {}

    def on_turn_end(self, node: SimulatedNode, effects: Effects) -> None:
        for record in effects.records:
            if isinstance(record, EntryRecord):
                key = (record.group, record.entry.index, record.entry.term)
                self._written.setdefault(key, self.turn)
        for group, entries in self._committed.items():
            turns = self._applied.setdefault(group, [])
            turns += [self.turn] * (len(entries) - len(turns))
        self.turn += 1
        self._check_hold(node)

    def _check_hold(self, node: SimulatedNode) -> None:
        assert node.engine is not None
        raft: Any = node.engine.log
        key, now = (node.name, node.life), node.engine.now
        if not raft.turn.holds_commits:
            self._held_since.pop(key, None)
        elif now > self._held_since.setdefault(key, now) + PAUSE_BEATS * raft.settings.heartbeat_s:
            raise Violation(f"{node.name} has held its commits since {self._held_since[key]:.3f}")

    def check(self, indexes: Sequence[int], asked_turn: int) -> None:
        """Check each group's last index in a backup that began in `asked_turn`."""
        began, what = asked_turn, "the backup"
        for group, index in enumerate(indexes):
            if index > len(self._committed[group]):
                raise Violation(f"a backup has entry {index} of group {group}, which none applied")
            turn = self._written[group, index, self._committed[group][index - 1][0].term]
            if turn > began:
                began, what = turn, f"its entry {index} of group {group}"
        for group, index in enumerate(indexes):
            turns = self._applied[group]
            if index < len(turns) and turns[index] < began:
                raise Violation(
                    f"a backup is no cut: it lacks entry {index + 1} of group {group}, which was"
                    f" applied before {what} began"
                )
