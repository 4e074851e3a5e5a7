"""Copies missing and damaged body files from other replicas, one file at a time.

This also fills a replica that was installed from a snapshot. An attempt starts with the intact
blocks of the local copy, and requests the rest from each member in turn. So a file is repaired
even if every copy of it is damaged, as long as each block survives somewhere.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial

import msgspec

from ..body_files import Blocks, BodyFile
from ..records import GroupId, NodeId
from .bodies import Bodies, Wanted
from .group import FOREVER, Group
from .messages import BlocksFetched, FetchBlocks
from .turn import Turn

FAILURES_MAX = 3
"""Attempts after which a block that no member has counts as lost. A read error may be transient."""

SERVED_BYTES_MAX = 4 << 20

PATIENCE_MAX = 32
"""The most by which late responses multiply the timeout of a request."""


class Attempt(msgspec.Struct, gc=False):
    """`peers[0]` has a request for the blocks from `first`. `exists` is set once any member is seen
    to have the file, and `uncertain` if a member that could have it has not said."""

    group: GroupId
    wanted: Wanted
    peers: list[NodeId]
    blocks: Blocks = []
    first: int = 0
    exists: bool = False
    uncertain: bool = False

    def expects(self, sender: NodeId, message: BlocksFetched) -> bool:
        if not self.blocks:
            return False  # the local copy is still being read
        expected = (self.peers[0], self.group, self.wanted.file.number, self.first)
        return (sender, message.group, message.number, message.first) == expected


class BodyRepair:
    """`on_lost` gets what is left of a file that is damaged on every member. A file that no member
    has is not given up, because an operator may be able to put it back."""

    def __init__(self, turn: Turn[Group], groups: Mapping[GroupId, Group], bodies: Bodies) -> None:
        self._turn = turn
        self._groups = groups
        self._bodies = bodies
        bodies.on_wanted = self._on_wanted
        self.on_lost: Callable[[GroupId, BodyFile, Blocks], None] = lambda *_: None
        self.deadline = FOREVER
        self.repaired = 0
        self._attempt: Attempt | None = None
        self._silent: set[NodeId] = set()
        """The peers that have not responded since a request timed out. They are asked last."""
        self._patience = 1
        self._serving = 0

    @property
    def _timeout_s(self) -> float:
        return 2 * self._turn.settings.election_timeout_max_s

    def _on_wanted(self) -> None:
        if self._attempt is None:
            self.deadline = self._turn.port.now()

    def on_deadline(self) -> None:
        attempt = self._attempt
        if attempt is None:
            self._begin()
        else:
            self._silent.add(attempt.peers[0])
            attempt.uncertain = True
            self._request(attempt, attempt.wanted.file.count)

    def _begin(self) -> None:
        bodies, now = self._bodies, self._turn.port.now()
        self.deadline = FOREVER
        if bodies.unwritten_bytes > self._turn.settings.unwritten_bytes // 4:
            self.deadline = now + self._turn.settings.heartbeat_s
            return
        found = self._next(now)
        if found is None:
            if not bodies.wanted:
                self._silent, self._patience = set(), 1
            return
        number, wanted = found
        group, file = self._groups[number], wanted.file
        peers = [node for node in group.members if node != group.node]
        peers.sort(key=lambda node: (node in self._silent, node == group.leader))
        self._attempt, self.deadline = Attempt(number, wanted, peers), FOREVER
        bodies.read(number, file, 0, file.count, partial(self._on_own_copy, self._attempt))

    def _next(self, now: float) -> tuple[GroupId, Wanted] | None:
        """Choose a file, in the groups that this node leads first: consumers may wait for it.

        Retries come last and take turns, so that files which nobody has cannot starve the others.
        """
        bodies, retries = self._bodies, []
        for number in sorted(bodies.wanted, key=lambda number: not self._leads(number)):
            if not bodies.may_copy(number):
                self.deadline = now + self._timeout_s
                continue
            files, unneeded, found = bodies.wanted[number], [], None
            for wanted in reversed(files.values()):
                if not bodies.is_live(number, wanted.file):
                    unneeded.append(wanted.file.number)
                elif bodies.is_unwritten(number, wanted.file):
                    continue
                elif wanted.retry_at:
                    retries.append((number, wanted))
                else:
                    found = number, wanted
                    break
            for file in unneeded:
                del files[file]
            if not files:
                del bodies.wanted[number]
            if found is not None:
                return found
        found = min(retries, key=lambda retry: retry[1].retry_at, default=None)
        if found is not None and now < found[1].retry_at:
            self.deadline = min(self.deadline, found[1].retry_at)
            return None
        return found

    def _leads(self, number: GroupId) -> bool:
        group = self._groups.get(number)
        return group is not None and group.leader == group.node

    def _on_own_copy(self, attempt: Attempt, blocks: Blocks | None) -> None:
        attempt.exists = blocks is not None
        attempt.blocks = blocks or [None] * attempt.wanted.file.count
        self._request(attempt, 0)

    def _request(self, attempt: Attempt, start: int) -> None:
        """Request the next blocks that are lacking from `start` on, or turn to the next peer."""
        file, blocks, port = attempt.wanted.file, attempt.blocks, self._turn.port
        if None not in blocks[start:]:
            del attempt.peers[:1]
            start = 0
        if None not in blocks or not attempt.peers:
            self._finish(attempt)
            return
        first = attempt.first = blocks.index(None, start)
        stop = file.stop(first, self._turn.settings.repair_bytes)
        port.send(attempt.peers[0], FetchBlocks(attempt.group, file, first, stop))
        self.deadline = port.now() + self._patience * self._timeout_s

    def on_fetched(self, sender: NodeId, message: BlocksFetched) -> None:
        attempt, was_silent = self._attempt, sender in self._silent
        self._silent.discard(sender)
        if attempt is None or not attempt.expects(sender, message):
            if was_silent:  # its link or disk is slow, and would never meet the same timeout
                self._patience = min(2 * self._patience, PATIENCE_MAX)
            return
        file, first = attempt.wanted.file, attempt.first
        attempt.uncertain |= message.behind
        attempt.exists |= bool(message.blocks)
        for block, data in zip(range(first, file.count), message.blocks, strict=False):
            if data is not None and file.is_intact(block, data):
                attempt.blocks[block] = data
        self._request(attempt, first + (len(message.blocks) or file.count))

    def _finish(self, attempt: Attempt) -> None:
        wanted, now = attempt.wanted, self._turn.port.now()
        self._attempt, self.deadline = None, now
        if not self._bodies.is_live(attempt.group, wanted.file):
            return
        wanted.nowhere = not attempt.exists and (wanted.nowhere or not attempt.uncertain)
        intact = [block for block in attempt.blocks if block is not None]
        if len(intact) == wanted.file.count:
            self.repaired += 1
            self._bodies.write(attempt.group, wanted.file, b"".join(intact))
            return
        wanted.retry_at = now + self._timeout_s
        wanted.failures = wanted.failures + 1 if attempt.exists and not attempt.uncertain else 0
        # An entry of an earlier leader may replace the file with an intact one.
        group = self._groups[attempt.group]
        if wanted.failures >= FAILURES_MAX and group.replica.applied >= group.first_of_term:
            self.on_lost(attempt.group, wanted.file, attempt.blocks)
        wanted.attempts += 1
        if wanted.attempts == FAILURES_MAX and not wanted.failures:
            self._warn_stalled(attempt)

    def _warn_stalled(self, attempt: Attempt) -> None:
        file = attempt.wanted.file
        if attempt.uncertain:
            advice = "Start the members that are down, or replace their data directories"
        else:
            advice = "Put it back, or create an empty file of that name to give up its messages"
        self._turn.port.warn(
            "body file unavailable",
            f"no member that responds can repair bodies/{attempt.group}-{file.number}-{file.size}"
            f".bodies. Its messages wait, and so do moves of group {attempt.group}. {advice}",
        )

    # --- serving peers ---

    def on_fetch(self, group: Group, sender: NodeId, request: FetchBlocks) -> None:
        file, first, stop = request.file, request.first, request.stop
        if self._serving >= self._turn.settings.fetches or not 0 <= first < stop <= file.count:
            return
        offsets = [file.offset(block) for block in range(first, stop + 1)]
        if offsets != sorted(offsets) or offsets[-1] - offsets[0] > SERVED_BYTES_MAX:
            return
        behind = group.replica.number < file.number

        def respond(blocks: Blocks | None) -> None:
            self._serving -= 1
            response = BlocksFetched(group.group, file.number, first, tuple(blocks or ()), behind)
            self._turn.port.send(sender, response)

        self._serving += 1
        self._bodies.read(group.group, file, first, stop, respond)
