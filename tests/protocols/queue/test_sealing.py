"""Sealing and compaction in the state machine, and the memory that messages take."""

from __future__ import annotations

import gc
import random
import sysconfig
import tracemalloc
from collections.abc import Callable
from typing import Any

import pytest
from msgspec.structs import replace

from coterie.protocols.queue.messages import (
    DROP_OLDEST,
    REJECT,
    REJECTED,
    CancelMessages,
    Compact,
    Configure,
    ConfigureSettings,
    Declare,
    DeleteQueue,
    DropDeadLetters,
    Expire,
    GetStats,
    Lease,
    Peek,
    Purge,
    Put,
    QueueSettings,
    Recall,
    Redrive,
    RescheduleMessages,
    Row,
    Settle,
    Settlement,
    SomeSettings,
    Stored,
)
from coterie.protocols.queue.state import files, garbage, leasing, snapshot

from support.queue_partition import SECOND, VERBS, Partition

pytestmark = pytest.mark.slow

NAMES = ("p", "q")


def replicated_stats(partition: Partition) -> list[Any]:
    """A replica that starts from a snapshot judges anew whether a queue is failing."""
    return [replace(one, failing=False) for one in partition.query(GetStats()).queues]


class Replicas:
    """`leader` and `follower` seal, and `resident` never does. Each frees garbage at its own pace.
    A compaction is applied some time after it was prepared, as in a cluster."""

    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)
        self.leader, self.follower, self.resident = Partition(), Partition(), Partition()
        self.leases: list[tuple[str, int, int]] = []
        self.ids: dict[str, list[int]] = {name: [1] for name in NAMES}
        self.compactions: list[Compact] = []
        for name in NAMES:
            self.apply(Declare(name, self.settings()))

    def apply(self, operation: Any) -> Any:
        result = self.resident.apply(operation)
        assert self.leader.apply(operation) == self.follower.apply(operation) == result
        return result

    def apply_to_files(self, operation: Any) -> None:
        assert self.leader.apply(operation) == self.follower.apply(operation)
        self.resident.moment.number += 1

    def settings(self) -> QueueSettings:
        pick = self.random.choice
        return QueueSettings(
            visibility_us=SECOND,
            max_deliveries=pick([2, 4]),
            max_length=pick([0, 0, 15]),
            max_bytes=pick([0, 0, 300]),
            on_full=pick([REJECT, DROP_OLDEST, DROP_OLDEST]),
            dedup_us=3 * SECOND,
        )

    def row(self, plain: bool) -> Row:
        pick = self.random.choice
        body, headers = self.random.randbytes(pick([0, 3, 30])), pick([(), (), (("a", "é"),)])
        if plain:
            return Row(body, headers=headers, wall_us=5)
        return Row(
            body,
            delay_us=pick([0, 0, 0, SECOND]),
            ttl_us=pick([0, 0, 0, 4 * SECOND]),
            priority=pick([0, 0, 5, -1]),
            dedup_id=pick(["", "", "", "x", "y"]),
            group=pick(["", "", "g", "h"]),
            headers=headers,
        )

    def put(self, name: str) -> None:
        plain, atomic = self.random.random() < 0.5, self.random.random() < 0.3
        rows = tuple(self.row(plain) for _ in range(self.random.randint(1, 9)))
        put = Put(name, rows, atomic)
        if self.random.random() < 0.25:
            put = Put(name, rows[:1], key=self.random.choice("kl"), replaces=atomic)
        if type(stored := self.apply(put)) is Stored:
            self.ids[name] += stored.ids

    def edit(self, name: str) -> None:
        pick, ids = self.random.choice, tuple(self.random.choices(self.ids[name][-30:], k=3))
        for query in (Peek(name, id=ids[0]), Peek(name, key="k")):
            assert self.leader.peek(query) == self.resident.query(query)
        key, delay_us = pick(["", "k"]), pick([0, SECOND])
        self.apply(
            pick([CancelMessages(name, ids, key), RescheduleMessages(name, ids, key, delay_us)])
        )

    def lease(self, name: str) -> None:
        client, count = self.random.randint(7, 8), self.random.randint(1, 6)
        leased = self.apply(Lease(name, client, 1, count, self.random.random() < 0.8))
        wanted = self.resident.by_tokens(leased.first, leased.count, name)
        for replica in (self.leader, self.follower):
            found = replica.by_tokens(leased.first, leased.count, name)
            assert [(r.id, r.at_us, replica.row(r)) for r in found] == [
                (r.id, r.at_us, self.resident.row(r)) for r in wanted
            ]
        self.leases += [(name, record.id, record.token) for record in wanted]

    def settle(self, name: str) -> None:
        pick, rows = self.random.choice, []
        for queue, message, token in self.leases[-12:]:
            if queue == name and self.random.random() < 0.4:
                verb = VERBS[pick(["ack", "ack", *VERBS])]
                rows.append(Settlement(message, token, verb, pick([0, SECOND]), pick(["", "no"])))
        self.apply(Settle(name, tuple(rows)))

    def pass_time(self, name: str) -> None:
        for replica in (self.leader, self.follower, self.resident):
            replica.moment.time_us += 700_000
        self.apply(Expire(self.leader.table.passed(self.leader.moment.time_us, 20)))

    def administer(self, name: str) -> None:
        operations = [
            Purge(name),
            DeleteQueue(name),
            Redrive(name),
            DropDeadLetters(name, 3, kept=1),
            Configure(name, self.settings()),
            ConfigureSettings(name, SomeSettings(group_concurrency=self.random.randint(1, 3))),
            Recall(name, 7, 1, 1 << 62),
        ]
        self.apply(self.random.choice(operations))
        self.apply(Declare(name, self.settings()))

    def seal(self, name: str) -> None:
        pick = self.random.choice
        self.apply_to_files(self.leader.sealing(pick([1, 100, 1_000]), pick([100, 10_000])))

    def compact(self, name: str) -> None:
        if self.compactions:
            self.apply_to_files(self.compactions.pop())
        elif numbers := list(self.leader.table.shared.files.uses):
            self.compactions.append(self.leader.compaction(self.random.choice(numbers)))

    def free(self, name: str) -> None:
        replica = self.random.choice([self.leader, self.follower])
        for _ in range(self.random.choice([1, 100])):
            replica.table.free()

    def restore(self, name: str) -> None:
        self.follower = self.leader.twin()

    def elect(self, name: str) -> None:
        self.leader, self.follower = self.follower, self.leader

    def step(self) -> None:
        steps = [self.put, self.lease, self.settle, self.pass_time, self.seal, self.compact] * 2
        steps += [self.administer, self.edit, self.edit, self.free, self.restore, self.elect]
        name = self.random.choice(NAMES)
        self.random.choice(steps)(name)
        assert list(self.leader.table.snapshot()) == list(self.follower.table.snapshot())
        self.leader.table.check()
        assert replicated_stats(self.leader) == replicated_stats(self.resident)
        for query in (Peek(name, 1_000), Peek(name, 1_000, dead=True)):
            assert self.leader.peek(query) == self.resident.query(query)


@pytest.mark.parametrize("seed", range(8))
def test_sealing_changes_no_outcome(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(garbage, "STEP", 2)
    monkeypatch.setattr(leasing, "LEASE_BYTES", 70)
    monkeypatch.setattr(files, "BLOCK_ROWS", 7)
    monkeypatch.setattr(files, "WORK_MAX", 60)
    monkeypatch.setattr(snapshot, "CHUNK_RECORDS", 5)
    replicas = Replicas(seed)
    for _ in range(400):
        replicas.step()
    for name in NAMES:
        replicas.apply(DeleteQueue(name))
    for table in (replicas.leader.table, replicas.follower.table):
        while table.has_garbage:
            table.free()
        assert (table.shared.memory, table.shared.files.ledger.live) == (0, {})


def acknowledge(partition: Partition, count: int) -> None:
    for record in partition.lease(count):
        partition.settle("ack", record)


def test_a_file_that_empties_during_its_compaction_is_compacted_again() -> None:
    partition = Partition()
    partition.declare()
    partition.put(*[b"x" * 100] * 100)
    partition.apply(partition.sealing())
    acknowledge(partition, 50)
    (number,) = partition.table.shared.files.sparse
    compaction = partition.compaction(number)
    acknowledge(partition, 49)
    partition.apply(compaction)
    assert list(partition.table.shared.files.sparse) == [number]
    partition.apply(partition.compaction(number))
    assert not partition.table.shared.files.sparse
    assert partition.table.shared.files.ledger.bytes < 300


def test_acks_of_consecutive_positions_in_two_blocks_free_each_its_own_row(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(files, "BLOCK_ROWS", 2)
    partition = Partition()
    partition.declare()
    partition.put(*[b"x"] * 4)
    partition.apply(partition.sealing())
    first, *_, last = partition.lease(4)
    partition.settle_all([Settlement(one.id, one.token, VERBS["ack"]) for one in (first, last)])
    (use,) = partition.table.shared.files.uses.values()
    assert use.masks == [0b10, 0b01]


def test_a_restart_does_not_make_a_full_file_sparse() -> None:
    """The rows are much larger than their estimate."""
    partition = Partition()
    partition.declare()
    partition.put(*[b"x"] * 10, group="g" * 200)
    partition.apply(partition.sealing())
    assert not partition.twin().table.shared.files.sparse


BODY, WALL_US, HOUR_US = b"x" * 100, 1_790_000_000_000_000, 3_600 * SECOND
KINDS: dict[str, Callable[[int], dict[str, Any]]] = {
    "plain": lambda n: {},
    "headers": lambda n: {"headers": (("name", "value"),) * 8},
    "wide headers": lambda n: {"headers": (("name", "\N{SNAKE}" * 200),)},
    "delayed": lambda n: {"delay_us": HOUR_US + n * SECOND},
    "ttl": lambda n: {"ttl_us": HOUR_US + n * SECOND // 10},
    "one group": lambda n: {"group": "group"},
    "many groups": lambda n: {"group": f"group {n}"},
    "dead": lambda n: {},
}


MARGIN = 1.3 if sysconfig.get_config_var("Py_GIL_DISABLED") else 1.2
"""Without the GIL, numbers and strings have larger headers."""


def traced_bytes() -> int:
    gc.collect()  # without the GIL, it keeps a stack of its own
    collector = tracemalloc.Filter(False, __file__, traced_bytes.__code__.co_firstlineno + 1)
    return sum(one.size for one in tracemalloc.take_snapshot().filter_traces([collector]).traces)


@pytest.mark.parametrize("kind", KINDS)
def test_the_estimate_covers_real_memory(kind: str) -> None:
    partition, count, slack = Partition(), 600, 20_000
    partition.declare()

    def assert_covered() -> None:
        assert traced_bytes() < MARGIN * partition.table.shared.memory + slack

    tracemalloc.start()
    try:
        for number in range(count):
            partition.put(BODY, wall_us=WALL_US, **KINDS[kind](number))
        if kind == "dead":
            partition.settle_all(
                [
                    Settlement(r.id, r.token, REJECTED, 0, "r" * 1_000)
                    for r in partition.lease(count)
                ]
            )
        assert_covered()
        partition.apply(partition.sealing())
        partition.disk.clear()
        if "headers" not in kind and kind != "plain":  # these now take less than the slack
            assert_covered()
    finally:
        tracemalloc.stop()


def test_a_sealed_plain_message_is_charged_a_few_bytes() -> None:
    partition = Partition()
    partition.declare()
    for _ in range(1_000):
        partition.pass_time(0.001)
        partition.put(BODY)
    partition.apply(partition.sealing())
    assert partition.table.shared.memory < 16 * 1_000
