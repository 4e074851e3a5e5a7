"""The leader's use of body files, and the limits on memory and disk, over a fake disk."""

from __future__ import annotations

from typing import Any

import pytest

from coterie.protocols.errors import Code
from coterie.protocols.limits.admission import TALLY_S
from coterie.protocols.limits.shortages import REPORT_TTL_S
from coterie.protocols.plugin import Failure
from coterie.protocols.queue import rations
from coterie.protocols.queue.delivery.deliveries import RETRY_S
from coterie.protocols.queue.messages import (
    NACK,
    ROOM,
    ConditionMet,
    Delivery,
    Peek,
    Purge,
    Settle,
    Settlement,
    WatchCondition,
)
from coterie.protocols.queue.plugin import SCAN_S
from coterie.protocols.queue.rations import Ration
from coterie.protocols.records import Member

from support.backlog_leader import BODIES, DISK, KIB, MEMORY, Leader
from support.control_group import code
from support.queue_leader import come, put, update_credit
from support.queue_partition import SECOND


@pytest.fixture
def env() -> Leader:
    """Has a backlog in one body file."""
    env = Leader()
    env.put(b"hello", name="short")
    env.put(*BODIES)
    assert [file.count for file in env.table.shared.files.ledger.live.values()] == [10]
    return env


# Sealing and reading


def test_a_short_queue_stays_in_memory(env: Leader) -> None:
    come(env, queue="short")
    assert env.received() == [b"hello"]
    assert not env.reads


def test_a_failed_seal_is_retried_after_a_pause() -> None:
    env = Leader()
    env.request(put(*BODIES))
    env.turn(commit=False)
    env.port.fail(Failure(Code.BUSY))
    env.rest()
    assert not env.table.shared.files.uses
    env.wait(0.2)
    assert env.table.shared.resident == 0


def test_deliveries_keep_their_order_when_reads_do_not(env: Leader) -> None:
    env.put(b"resident")
    come(env, credit=50, waiting=50)
    assert env.received() == []
    env.finish_reads()
    assert env.received() == [*BODIES, b"resident"]


def test_a_sequential_consumer_is_read_ahead(env: Leader) -> None:
    come(env, credit=1)
    env.finish_reads()
    come(env, credit=12, waiting=12)
    assert env.received() == BODIES[:12], "without waiting for the disk"


def test_a_queue_stalls_until_its_block_is_repaired(env: Leader) -> None:
    env.damaged = {0}
    come(env, credit=2, waiting=2)
    come(env, client=8, credit=9, waiting=9)
    env.wait(RETRY_S)
    env.wait(RETRY_S)
    assert env.received() == []
    assert len(env.table.queues["q"].store.leased) == 2
    come(env, 2, queue="short")
    assert env.received() == [b"hello"]
    env.damaged = set()
    env.wait(2 * RETRY_S)
    assert env.received() == BODIES[:11]


def test_a_purge_ends_a_stall(env: Leader) -> None:
    env.damaged = {0}
    come(env)
    env.wait(31)
    env.request(Purge("q"))
    env.put(b"new")
    env.wait(2 * RETRY_S)
    come(env)
    assert env.received() == [b"new"]


def test_a_lease_that_ended_during_its_read_is_not_sent(env: Leader) -> None:
    come(env)
    env.pass_time(31)
    env.rest()
    env.finish_reads()
    assert env.received() == []


def test_a_read_of_an_earlier_term_sends_nothing(env: Leader) -> None:
    come(env)
    env.elect()
    env.finish_reads()
    assert env.received() == []
    come(env)
    assert env.received() == BODIES[:1]


def test_a_peek_waits_for_the_disk(env: Leader) -> None:
    env.send(Peek("q", 6), Peek("short", 1))
    env.turn()
    assert not env.port.responses
    env.finish_reads()
    found = [[one.body for one in result.messages] for result in env.port.responded()]
    assert found == [BODIES[:6], [b"hello"]]


def test_a_peek_at_a_damaged_block_is_busy(env: Leader) -> None:
    env.damaged = {0}
    env.send(Peek("q", 1))
    env.turn()
    env.finish_reads()
    assert code(env.port.responded()[0]) is Code.BUSY


def test_the_cache_is_emptied_when_idle(env: Leader) -> None:
    come(env)
    env.finish_reads()
    assert env.plugin.status()["memory_bytes"] > env.table.shared.memory
    env.wait(3)
    env.wait(3)
    assert env.plugin.status()["memory_bytes"] == env.table.shared.memory


def test_one_old_message_does_not_pin_its_file(env: Leader) -> None:
    come(env, credit=40, waiting=40)
    env.finish_reads()
    env.acknowledge(39)
    for _ in range(3):
        env.wait(3)
    assert env.plugin.status()["disk_bytes"] < 2 * KIB
    env.received()
    come(env, resend=True)
    env.finish_reads()
    assert env.received() == BODIES[:1]


# Limits


@pytest.mark.slow
@pytest.mark.parametrize(("setting", "row"), [(DISK, {}), (MEMORY, {"delay_us": 900 * SECOND})])
def test_full_names_the_backlog_and_spares_short_queues(setting: str, row: dict[str, int]) -> None:
    env = Leader(memory_bytes=128 * KIB)
    env.plugin.quotas.disk.limit = 128 * KIB if setting == DISK else 1 << 30
    refusal = env.fill(**row)
    assert refusal.code is Code.FULL
    assert setting in refusal.text and "queue 'q' holds" in refusal.text
    assert env.put(b"hello", name="short").ids


@pytest.mark.slow
def test_many_short_queues_leave_room_for_an_empty_one() -> None:
    """Together they exceed the reserve, but they were there before the backlog."""
    env = Leader()
    env.plugin.quotas.disk.limit = 256 * KIB
    for number in range(16):
        env.declare(f"s{number}")
        env.put(*BODIES[:3], name=f"s{number}")
    env.fill()
    assert env.put(b"hello", name="short").ids


@pytest.mark.slow
def test_short_queues_together_stay_within_the_limit() -> None:
    env = Leader()
    env.plugin.quotas.disk.limit = 128 * KIB
    env.fill()
    for number in range(40):
        env.declare(f"s{number}")
        env.put(BODIES[0], name=f"s{number}")
    assert env.used(DISK) <= 128 * KIB


def test_a_producer_of_delayed_messages_waits_until_they_fit() -> None:
    env = Leader(memory_bytes=64 * KIB)
    env.fill(delay_us=900 * SECOND)
    assert not env.request(WatchCondition("q", ROOM, 8, 8_000))[0].met
    env.request(Purge("q"))
    env.rest()
    assert (7, ConditionMet("q", ROOM)) in env.notifications()


@pytest.mark.parametrize("last", [{}, {"group": "g"}, {"ttl_us": 3600 * SECOND}])
def test_nacks_with_a_delay_do_not_move_a_backlog_into_memory(
    monkeypatch: pytest.MonkeyPatch, last: dict[str, Any]
) -> None:
    monkeypatch.setattr(rations, "RATION_MAX", 10)
    env = Leader(memory_bytes=32 * KIB)
    env.put(*[b"x"] * 300)
    env.put(b"y", **last)
    store = env.table.queues["q"].store

    def refuse_some() -> int:
        come(env, known=max((d.token for d in delivered), default=0), credit=10, waiting=10)
        env.finish_reads()
        fresh = [one for _, frame in env.notifications() for one in frame.deliveries]
        delivered.extend(fresh)
        if rows := tuple(Settlement(one.id, one.token, NACK, 60 * SECOND) for one in fresh):
            env.request(Settle("q", rows))
            env.wait(2 * SCAN_S)
        return len(fresh)

    delivered: list[Delivery] = []
    memory, backlog = 0, store.fresh.count
    while refuse_some():
        assert memory <= 32 * KIB or store.fresh.count == backlog
        memory, backlog = env.table.shared.memory, store.fresh.count
        assert memory < (32 + 9) * KIB  # the limit, and ten failed messages
    assert store.fresh.count > 200
    env.wait(61)
    assert refuse_some() == 10


@pytest.mark.parametrize("backlog", [False, True])
def test_a_queue_that_only_redelivers_serves_the_suspects_even_behind_its_backlog(
    monkeypatch: pytest.MonkeyPatch, backlog: bool
) -> None:
    env = Leader()
    env.put(b"poison")
    if backlog:
        env.put(b"backlog")
    for consumer in (1, 2):
        come(env, consumer, credit=1, waiting=1)
        env.wait(31)
    env.wait(31)
    env.notifications()
    monkeypatch.setattr(env.plugin._dispatchers[1], "_ration", lambda _: Ration(10, no_fresh=True))
    come(env, 3, client=9)
    assert env.received() == [b"poison"]


@pytest.mark.slow
def test_expiries_do_not_move_a_backlog_into_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rations, "RATION_MAX", 10)
    env = Leader(memory_bytes=32 * KIB)
    env.put(*[b"x"] * 300)
    queue = env.table.queues["q"]
    for client in range(100, 160):
        come(env, client=client, credit=10, waiting=10)
        env.finish_reads()
        env.wait(31)
    assert env.table.shared.memory < 48 * KIB
    env.wait(31)
    for client in range(200, 300):
        come(env, client=client, credit=10, waiting=10)
        env.finish_reads()
        env.acknowledge(len(queue.store.leased))
        env.wait(2)
    assert queue.acked == 300


def test_a_second_consumer_gets_no_backlog_in_place_of_a_suspect(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    env = Leader()
    env.put(b"a", b"b")
    for consumer in (1, 2):
        come(env, consumer, credit=2, waiting=2)
        env.wait(31)
    env.wait(31)
    env.put(b"backlog")
    env.notifications()
    monkeypatch.setattr(env.plugin._dispatchers[1], "_ration", lambda _: Ration(10, no_fresh=True))
    for consumer in (3, 4):
        env.send(update_credit(consumer))
        env.turn(commit=False)
    env.rest()
    assert env.received() == [b"a"]


@pytest.mark.parametrize("with_put", [False, True])
@pytest.mark.parametrize("expiries", [1, 2])
def test_a_second_client_gets_no_backlog_in_place_of_a_redelivery(
    monkeypatch: pytest.MonkeyPatch, expiries: int, with_put: bool
) -> None:
    env = Leader()
    env.put(b"a")
    for consumer in range(1, expiries + 1):
        come(env, consumer, credit=1, waiting=1)
        env.wait(31)
    env.wait(31)
    env.put(b"backlog")
    env.notifications()
    monkeypatch.setattr(env.plugin._dispatchers[1], "_ration", lambda _: Ration(10, no_fresh=True))
    if with_put:
        env.send(put(b"new"))
    for client in (103, 104):
        env.send(update_credit(1), client=client)
        env.turn(commit=False)
    env.rest()
    assert env.received() == [b"a"]


def test_puts_wait_for_a_slow_disk_and_the_longest_queue_first(env: Leader) -> None:
    env.put(*BODIES[:4])
    env.unwritten_bytes = 200 * KIB
    assert code(env.put(b"x")) is Code.BUSY
    assert env.put(b"x", name="short").ids


def test_a_follower_with_a_smaller_limit_stops_the_backlog(env: Leader) -> None:
    env.hear(DISK, 128 * KIB, free=14 * KIB)
    refusal = env.put(b"x")
    assert refusal.text.startswith("node2 has too little disk space") and "'q'" in refusal.text
    assert env.put(b"x", name="short").ids
    env.hear(DISK, 128 * KIB, free=16 * KIB)
    assert env.put(b"x").ids


def test_a_report_holds_only_for_its_partitions_and_for_a_while(env: Leader) -> None:
    env.hear(DISK, 128 * KIB, free=14 * KIB, group=2)
    assert env.put(b"x").ids
    env.hear(DISK, 128 * KIB, free=14 * KIB)
    assert DISK in env.put(b"x").text
    env.wait(REPORT_TTL_S)
    assert env.put(b"x").ids


def test_a_follower_reports_every_shortage_and_its_end(env: Leader) -> None:
    env.port.leading = False
    env.port.members = lambda: [Member(f"node{n}", n, True) for n in (1, 2)]
    env.plugin.on_leader(1, "node2", 8)
    env.plugin.quotas.disk.limit = env.plugin.quotas.memory.limit = KIB
    env.wait(TALLY_S)
    ((node, report),) = env.sent
    assert node == "node2" and [one.limit for one in report.of("node1", 1)] == [MEMORY, DISK]
    assert not report.groups, "a node of release 0.9 reads those as short of measured memory"
    env.plugin.quotas.disk.limit = env.plugin.quotas.memory.limit = 1 << 20
    env.wait(TALLY_S)
    assert [report.of("node1", 1) for _, report in env.sent[1:]] == [[]]


def test_puts_wait_while_bodies_wait_for_the_disk_and_long_queues_first() -> None:
    env = Leader()
    env.put(*BODIES[:5])
    env.unwritten_bytes = 200 * KIB
    assert code(env.put(b"x")) is Code.BUSY
    assert not isinstance(env.put(b"x", name="short"), Failure)
    env.unwritten_bytes = 600 * KIB
    assert code(env.put(b"x", name="short")) is Code.BUSY
    env.unwritten_bytes = 0
    assert not isinstance(env.put(b"x"), Failure)
