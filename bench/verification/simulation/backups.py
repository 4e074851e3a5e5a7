"""Saves backups with the production code while a run goes on, and restores and checks each one.

That code blocks. So it runs in place of the simulation's main loop, and each of its requests
advances the simulation until the response arrives.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Iterator, Mapping, Sequence
from itertools import count
from typing import Any, BinaryIO, TypeVar, cast

from ....bus.frame import Kind
from ....clients.errors import Busy, Unavailable
from ....nodes.admin import saving
from ....nodes.admin.administration import WAIT_S
from ....nodes.engine.assembly import replicas_of
from ....nodes.storage import backup
from ....nodes.storage.restore import load_backup
from ....nodes.storage.saved_bodies import NewBodies
from ....nodes.storage.verify import BackupReport, describe_backup
from ....protocols.errors import Code
from ....protocols.placement.messages import Cut, LogPiece, ReadLog, ReadState, StatePiece, TakeCut
from ....protocols.plugin import CONTROL, Failure, GroupId, Query, Result
from ....protocols.replica.body_files import BodyFile
from .checkers.shadow import chain
from .cluster import Cluster
from .violation import Violation

NAME = "operator4"
STEP_S, RETRY_S, RESPONSE_S = 0.002, 0.05, 1.5
DEATHS_SHARE = 0.2

R = TypeVar("R", bound=Result)


class _Killed(Exception):
    """The command's process ends."""


class _File:
    """What backups use of a binary file, in memory."""

    def __init__(self) -> None:
        self._data = bytearray()
        self._offset = 0

    def tell(self) -> int:
        return self._offset

    def seek(self, offset: int, from_end: int = 0) -> int:
        self._offset = offset + (len(self._data) if from_end else 0)
        return self._offset

    def read(self, size: int) -> bytes:
        data = bytes(self._data[self._offset : self._offset + size])
        self._offset += len(data)
        return data

    def write(self, data: bytes) -> int:
        self._data += bytes(max(0, self._offset - len(self._data)))
        self._data[self._offset : self._offset + len(data)] = data
        self._offset += len(data)
        return len(data)

    def truncate(self) -> None:
        del self._data[self._offset :]


class _Bodies(dict[int, bytes]):
    """`NewBodies` in memory."""

    def write(self, number: int, data: bytes) -> None:
        self[number] = data

    def keep(self, live: Mapping[int, BodyFile]) -> None:
        pass

    def is_intact(self, file: BodyFile) -> bool:
        return None not in file.split(0, file.count, self.get(file.number, b""))


class Backups:
    """The command, and its `saving.Source`."""

    def __init__(self, cluster: Cluster, reached: set[str]) -> None:
        self._cluster = cluster
        self._reached = reached
        self._scheduler = cluster.scheduler
        self._random = cluster.scenario.stream("saving")
        self._slowdown = cluster.scenario.deployment.slowdown
        self._client = self._random.getrandbits(62) + 1
        self._sequence = 0
        self._response: Result | None = None
        self._killed_at = math.inf

    def run_until(self, end_s: float) -> None:
        """Save one backup after another. Under faults, any of them may fail."""
        scheduler = self._scheduler
        while scheduler.now < end_s:
            scheduler.run_until(min(end_s, scheduler.now + 2 * self._random.random()))
            dies = self._random.random() < DEATHS_SHARE
            life_s = self._random.expovariate(5 / self._slowdown) if dies else math.inf
            self._killed_at = min(end_s, scheduler.now + life_s)
            with contextlib.suppress(_Killed, Unavailable, Busy):
                self.save()
        self._killed_at = math.inf

    def save(self) -> BackupReport:
        """Save a backup and check it."""
        checker, scheduler = self._cluster.checker, self._scheduler
        asked_turn, elections = checker.cuts.turn, checker.elections
        partitions = self._cluster.scenario.drawn.groups - 1
        file, spool = cast(BinaryIO, _File()), cast(BinaryIO, _File())
        saving.save(file, spool, self, partitions, clock=lambda: scheduler.now)
        found = describe_backup(file, digest="")
        self._check_contents(file, found)
        if found.has_cut:
            checker.cuts.check(found.ends, asked_turn)
            if found.entries:
                self._reached.add("backup_with_entries")
            if checker.elections > elections:
                self._reached.add("backup_through_failover")
        return found

    def _check_contents(self, file: BinaryIO, found: BackupReport) -> None:
        checker = self._cluster.checker
        for group, entry in backup.read_entries(file):
            (before, _), (own, _) = checker.committed[group][entry.index - 2 : entry.index]
            if chain(before.chain, entry) != own.chain:
                raise Violation(f"a backup has another entry {entry.index} of group {group}")
        plugins = self._cluster.scenario.plugins()
        replicas = replicas_of(plugins, committed=found.configuration.plugins)
        for replica, _ in load_backup(file, found, replicas, lambda _: cast(NewBodies, _Bodies())):
            replica.check()
            moment = (replica.number, replica.time_us)
            if checker.moments.get((replica.group, replica.applied), moment) != moment:
                raise Violation(f"a backup restores group {replica.group} to number, time {moment}")

    # The requests, as `Administration` sends them

    def state(self, group: GroupId) -> Iterator[bytes]:
        node, piece, copy = "", None, 0
        for node in self._leaders(group):
            copy = self._random.getrandbits(63)
            if isinstance(piece := self._request(node, group, ReadState(copy, 0)), StatePiece):
                break
        for number in count(1):
            if not isinstance(piece, StatePiece):
                raise Unavailable(f"group {group} cannot be copied: {piece}")
            yield piece.data
            if piece.last:
                return
            query = ReadState(copy, number)
            piece = self._request(node, group, query) or self._request(node, group, query)

    def log(self, group: GroupId, after: int, last: int = 0) -> LogPiece | None:
        return self._ask(group, ReadLog(after, last), LogPiece)

    def cut(self, partitions: int) -> Sequence[int]:
        cut = self._ask(CONTROL, TakeCut(partitions), Cut)
        assert cut is not None
        return cut.indexes

    def receive(self, frame: bytes) -> None:
        codec = self._cluster.scenario.codec
        response: Any = codec.decode(frame, 0, (Kind.RESPONSE,), first_contact=True)[2]
        if response.sequences == [self._sequence]:
            self._response = response.results[0]

    def _ask(self, group: GroupId, query: Query, kind: type[R]) -> R | None:
        response = None
        for node in self._leaders(None if type(query) is TakeCut else group):
            response = self._request(node, group, query)
            if isinstance(response, kind):
                return response
            if isinstance(response, Failure) and response.code is Code.STALE_REQUEST:
                return None
        if isinstance(response, Failure) and response.code is Code.BUSY:
            raise Busy(response.text)
        raise Unavailable(f"no leader of group {group}: {response}")

    def _leaders(self, group: GroupId | None) -> Iterator[str]:
        """For each try, any node that believes that it leads the group. Without one, any node."""
        end_s = self._scheduler.now + WAIT_S * self._slowdown
        while self._scheduler.now < end_s:
            nodes = self._cluster.nodes.items()
            if names := [n for n, one in nodes if (one.up if group is None else one.leads(group))]:
                yield self._random.choice(names)
            self._wait(RETRY_S)

    def _request(self, node: str, group: GroupId, query: Query) -> Result | None:
        scheduler = self._scheduler
        self._wait(0.0)
        self._sequence, self._response = self._sequence + 1, None
        for frame in self._cluster.scenario.codec.encode_request(
            "placement", 0, self._client, 0, group, self._sequence, 0, [self._sequence], [query]
        ):
            self._cluster.network.send(scheduler.now, NAME, node, frame)
        end_s = scheduler.now + RESPONSE_S * self._slowdown
        while self._response is None and scheduler.now < end_s:
            self._wait(STEP_S)
        return self._response

    def _wait(self, seconds: float) -> None:
        """The command's machine is suspended with all others."""
        scheduler = self._scheduler
        scheduler.run_until(min(self._killed_at, scheduler.awake_s + seconds))
        if scheduler.now >= self._killed_at:
            raise _Killed
