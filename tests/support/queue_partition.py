"""A partition's queues without a cluster: the real state machine, driven operation by operation
through the bytes of its log."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from msgspec.structs import replace

from coterie.protocols.plugin import NO_DEDUP, Command, Internal, Moment, Operation, Query
from coterie.protocols.queue.messages import (
    ACK,
    BEGIN,
    EXTEND,
    MESSAGES,
    NACK,
    REJECTED,
    RELEASE,
    Compact,
    Declare,
    Expire,
    Lease,
    Peek,
    Peeked,
    Put,
    QueueSettings,
    Row,
    Seal,
    SealPart,
    Settle,
    Settlement,
)
from coterie.protocols.queue.state.files import compact_block, decode_block
from coterie.protocols.queue.state.peeking import peek
from coterie.protocols.queue.state.queue import Queue
from coterie.protocols.queue.state.records import Record, SealedRow
from coterie.protocols.queue.state.table import QueueTable
from coterie.protocols.replica.commands import CommandCodec

SECOND = 1_000_000
VERBS = {
    "ack": ACK,
    "nack": NACK,
    "release": RELEASE,
    "reject": REJECTED,
    "extend": EXTEND,
    "begin": BEGIN,
}


class Partition:
    """A table, its operation number and its log time."""

    def __init__(self, table: QueueTable | None = None) -> None:
        self.table = table or QueueTable()
        self.moment = Moment(time_us=100 * SECOND, hints=[])
        self.codec = CommandCodec({"queue": MESSAGES})
        self.disk: dict[int, bytes] = {}
        """Every body file that was ever created, by number."""

    def apply(self, operation: Operation | Internal) -> Any:
        command = Command("queue", 0, 0, 0, 0, [NO_DEDUP], [operation])
        (decoded,) = self.codec.decode(self.codec.encode([command]))
        self.moment.number += 1
        result = self.table.apply(self.moment, decoded.operations[0])
        for file, data in self.table.shared.files.ledger.take_created():
            self.disk[file.number] = data
        return result

    def query(self, query: Query) -> Any:
        return self.table.query(self.moment, query)

    def pass_time(self, seconds: float, *, expire: bool = True) -> int:
        """Log time passes, and what has passed is expired; how much."""
        self.moment.time_us += int(seconds * SECOND)
        expired = 0
        while expire and (rows := self.table.passed(self.moment.time_us, 256)):
            expired += self.apply(Expire(rows)).count
        return expired

    def twin(self) -> Partition:
        """Another replica, restored from a snapshot of this one."""
        twin = Partition()
        for chunk in self.table.snapshot():
            twin.table.restore(chunk)
        twin.table.restored()
        twin.moment.number, twin.moment.time_us = self.moment.number, self.moment.time_us
        twin.moment.cluster_version, twin.disk = self.moment.cluster_version, dict(self.disk)
        return twin

    def queue(self, name: str = "q") -> Queue:
        return self.table.queues[name]

    # Body files

    def sealing(self, block_bytes: int = 64 << 10, file_bytes: int = 4 << 20) -> Seal:
        """An operation that seals every queue."""
        queues = self.table.queues.values()
        parts = tuple(SealPart(queue.name, tuple(queue.store.usage.unsealed)) for queue in queues)
        return Seal(parts, block_bytes, file_bytes)

    def compaction(self, number: int) -> Compact:
        use = self.table.shared.files.uses[number]
        kept = (compact_block(self._block(number, n), mask) for n, mask in enumerate(use.masks))
        return Compact(number, tuple(kept), use.bytes)

    def row(self, record: Record) -> Row | None:
        """Its whole row, from memory or from its body file, without its delay or position."""
        row = record.row
        if type(row) is SealedRow:
            row = decode_block(self._block(row.file, row.block))[row.position]
        return row and replace(row, delay_us=0)

    def peek(self, query: Peek) -> Peeked:
        selected = peek(self.queue(query.queue).store, query, self.moment, self.moment.real_time_us)
        return selected.result(map(self.row, selected.records))

    def _block(self, number: int, block: int) -> bytes:
        file = self.table.shared.files.uses[number].file
        data = self.disk[file.number][file.offset(block) : file.offset(block + 1)]
        assert file.is_intact(block, data)
        return data

    # Short forms of what most tests do

    def declare(self, name: str = "q", **settings: Any) -> Any:
        return self.apply(Declare(name, QueueSettings(**settings)))

    def put(self, *bodies: bytes, name: str = "q", atomic: bool = False, **row: Any) -> Any:
        return self.apply(Put(name, tuple(Row(body, **row) for body in bodies), atomic))

    def lease(
        self, count: int = 1, *, client: int = 7, consumer: int = 1, begun: bool = True,
        name: str = "q",
    ) -> list[Record]:  # fmt: skip
        """What was leased, in order of token."""
        leased = self.apply(Lease(name, client, consumer, count, begun))
        return self.by_tokens(leased.first, leased.count, name)

    def by_tokens(self, first: int, count: int, name: str = "q") -> list[Record]:
        by_token = {held.token: held for held in self.queue(name).store.leased.values()}
        return [by_token[token] for token in range(first, first + count)]

    def bodies(self, count: int = 1_000, **of: Any) -> list[bytes]:
        return [held.row.body for held in self.lease(count, **of)]

    def settle(self, verb: str, held: Record, name: str = "q", **of: Any) -> int:
        return self.settle_all([Settlement(held.id, held.token, VERBS[verb], **of)], name)[0]

    def settle_all(self, rows: Sequence[Settlement], name: str = "q") -> tuple[int, ...]:
        outcomes: tuple[int, ...] = self.apply(Settle(name, tuple(rows))).outcomes
        return outcomes
