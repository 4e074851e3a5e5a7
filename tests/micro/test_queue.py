"""What a partition pays for a message in each step of its life, in entries of 256."""

from __future__ import annotations

from itertools import count

import pytest
from pytest_benchmark.fixture import BenchmarkFixture

from coterie.protocols.plugin import NO_DEDUP, Command, Internal, Operation, Result
from coterie.protocols.queue import admission
from coterie.protocols.queue.messages import (
    ACK,
    DONE,
    MESSAGES,
    Declare,
    Lease,
    Leased,
    Put,
    QueueSettings,
    Row,
    Settle,
    Settled,
    Settlement,
)
from coterie.protocols.queue.state.records import MESSAGE_BYTES
from coterie.protocols.queue.state.table import QueueTable
from coterie.protocols.records import COMMANDS, Entry
from coterie.protocols.replica.commands import CommandCodec
from coterie.protocols.replica.replica import Replica

from support.queue_partition import SECOND

pytestmark = [
    pytest.mark.slow,
    pytest.mark.benchmark(group="queue", max_time=0.3, min_rounds=5, disable_gc=True),
]

ROWS = 256
BODY = b"x" * 100


class Applier:
    """A replica of partition 1, as a follower feeds it: from the bytes of entries."""

    def __init__(self) -> None:
        self.codec = CommandCodec({"queue": MESSAGES})
        self.table = QueueTable()
        self.replica = Replica(1, {"queue": self.table}, self.codec)
        self.index = count(1)
        self.apply(Declare("q", QueueSettings()))

    def encode(self, operation: Operation | Internal) -> bytes:
        return self.codec.encode([Command("queue", 0, 0, 0, 0, [NO_DEDUP], [operation])])

    def feed(self, payload: bytes) -> Result:
        entry = Entry(next(self.index), 1, 100 * SECOND, COMMANDS, payload)
        ((result,),) = self.replica.apply(entry)
        return result

    def apply(self, operation: Operation | Internal) -> Result:
        return self.feed(self.encode(operation))

    def fill(self, messages: int) -> None:
        payload = self.encode(put())
        for _ in range(messages // ROWS):
            self.feed(payload)

    def lease(self) -> list[Settlement]:
        leased = self.apply(Lease("q", 7, 1, ROWS, True))
        assert isinstance(leased, Leased) and leased.count == ROWS
        holder = self.table.queues["q"].store.holders[7, 1]
        tokens = range(leased.first, leased.first + leased.count)
        return [Settlement(holder[token], token, ACK) for token in tokens]


def put() -> Put:
    return Put("q", tuple(Row(BODY, wall_us=1_700_000_000_000_000 + n) for n in range(ROWS)))


@pytest.fixture
def applier() -> Applier:
    return Applier()


def test_weigh_a_put_of_256(benchmark: BenchmarkFixture) -> None:
    assert benchmark(admission.estimate_bytes, put()) == (ROWS * (100 + MESSAGE_BYTES), 0)


def test_encode_an_entry_of_256(benchmark: BenchmarkFixture, applier: Applier) -> None:
    assert len(benchmark(applier.encode, put())) > ROWS * 100


def test_apply_a_put_of_256(benchmark: BenchmarkFixture, applier: Applier) -> None:
    payload = applier.encode(put())
    benchmark.pedantic(applier.feed, (payload,), rounds=200)
    assert applier.table.queues["q"].store.ready == 200 * ROWS


def test_apply_a_lease_of_256(benchmark: BenchmarkFixture, applier: Applier) -> None:
    applier.fill(100 * ROWS)
    payload = applier.encode(Lease("q", 7, 1, ROWS, True))
    result = benchmark.pedantic(applier.feed, (payload,), rounds=100)
    assert isinstance(result, Leased) and result.count == ROWS


def test_apply_a_settle_of_256(benchmark: BenchmarkFixture, applier: Applier) -> None:
    applier.fill(100 * ROWS)
    payloads = [applier.encode(Settle("q", tuple(applier.lease()))) for _ in range(100)]
    result = benchmark.pedantic(lambda: applier.feed(payloads.pop()), rounds=100)
    assert result == Settled((DONE,) * ROWS)


def test_begin_a_snapshot_of_100_000(benchmark: BenchmarkFixture, applier: Applier) -> None:
    """What happens within the turn: shallow copies."""
    applier.fill(100_000)
    for _ in range(40):
        applier.lease()
    expected = list(applier.table.snapshot())
    begun = benchmark(applier.table.snapshot)
    applier.lease()
    assert list(begun) == expected
    assert list(applier.table.snapshot()) != expected


def test_encode_a_snapshot_of_100_000(benchmark: BenchmarkFixture, applier: Applier) -> None:
    applier.fill(100_000)
    chunks = benchmark.pedantic(lambda: list(applier.table.snapshot()), rounds=5)
    assert len(chunks) > 100


def test_restore_a_snapshot_of_100_000(benchmark: BenchmarkFixture, applier: Applier) -> None:
    applier.fill(100_000)
    chunks = list(applier.table.snapshot())

    def restore() -> QueueTable:
        table = QueueTable()
        for chunk in chunks:
            table.restore(chunk)
        return table

    table = benchmark.pedantic(restore, rounds=5)
    assert table.queues["q"].store.ready == applier.table.queues["q"].store.ready
