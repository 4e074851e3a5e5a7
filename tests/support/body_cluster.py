"""Raft nodes whose state machine creates and removes body files."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import msgspec

from coterie.protocols.bodies.messages import FetchBlocks
from coterie.protocols.bodies.settings import BodySettings
from coterie.protocols.bodies.store import Bodies
from coterie.protocols.plugin import Moment, Result
from coterie.protocols.raft.settings import Settings
from coterie.protocols.replica.body_files import BodyFile, FileName, Ledger, Survey, lacking_blocks
from coterie.protocols.replica.replica import Replica

from support.raft_harness import Note, Noted, Notes, Packet, RaftCluster

GROUP = 1
BLOCK, BLOCKS = 1000, 4
FILE = BLOCK * BLOCKS
SETTINGS = Settings(reclaim_bytes=FILE // 2)
BODY_SETTINGS = BodySettings(repair_bytes=2 * BLOCK, unwritten_bytes=40 * FILE)
REVIEWS_S = 4 * max(SETTINGS.reclaim_s, BODY_SETTINGS.review_s)


class Filing(Notes):
    """The note "create" makes a file, "remove N" removes one, and "clear" drops all other notes."""

    def attach(self, replica: Replica) -> None:
        self.ledger = replica.body_files = Ledger()

    def apply(self, moment: Moment, operation: Note) -> Result:
        verb, _, number = operation.text.partition(" ")
        if verb == "replace":
            self.ledger.remove(self.ledger.live[int(number)])
            self.ledger.create(moment.number, [b"rest"])
        elif verb == "create":
            blocks = [bytes([moment.number, block]) * (BLOCK // 2) for block in range(BLOCKS)]
            self.ledger.create(moment.number, blocks)
        elif verb == "remove":
            self.ledger.remove(self.ledger.live[int(number)])
        elif verb == "clear":
            self.texts.clear()
        else:
            self.texts.append(operation.text)
        return Noted(moment.number)

    def snapshot(self) -> Iterable[bytes]:
        return [msgspec.msgpack.encode((self.texts, list(self.ledger.live.values())))]

    def restore(self, chunk: bytes) -> None:
        self.texts, files = msgspec.msgpack.decode(chunk, type=tuple[list[str], list[BodyFile]])
        for file in files:
            self.ledger.add(file)


class Cluster(RaftCluster):
    """n1 leads both groups."""

    def __init__(self, nodes: int = 3, **options: Any) -> None:
        super().__init__(
            nodes,
            groups=2,
            settings=SETTINGS,
            body_settings=BODY_SETTINGS,
            machine=Filing,
            **options,
        )
        self.turn_off_promotion()
        for group in (0, GROUP):
            self.set_deadline("n1", self.time, group)
        self.advance(0.01)
        assert self.leaders(GROUP) == ["n1"]

    def store(self, name: str) -> Bodies:
        return self.bodies[name].store

    def survey(self, number: int) -> tuple[tuple[int, ...], tuple[str, ...]]:
        """The blocks that n1 finds nowhere, and the members that it has not heard."""
        surveys: list[Survey] = []
        self.bodies["n1"].repair.survey(GROUP, self.file(number), surveys.append)
        self.advance(3)
        [survey] = surveys
        return lacking_blocks(survey.blocks), survey.unheard

    def apply(self, *texts: str) -> list[int]:
        """Apply notes on all reachable nodes, and return their operation numbers."""
        token = self.propose("n1", *texts, token=object(), group=GROUP)
        self.settle()
        self.advance(2 * SETTINGS.heartbeat_s)
        results: Any = self.ports["n1"].applied_results[token]
        return [result.count for result in results]

    def create(self, count: int = 1) -> list[int]:
        return self.apply(*["create"] * count)

    def remove(self, *numbers: int) -> None:
        self.apply(*(f"remove {number}" for number in numbers))

    def files(self, name: str) -> list[int]:
        return sorted(file.number for file in self.disks[name].bodies)

    def file(self, number: int) -> BodyFile:
        return self.group("n1", GROUP).replica.body_files.live[number]

    def damage(self, name: str, number: int, *blocks: int) -> None:
        data = bytearray(self.disks[name].bodies[named(number)])
        for block in blocks:
            data[block * BLOCK] ^= 1
        self.disks[name].bodies[named(number)] = bytes(data)

    def read_file(self, name: str, number: int) -> Any:
        results: list[Any] = []
        self.store(name).read(GROUP, self.file(number), 0, BLOCKS, results.append)
        self.flush(name)
        return results[0]

    def is_intact(self, name: str, number: int) -> bool:
        data = self.disks[name].bodies.get(named(number), b"")
        return None not in self.file(number).split(0, BLOCKS, data)

    def fall_behind(self, name: str, count: int) -> list[int]:
        """Create files while a node is down, so that it needs a snapshot."""
        self.crash(name)
        numbers = self.create(count)
        self.compact("n1", GROUP)
        self.restart_and_elect("n1")
        return numbers

    def restart_and_elect(self, name: str) -> None:
        self.restart(name)
        self.time += SETTINGS.election_timeout_max_s
        for other in self.nodes:
            for group in (0, GROUP):
                self.set_deadline(other, self.time + (other != "n1") * 5, group)
        self.advance(0.01)
        assert self.leaders(GROUP) == ["n1"]

    def taken(self, name: str) -> int:
        return self.nodes[name].snapshots.taken


def named(number: int) -> FileName:
    return FileName(GROUP, number, FILE)


def is_repair(packet: Packet) -> bool:
    return type(packet.message) is FetchBlocks
