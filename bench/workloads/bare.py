"""The bare path: replication with no protocol logic, as an upper bound for benchmarks.

A client's batch goes to a leader, two followers and three disks with the same sockets, encoding,
batching and background fsync as in a cluster. There are no terms, votes, locks or retries.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import os
import queue
import tempfile
import threading
import time
from array import array
from collections.abc import Callable, Iterator, Sequence

import msgspec
import zmq

from ...nodes.files import sync_data, sync_file
from ..harness import loops
from ..harness.figures import Figures, summarize
from ..harness.processes import Worker, WorkerFailed
from ..harness.worker import Parent

FRAMES_PER_TURN = 256
LOG_BYTES = 16 << 20
WAIT_S = 30.0
WARM_UP_S = 0.5
ACQUIRE, RELEASE = 1, 2

encode = msgspec.msgpack.Encoder().encode


class Operation(msgspec.Struct, array_like=True, gc=False):
    """One lock operation as a client sends it."""

    sequence: int
    kind: int
    name: str


class Entry(msgspec.Struct, array_like=True, gc=False):
    """All operations of one turn of the leader."""

    index: int
    operations: bytes


decode_operations = msgspec.msgpack.Decoder(list[Operation]).decode
decode_entry = msgspec.msgpack.Decoder(Entry).decode
decode_index = msgspec.msgpack.Decoder(int).decode
decode_responses = msgspec.msgpack.Decoder(list[tuple[int, int]]).decode


class LoopSocket:
    """A ZeroMQ socket on the event loop. Its descriptor is edge-triggered, so events are checked
    again after every send and receive."""

    def __init__(self, socket: zmq.Socket[bytes], on_frames: Callable[[list[list[bytes]]], None]):
        self.socket = socket
        self.on_frames = on_frames
        self.loop = asyncio.get_running_loop()
        self.waiting = False
        self.loop.add_reader(socket.FD, self.drain)

    def drain(self) -> None:
        self.waiting = False
        frames: list[list[bytes]] = []
        with contextlib.suppress(zmq.Again):
            while len(frames) < FRAMES_PER_TURN:
                frames.append(self.socket.recv_multipart(zmq.NOBLOCK))
        if frames:
            self.on_frames(frames)
            self.poll()

    def poll(self) -> None:
        if not self.waiting and int(self.socket.getsockopt(zmq.EVENTS)) & zmq.POLLIN:
            self.waiting = True
            self.loop.call_soon(self.drain)

    def send(self, frames: Sequence[bytes]) -> None:
        self.socket.send_multipart(frames, zmq.NOBLOCK)
        self.poll()

    def close(self) -> None:
        self.loop.remove_reader(self.socket.FD)
        self.socket.close(linger=0)


class Disk:
    """Group commit on a thread; `on_durable(index)` runs on the event loop.

    The file is preallocated and used as a ring, so a sync never has to update its length.
    """

    def __init__(self, durability: str, on_durable: Callable[[int], None]) -> None:
        # Open for as long as the node lives.
        self.storage = tempfile.TemporaryFile(prefix="coterie-bare-")  # noqa: SIM115
        self.file = self.storage.fileno()
        os.pwrite(self.file, bytes(LOG_BYTES), 0)
        sync_file(self.file)
        self.sync = durability != "relaxed"
        self.offset = 0
        self.on_durable = on_durable
        self.loop = asyncio.get_running_loop()
        self.pending: list[bytes] = []
        self.index = 0
        self.busy = False
        self.batches: queue.SimpleQueue[tuple[bytes, int]] = queue.SimpleQueue()
        threading.Thread(target=self.work, daemon=True).start()

    def append(self, index: int, record: bytes) -> None:
        self.pending.append(record)
        self.index = index
        if not self.busy:
            self.start()

    def start(self) -> None:
        self.busy = True
        batch, self.pending = b"".join(self.pending), []
        self.batches.put((batch, self.index))

    def work(self) -> None:
        while True:
            batch, index = self.batches.get()
            if self.offset + len(batch) > LOG_BYTES:
                self.offset = 0
            os.pwrite(self.file, batch, self.offset)
            self.offset += len(batch)
            if self.sync:
                # macOS has no fdatasync.
                sync_data(self.file)
            self.loop.call_soon_threadsafe(self.written, index)

    def written(self, index: int) -> None:
        self.busy = False
        if self.pending:
            self.start()
        self.on_durable(index)


class Leader:
    """Replicates each turn's operations as one entry and responds once a majority has stored it."""

    def __init__(
        self, context: zmq.Context[zmq.Socket[bytes]], durability: str, peers: list[str]
    ) -> None:
        self.index = self.committed = self.number = 0
        self.stored = [0] * (len(peers) + 1)
        self.responses: dict[int, list[tuple[bytes, list[int]]]] = {}
        self.disk = Disk(durability, lambda index: self.on_stored(0, index))
        clients = context.socket(zmq.ROUTER)
        self.endpoint = bind(clients)
        self.clients = LoopSocket(clients, self.on_clients)
        self.peers = [
            LoopSocket(connect(context, peer), self.on_peer(number))
            for number, peer in enumerate(peers, 1)
        ]

    def on_clients(self, frames: list[list[bytes]]) -> None:
        self.index += 1
        operations: list[Operation] = []
        responses = []
        for client, body in frames:
            batch = decode_operations(body)
            operations += batch
            responses.append((client, [operation.sequence for operation in batch]))
        self.responses[self.index] = responses
        record = encode(Entry(self.index, encode(operations)))
        for peer in self.peers:
            peer.send([record])
        self.disk.append(self.index, record)

    def on_peer(self, number: int) -> Callable[[list[list[bytes]]], None]:
        return lambda frames: self.on_stored(number, decode_index(frames[-1][0]))

    def on_stored(self, number: int, index: int) -> None:
        self.stored[number] = index
        majority = sorted(self.stored)[len(self.stored) // 2]
        finished: dict[bytes, list[tuple[int, int]]] = {}
        while self.committed < majority:
            self.committed += 1
            for client, sequences in self.responses.pop(self.committed):
                numbers = range(self.number + 1, self.number + 1 + len(sequences))
                finished.setdefault(client, []).extend(zip(sequences, numbers, strict=True))
                self.number += len(sequences)
        for client, responses in finished.items():
            self.clients.send([client, encode(responses)])


class Follower:
    """Stores and acknowledges the leader's entries."""

    def __init__(self, context: zmq.Context[zmq.Socket[bytes]], durability: str) -> None:
        self.leader = b""
        self.disk = Disk(durability, self.on_durable)
        socket = context.socket(zmq.ROUTER)
        self.endpoint = bind(socket)
        self.socket = LoopSocket(socket, self.on_entries)

    def on_entries(self, frames: list[list[bytes]]) -> None:
        records = []
        for self.leader, record in frames:
            index = decode_entry(record).index
            records.append(record)
        self.disk.append(index, b"".join(records))

    def on_durable(self, index: int) -> None:
        self.socket.send([self.leader, encode(index)])


def bind(socket: zmq.Socket[bytes]) -> str:
    socket.bind("tcp://127.0.0.1:*")
    return socket.getsockopt_string(zmq.LAST_ENDPOINT)


def connect(context: zmq.Context[zmq.Socket[bytes]], endpoint: str) -> zmq.Socket[bytes]:
    socket = context.socket(zmq.DEALER)
    socket.connect(endpoint)
    return socket


class NodeSettings(msgspec.Struct):
    durability: str
    followers: list[str] = []
    """Only the leader has any."""


async def serve(load: NodeSettings, parent: Parent) -> None:
    """Serve until killed. Report the CPU time between two signals."""
    context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
    node = (
        Leader(context, load.durability, load.followers)
        if load.followers
        else Follower(context, load.durability)
    )
    await asyncio.to_thread(parent.ready, node.endpoint)
    await asyncio.to_thread(parent.wait)
    parent.done()
    await asyncio.to_thread(parent.wait)


class Client:
    """Sends each turn's operations in one frame."""

    def __init__(self, socket: zmq.Socket[bytes]) -> None:
        self.loop = asyncio.get_running_loop()
        self.socket = LoopSocket(socket, self.on_responses)
        self.sequence = 0
        self.batch: list[Operation] = []
        self.open: dict[int, asyncio.Future[int]] = {}

    def call(self, kind: int, name: str) -> asyncio.Future[int]:
        if not self.batch:
            self.loop.call_soon(self.flush)
        self.sequence += 1
        self.batch.append(Operation(self.sequence, kind, name))
        future = self.open[self.sequence] = self.loop.create_future()
        return future

    def flush(self) -> None:
        batch, self.batch = self.batch, []
        self.socket.send([encode(batch)])

    def on_responses(self, frames: list[list[bytes]]) -> None:
        for (body,) in frames:
            for sequence, number in decode_responses(body):
                future = self.open.pop(sequence)
                if not future.done():
                    future.set_result(number)


@contextlib.contextmanager
def bare_nodes(durability: str) -> Iterator[tuple[str, dict[str, Worker]]]:
    """Run three nodes, with anonymous log files. Yield the leader's endpoint and the nodes."""
    follower = NodeSettings(durability)
    with Worker(serve, follower) as node2, Worker(serve, follower) as node3:
        followers = [node2.expect("ready"), node3.expect("ready")]
        with Worker(serve, NodeSettings(durability, followers)) as node1:
            yield node1.expect("ready"), {"node1": node1, "node2": node2, "node3": node3}


async def drive(
    endpoint: str, tasks: int, seconds: float, on_warm: Callable[[], None] = lambda: None
) -> Sequence[float]:
    """Return the latencies of `tasks` loops of acquire and release, each of a lock of its own."""
    context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
    client, latencies_s = Client(connect(context, endpoint)), array("d")

    def operation_of(name: str) -> loops.Operation:
        kinds = itertools.cycle((ACQUIRE, RELEASE))
        return lambda: client.call(next(kinds), name)

    operations = [operation_of(f"bench/{number}") for number in range(tasks)]
    try:
        async with asyncio.timeout(seconds + WAIT_S):
            await loops.repeat_in_tasks(operations, WARM_UP_S)
            on_warm()
            await loops.closed_loop(operations, seconds, latencies_s.append)
    except TimeoutError:
        raise WorkerFailed("the nodes of the bare path do not respond; run it again") from None
    finally:
        client.socket.close()
        context.term()
    return latencies_s


def run_bare(tasks: int, seconds: float, durability: str = "fsync") -> Figures:
    """Measure the bare path with `tasks` loops in this process and three nodes beside it."""
    own_cpu_s = []

    def read_cpu() -> None:
        own_cpu_s.append(time.process_time())
        for node in nodes.values():
            node.signal()

    with bare_nodes(durability) as (endpoint, nodes):
        latencies_s = asyncio.run(drive(endpoint, tasks, seconds, on_warm=read_cpu))
        read_cpu()
        cpu_s = {name: float(node.expect("done")) for name, node in nodes.items()}
    cpu_s["client"] = own_cpu_s[1] - own_cpu_s[0]
    return summarize(
        "bare path", latencies_s, tasks=tasks, seconds=seconds, durability=durability, cpu_s=cpu_s
    )
