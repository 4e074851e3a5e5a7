"""Fuzz targets. Each classifies an input as refused or read, and raises on any other outcome.

Half of the mutated logs and snapshots get fresh checksums, so that the mutation reaches the parser.
Their content may then differ, but any error must still be the typed one.
"""

from __future__ import annotations

import io
import random
import zlib
from collections.abc import Callable, Sequence
from typing import Any

import msgpack  # type: ignore[import-untyped]

from ....bus.codec import RequestFrame
from ....bus.frame import HEADER_BYTES, Kind, Malformed
from ....nodes.engine.assembly import LOG_MESSAGES, assemble, bus_codec
from ....nodes.storage import wal
from ....nodes.storage.replay import Replay
from ....nodes.storage.wal_reader import recover
from ....protocols.lock.messages import Acquire
from ....protocols.plugin import CONTROL, NO_DEDUP, Command, Operation, Request
from ....protocols.raft.plugin import Raft
from ....protocols.raft.settings import Settings
from ....protocols.records import (
    COMMANDS,
    DropRecord,
    Entry,
    EntryRecord,
    GroupState,
    Identity,
    Member,
    Record,
    Snapshot,
    SnapshotRecord,
    StateRecord,
)
from ....protocols.registry import Registry, builtin
from ....protocols.replica.commands import CommandCodec
from ....protocols.replica.replica import Replica
from ....protocols.replica.restoring import restore
from ....protocols.replica.snapshot import DamagedSnapshot
from ....protocols.session.messages import OpenSession
from .mutation import mutate, sample

CLUSTER = 0x1122334455667788
REFUSED, READ = "refused", "read"
SAMPLES = 4
"""Samples of each message type in the frame corpus."""

ENGINE_INPUTS = 20_000
"""Inputs after which an engine is replaced by a fresh one."""

SESSION_INPUTS, TURN_INPUTS, CHECK_INPUTS = 64, 8, 512


RECORDS = (EntryRecord, StateRecord, SnapshotRecord, DropRecord, wal.Released)


class Served(AssertionError):
    """A reader returned data that was never written."""


class Frames:
    """Fuzzes the codec with every kind of frame."""

    def __init__(self, source: random.Random) -> None:
        plugins = builtin()
        self.codec = bus_codec(plugins)
        self.corpus: list[bytes] = []
        types_by_plugin = Registry(plugins).types_by_plugin()
        for name, roles in {**types_by_plugin, Raft.name: {"peer": LOG_MESSAGES}}.items():
            for role, types in roles.items():
                for message in types:
                    self.corpus += self._frames(name, role, message, source)

    def _frames(self, name: str, role: str, message: type, source: random.Random) -> list[bytes]:
        some = [sample(message, source) for _ in range(SAMPLES)]
        codec, numbers = self.codec, list(range(1, SAMPLES + 1))
        if role == "peer":
            publish = codec.encode_publish(name, CLUSTER, "node1", 1, 1, some)
            return [*codec.encode_peer(name, CLUSTER, "node1", 1, 2, some), publish]
        if role == "requests":
            return codec.encode_request(name, CLUSTER, 7, 1, 0, 1, 0, numbers, some)
        if role == "responses":
            return codec.encode_response(name, CLUSTER, 0, numbers, some)
        return codec.encode_notification(name, CLUSTER, some)

    def __call__(self, data: bytes, source: random.Random) -> str:
        first = source.random() < 0.5
        try:
            self.codec.decode(data, CLUSTER, tuple(Kind), first_contact=first)
        except Malformed:
            return REFUSED
        return READ

    def make(self, source: random.Random) -> bytes:
        frame = source.choice(self.corpus)
        if source.random() < 0.7:  # keep the header, so that the body is decoded
            return frame[:HEADER_BYTES] + mutate(frame[HEADER_BYTES:], source, self.corpus)
        return mutate(frame, source, self.corpus)


class Requests:
    """Sends arbitrary well-formed requests to a leader's engine."""

    def __init__(self, source: random.Random) -> None:
        plugins = builtin()
        self._codec = bus_codec(plugins)
        types_by_plugin = Registry(plugins).types_by_plugin()
        self._request_types = [
            (name, message)
            for name, roles in types_by_plugin.items()
            for message in roles["requests"]
        ]
        self._partitioned = {p.name for p in plugins if p.placement == "partitioned"}
        self._inputs = 0
        self.now = 0.0
        self._begin(source)

    def _begin(self, source: random.Random) -> None:
        own = Member("node1", 1, True, "tcp://a:1", "tcp://a:2", "tcp://a:3")
        identity = Identity(0, "node1", 1, "tcp://a:1", "tcp://a:2", "tcp://a:3")
        seed = source.getrandbits(32)
        self.engine = assemble(identity, builtin(), Settings(), [own], {}, seed)
        self.now = 0.0
        self._written = self.engine.start(self.now).write_number
        for _ in range(100):
            self.turn(0.05)
        self._client = 0
        self._open()

    def _open(self) -> None:
        """Open a session for a new client; random requests will have closed the earlier ones."""
        self._client += 1
        self._next = 1
        request = Request(
            "session", self._client, 0, CONTROL, 0, 0, [NO_DEDUP], [OpenSession(1, 10**9)]
        )
        self.engine.on_request(request)
        for pending, results in [response for _ in range(4) for response in self.turn(0.01)]:
            if pending is request:
                self._session = getattr(results[0], "session", 0)

    def turn(self, seconds: float) -> list[Any]:
        """Run one engine turn on a perfect disk and return the responses."""
        self.now += seconds
        engine = self.engine
        engine.begin(self.now)
        if self._written:
            engine.durable(self._written)
        effects = engine.end()
        self._written = effects.write_number or self._written
        if effects.stop is not None:
            raise Served(f"the engine stops: {effects.stop.text}")
        return effects.responses

    def make(self, source: random.Random) -> bytes:
        name, message = source.choice(self._request_types)
        operations = [sample(message, source) for _ in range(source.choice((1, 1, 2, 5)))]
        numbers = [self._next + place for place in range(len(operations))]
        self._next += len(operations)
        client, session, group, done_below, not_after = self._client, self._session, 0, 0, 0
        principals: list[int] = []
        if name in self._partitioned:
            session, group = 0, source.choice((1, 1, 2, 12))
            not_after = self.engine.replicas[group].time_us + 60_000_000
        strange = source.randrange(12)
        if strange == 0:
            numbers = [source.choice((1, 2**62, source.getrandbits(10)))] * len(operations)
        elif strange == 1:
            session = source.choice((0, source.getrandbits(8)))
        elif strange == 2:
            done_below, not_after = source.choice(((self._next, 10**15), (5, 1)))
        elif strange == 3:
            principals = [source.randint(0, self._client)] * len(operations)
        elif strange == 4:
            group = source.choice((1, 5, 2**40))
        elif strange == 5:
            client = source.randint(0, self._client)
        return self._codec.encode_request(
            name, CLUSTER, client, session, group, done_below, not_after, numbers, operations,
            principals,
        )[0]  # fmt: skip

    def __call__(self, data: bytes, source: random.Random) -> str:
        self._inputs += 1
        if self._inputs % ENGINE_INPUTS == 0:
            self._begin(source)
        if self._inputs % SESSION_INPUTS == 0:
            self._open()
        try:
            plugin, _, request = self._codec.decode(
                data, CLUSTER, (Kind.REQUEST,), first_contact=True
            )
        except Malformed:
            return REFUSED
        assert isinstance(request, RequestFrame)
        self.engine.on_request(
            Request(
                plugin, request.client, request.session, request.group, request.done_below,
                request.not_after_us, request.sequences, request.operations, b"route",
                request.principals, self.now,
            )
        )  # fmt: skip
        if self._inputs % TURN_INPUTS == 0:
            self.turn(source.choice((0.0, 0.001, 0.05)))
        if self._inputs % CHECK_INPUTS == 0:
            self.engine.check()
        return READ


class Logs:
    """Fuzzes WAL recovery."""

    SIZE = 2048

    def __init__(self, source: random.Random) -> None:
        self._batches: list[list[Record]] = []
        self._segments: list[bytes] = []
        self._write()
        self.corpus = self._segments
        self._groups = self._read(self._segments)

    def _write(self) -> None:
        """Build three valid segments."""
        crc, index = 0, 0
        for number in range(1, 4):
            header = wal.Header("node1", 7, number, self.SIZE, crc, False)
            sector = wal.encode_header(header)
            segment = wal.Segment(*wal.decode_header(number, sector))
            data = bytearray(sector.ljust(self.SIZE, b"\0"))
            while True:
                index += 1
                batch: list[Record] = [
                    StateRecord(1, 3, "node1", index - 1),
                    EntryRecord(1, Entry(index, 3, 1000 * index, COMMANDS, b"\x9d" * (index * 29))),
                    EntryRecord(0, Entry(index, 2, 1000 * index, COMMANDS, bytes(index))),
                ]
                if index == 4:
                    batch.append(SnapshotRecord(1, Snapshot(3, 3, 10, b"digest")))
                payload = wal.encode_records(batch)
                if not segment.fits(len(payload)):
                    break
                at, framed = segment.append(wal.RECORDS, len(batch), payload)
                data[at : at + len(framed)] = framed
                self._batches.append(batch)
            index -= 1
            crc = segment.crc
            self._segments.append(bytes(data))

    def _read(self, segments: Sequence[bytes]) -> dict[int, GroupState]:
        replay, batches = Replay(), []

        def take(batch: wal.Batch) -> None:
            replay.take(batch)
            batches.append(list(batch.records))

        recover(range(1, len(segments) + 1), lambda number: segments[number - 1], take)
        groups = replay.groups()
        self.found = batches
        return groups

    def make(self, source: random.Random) -> bytes:
        """An input is a segment number, a fresh-checksum flag and the segment's bytes."""
        place = source.randrange(len(self._segments))
        anew = source.random() < 0.5
        data = self._segments[place]
        data = self._reframed(place, source) if anew else mutate(data, source, self.corpus)
        if source.random() < 0.5:  # keep the size, which is checked first
            data = data[: self.SIZE].ljust(self.SIZE, b"\0")
        return bytes([place, anew]) + data

    def _reframed(self, place: int, source: random.Random) -> bytes:
        """A segment with one correctly framed batch whose payload is corrupt."""
        header, crc = wal.decode_header(place + 1, self._segments[place][: wal.SECTOR])
        segment = wal.Segment(header, crc)
        data = bytearray(wal.encode_header(header).ljust(self.SIZE, b"\0"))
        payloads = [wal.encode_records(batch) for batch in self._batches]
        if source.random() < 0.4:
            count, payload = source.randrange(5), mutate(source.choice(payloads), source, payloads)
        else:
            count = source.randint(1, 4)
            kinds = source.choices(RECORDS, k=count)
            payload = wal.encode_records([sample(kind, source) for kind in kinds])
        if segment.fits(len(payload)):
            at, framed = segment.append(wal.RECORDS, count, payload)
            data[at : at + len(framed)] = framed
        return bytes(data)

    def __call__(self, data: bytes, source: random.Random) -> str:
        place, anew = data[0] % len(self._segments), bool(data[1])
        segments = list(self._segments)
        segments[place] = data[2:]
        if anew:
            segments = segments[: place + 1]
        try:
            self._read(segments)
        except (wal.CorruptLog, wal.ForeignLog):
            return REFUSED
        if not anew and self.found != self._batches[: len(self.found)]:
            raise Served("the log gave records that were never written")
        return READ


class Snapshots:
    """Fuzzes restoring a replica from a snapshot stream."""

    def __init__(self, source: random.Random) -> None:
        registry = Registry(builtin())
        self._codec = CommandCodec(registry.messages())
        replica = self._fresh()
        entries = [
            Command("session", client, 0, 0, 0, [NO_DEDUP], [OpenSession(1, 10**9, f"c{client}")])
            for client in range(1, 5)
        ]
        for index, command in enumerate([*entries, *self._locks()], 1):
            payload = self._codec.encode([command])
            replica.apply(Entry(index, 1, 1000 * index, COMMANDS, payload))
        self.stream = b"".join(replica.snapshot(1, 1, b"members"))
        self.corpus = [self.stream]
        self._items = list(msgpack.Unpacker(io.BytesIO(self.stream)))

    def _locks(self) -> list[Command]:
        found = []
        for turn in range(12):
            session = turn % 4 + 1
            operation: Operation = Acquire(f"lock{turn % 3}", turn % 2 == 0)
            found.append(Command("lock", session, session, 0, 0, [turn + 1], [operation]))
        return found

    def _fresh(self) -> Replica:
        return Replica(CONTROL, Registry(builtin()).machines(CONTROL), self._codec)

    def make(self, source: random.Random) -> bytes:
        """An input is a fresh-checksum flag and the stream."""
        if source.random() < 0.5:
            return b"\0" + mutate(self.stream, source, self.corpus)
        items = [list(item) for item in self._items]
        chunks = [item[1] for item in items]
        place = source.randrange(len(items))
        items[place][1] = mutate(items[place][1], source, chunks)
        crc, packed = 0, []
        for section, chunk, _ in items:
            crc = zlib.crc32(chunk, zlib.crc32(section.encode(), crc))
            packed.append(msgpack.packb((section, chunk, crc)))
        return b"\1" + b"".join(packed)

    def __call__(self, data: bytes, source: random.Random) -> str:
        replica, stream = self._fresh(), data[1:]
        size = source.choice((7, 100, 4096, 1 << 20))
        pieces = [stream[at : at + size] for at in range(0, len(stream), size)]
        try:
            restore(replica, pieces)
        except DamagedSnapshot:
            return REFUSED
        if not data[0] and b"".join(replica.snapshot(1, 1, b"members")) != self.stream:
            raise Served("the snapshot gave a state that was never there")
        return READ


Target = Frames | Requests | Logs | Snapshots
TARGETS: dict[str, Callable[[random.Random], Target]] = {
    "frame": Frames, "request": Requests, "log": Logs, "snapshot": Snapshots,
}  # fmt: skip
