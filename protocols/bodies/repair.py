"""Copies missing and damaged body files from other replicas, one file at a time.

This also fills a replica that was installed from a snapshot. An attempt starts with the intact
blocks of the local copy, and requests the rest from each member in turn. So a file is repaired
even if every copy of it is damaged, as long as each block survives somewhere.

Nothing is given up here. Failed repairs are retried in turn, at a rate that does not grow with
their number. A file is retried at once if it appears on this disk (`probes.py`), if a peer
announces that it has repaired it, or if a silent peer responds again.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import partial

import msgspec

from ..plugin import FOREVER
from ..records import GroupId, NodeId
from ..replica.body_files import Blocks, BodyFile, Survey, lacking_blocks
from .messages import BlocksFetched, FetchBlocks
from .probes import BodyProbes
from .store import Bodies, Wanted

SERVED_BYTES_MAX = 4 << 20

REPAIRED = -1
"""As the `first` of a `BlocksFetched`, announces that the sender now has the whole file. Older
nodes ignore it, as a response that they do not expect."""

WARNING_ATTEMPTS = 2
"""Failed attempts before a warning. A read error may be transient."""

DISK_WAIT_S = 0.05
"""How often a repair that waits for earlier copies to be written checks again."""

PATIENCE_MAX = 32
"""The most by which late responses multiply the timeout of a request."""


class Attempt(msgspec.Struct, gc=False):
    """`peers[0]` has a request for the blocks from `first`. `exists` is set once any member is seen
    to have the file, and `unheard` lists those that could have it and have not said. Only a
    survey has `done`."""

    group: GroupId
    wanted: Wanted
    peers: list[NodeId]
    blocks: Blocks = []
    first: int = 0
    exists: bool = False
    unheard: dict[NodeId, None] = {}
    done: Callable[[Survey], None] | None = None

    def expects(self, sender: NodeId, message: BlocksFetched) -> bool:
        if not self.blocks:
            return False  # the local copy is still being read
        expected = (self.peers[0], self.group, self.wanted.file.number, self.first)
        return (sender, message.group, message.number, message.first) == expected


class BodyRepair:
    """Implements `RepairSource`."""

    def __init__(self, bodies: Bodies) -> None:
        self._bodies = bodies
        self._groups = bodies.groups
        self._timeout_s = bodies.settings.repair_timeout_s
        self._probes = BodyProbes(bodies, self._retry_now)
        self._surveys: deque[tuple[GroupId, BodyFile, Callable[[Survey], None]]] = deque()
        self._retry_at = 0.0
        """No retry begins before this time."""
        self._due_at = FOREVER
        self.repaired = 0
        self._attempt: Attempt | None = None
        self._silent: set[NodeId] = set()
        """The peers that have not responded since a request timed out. They are asked last,
        and only in retries and surveys while another peer responds."""
        self._patience = 1
        self._serving = 0

    @property
    def deadline(self) -> float:
        wanted_at = self._bodies.wanted_at if self._attempt is None else FOREVER
        return min(self._due_at, wanted_at, self._probes.deadline)

    def is_wanted(self, group: GroupId, file: BodyFile) -> bool:
        bodies = self._bodies
        return file.number in bodies.wanted.get(group, ()) and not bodies.is_unwritten(group, file)

    def is_stuck(self, group: GroupId, file: BodyFile) -> bool:
        if not self.is_wanted(group, file):
            return False
        failed = self._bodies.wanted[group][file.number].attempts > 0
        return failed or not self._has_room(group, file)

    def _has_room(self, group: GroupId, file: BodyFile) -> bool:
        return self._is_on_disk(group, file) or self._bodies.may_copy(group)

    def _is_on_disk(self, group: GroupId, file: BodyFile) -> bool:
        """Whether the file is damaged or was put back, so that its repair takes no more room."""
        stored = self._bodies.stored.get(group, ())
        return file.number in stored or self._probes.was_found(group, file)

    def survey(self, group: GroupId, file: BodyFile, done: Callable[[Survey], None]) -> None:
        self._surveys.append((group, file, done))
        self._on_wanted()

    def _retry_now(self, group: GroupId, wanted: Wanted) -> None:
        files = self._bodies.wanted.get(group, {})
        if wanted.file.number in files:
            files[wanted.file.number] = files.pop(wanted.file.number)
            wanted.retry_at = 0.0
            self._on_wanted()

    def _retry_all(self) -> None:
        for files in self._bodies.wanted.values():
            for wanted in files.values():
                wanted.retry_at = 0.0
        self._on_wanted()

    def _on_wanted(self) -> None:
        self._bodies.wanted_at = self._bodies.port.now()

    def on_deadline(self) -> None:
        now = self._bodies.port.now()
        if now >= self._probes.deadline:
            self._probes.on_deadline()
        attempt = self._attempt
        if attempt is None:
            if now >= min(self._due_at, self._bodies.wanted_at):
                self._begin()
        elif now >= self._due_at:
            self._silent.add(attempt.peers[0])
            attempt.unheard[attempt.peers[0]] = None
            self._request(attempt, attempt.wanted.file.count)

    def _begin(self) -> None:
        bodies, now = self._bodies, self._bodies.port.now()
        self._due_at = bodies.wanted_at = FOREVER
        while self._surveys:
            number, file, done = self._surveys.popleft()
            if number in self._groups:
                wanted = bodies.wanted.get(number, {}).get(file.number, Wanted(file))
                self._start(Attempt(number, wanted, self._peers(number), done=done))
                return
            done(Survey([None] * file.count, (self._bodies.port.node,)))
        if bodies.unwritten_bytes > bodies.settings.unwritten_bytes // 4:
            self._due_at = now + DISK_WAIT_S
            return
        found = self._next(now)
        if found is None:
            if not bodies.wanted:
                self._silent, self._patience = set(), 1
            return
        number, wanted = found
        attempt = Attempt(number, wanted, self._peers(number))
        responsive = [node for node in attempt.peers if node not in self._silent]
        if responsive and not wanted.retry_at:
            attempt.unheard = dict.fromkeys(attempt.peers[len(responsive) :])
            attempt.peers = responsive
        self._start(attempt)

    def _peers(self, number: GroupId) -> list[NodeId]:
        group = self._groups[number]
        # A leader that is leaving is no member, and its removal may be waiting for this repair.
        holders = dict.fromkeys([*group.members, group.leader or group.node])
        peers = [node for node in holders if node != group.node]
        return sorted(peers, key=lambda node: (node in self._silent, node == group.leader))

    def _start(self, attempt: Attempt) -> None:
        self._attempt = attempt
        self._due_at = FOREVER
        file = attempt.wanted.file
        attempt.wanted.retry_at = self._bodies.port.now() + self._timeout_s
        self._bodies.read(attempt.group, file, 0, file.count, partial(self._on_own_copy, attempt))

    def _next(self, now: float) -> tuple[GroupId, Wanted] | None:
        """Choose a file, in the groups that this node leads first: consumers may wait for it.

        Retries come last and take turns, so that files which nobody has cannot starve the others.
        """
        bodies, retries = self._bodies, []
        for number in sorted(bodies.wanted, key=lambda number: not self._leads(number)):
            may_copy = bodies.may_copy(number)
            if not may_copy:
                self._due_at = now + self._timeout_s
            files, unneeded, found = bodies.wanted[number], [], None
            for wanted in reversed(files.values()):
                if not bodies.is_live(number, wanted.file):
                    unneeded.append(wanted.file.number)
                elif bodies.is_unwritten(number, wanted.file):
                    continue
                elif not may_copy and not self._is_on_disk(number, wanted.file):
                    if not self._probes.is_watched(number, wanted.file):
                        self._probes.watch(number, wanted.file, range(wanted.file.count))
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
        if found is not None and now < (retry_at := max(found[1].retry_at, self._retry_at)):
            self._due_at = min(self._due_at, retry_at)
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
        file, blocks, port = attempt.wanted.file, attempt.blocks, self._bodies.port
        if None not in blocks[start:]:
            del attempt.peers[:1]
            start = 0
        if None not in blocks or not attempt.peers:
            self._finish(attempt)
            return
        first = attempt.first = blocks.index(None, start)
        stop = file.stop(first, self._bodies.settings.repair_bytes)
        port.send(attempt.peers[0], FetchBlocks(attempt.group, file, first, stop))
        self._due_at = port.now() + self._patience * self._timeout_s

    def on_fetched(self, sender: NodeId, message: BlocksFetched) -> None:
        attempt = self._attempt
        was_silent = sender in self._silent
        if was_silent:
            self._silent.discard(sender)
            self._retry_all()
        if message.first == REPAIRED:
            wanted = self._bodies.wanted.get(message.group, {}).get(message.number)
            if wanted is not None:
                self._retry_now(message.group, wanted)
            return
        if attempt is None or not attempt.expects(sender, message):
            if was_silent:  # its link or disk is slow, and would never meet the same timeout
                self._patience = min(2 * self._patience, PATIENCE_MAX)
            return
        file, first = attempt.wanted.file, attempt.first
        if message.behind:
            attempt.unheard[sender] = None
        attempt.exists |= bool(message.blocks)
        for block, data in zip(range(first, file.count), message.blocks, strict=False):
            if data is not None and file.is_intact(block, data):
                attempt.blocks[block] = data
        self._request(attempt, first + (len(message.blocks) or file.count))

    def _finish(self, attempt: Attempt) -> None:
        wanted, now = attempt.wanted, self._bodies.port.now()
        self._attempt, self._due_at = None, now
        if self._bodies.is_live(attempt.group, wanted.file):
            wanted.nowhere = not attempt.exists and (wanted.nowhere or not attempt.unheard)
            if None in attempt.blocks:
                self._on_failed(attempt)
            elif attempt.done is None or self._has_room(attempt.group, wanted.file):
                self._store(attempt)
        if attempt.done is not None:
            attempt.done(Survey(attempt.blocks, tuple(attempt.unheard)))

    def _store(self, attempt: Attempt) -> None:
        file = attempt.wanted.file
        self.repaired += 1
        self._bodies.write(attempt.group, file, b"".join(block or b"" for block in attempt.blocks))
        if attempt.wanted.attempts:
            announcement = BlocksFetched(attempt.group, file.number, REPAIRED, (), False)
            for peer in self._peers(attempt.group):
                self._bodies.port.send(peer, announcement)

    def _on_failed(self, attempt: Attempt) -> None:
        wanted = attempt.wanted
        self._retry_at = self._bodies.port.now() + self._timeout_s
        self._probes.watch(attempt.group, wanted.file, lacking_blocks(attempt.blocks))
        wanted.attempts += 1
        if wanted.attempts == WARNING_ATTEMPTS:
            self._warn_stalled(attempt)

    def _warn_stalled(self, attempt: Attempt) -> None:
        file = attempt.wanted.file
        if attempt.unheard:
            advice = "Start the members that are down, or replace their data directories"
        else:
            advice = "Put it back, or give up its messages with 'coterie queue lost --give-up'"
        self._bodies.port.warn(
            "body file unavailable",
            f"no member that responds can repair bodies/{attempt.group}-{file.number}-{file.size}"
            f".bodies. Its messages wait, and so do moves of group {attempt.group}. {advice}",
        )

    # --- serving peers ---

    def on_fetch(self, sender: NodeId, request: FetchBlocks) -> None:
        group = self._groups.get(request.group)
        if group is None:
            return
        file, first, stop = request.file, request.first, request.stop
        if (
            self._serving >= self._bodies.settings.served_reads
            or not 0 <= first < stop <= file.count
        ):
            return
        offsets = [file.offset(block) for block in range(first, stop + 1)]
        if offsets != sorted(offsets) or offsets[-1] - offsets[0] > SERVED_BYTES_MAX:
            return
        behind = group.replica.number < file.number

        def respond(blocks: Blocks | None) -> None:
            self._serving -= 1
            response = BlocksFetched(request.group, file.number, first, tuple(blocks or ()), behind)
            self._bodies.port.send(sender, response)

        self._serving += 1
        self._bodies.read(group.group, file, first, stop, respond)
