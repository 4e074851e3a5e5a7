"""Dead letters stay whatever room is left, and take none from other queues."""

import pytest

from coterie.protocols.errors import Code
from coterie.protocols.limits.admission import TALLY_S
from coterie.protocols.migration import rules
from coterie.protocols.plugin import Failure
from coterie.protocols.queue.messages import (
    REJECTED,
    DropDeadLetters,
    Processed,
    Purge,
)
from coterie.protocols.queue.state import dead_letters
from coterie.protocols.queue.state.records import STEP

from .test_space import consume
from support.backlog_leader import BODIES, DISK, KIB, MEMORY, Leader
from support.queue_partition import Partition

LIMIT = 256 * KIB


def dead(env, name="q"):
    return len(env.table.queues[name].store.dead)


def fail_until_refused(env):
    while not isinstance(refusal := env.put(*[b"x"] * 50), Failure):
        consume(env, 50, REJECTED, reason_bytes=100)
        env.wait(TALLY_S)
    return refusal


@pytest.mark.parametrize("short", ["memory", "disk", MEMORY, DISK])
def test_no_shortage_deletes_one(monkeypatch, short):
    monkeypatch.setattr(dead_letters, "DEAD_MAX", 2)
    env = Leader()
    env.put(*[b"x"] * 10)
    consume(env, 10, REJECTED)
    if short in (MEMORY, DISK):
        env.hear(short, 100, free=-100)
    else:
        getattr(env.plugin.quotas, short).limit = 100
    assert env.put(b"mail").code is Code.FULL
    env.wait(100)
    assert dead(env) == 10


@pytest.mark.slow
def test_a_queue_that_is_full_of_them_refuses_only_its_own_puts():
    env = Leader(memory_bytes=LIMIT)
    env.put(b"failed once", name="short")
    consume(env, 1, REJECTED, queue="short")
    refusal = fail_until_refused(env)
    assert refusal.code is Code.FULL
    for words in ("'q'", f"{dead(env)} dead letters", "purge --dead", "dead_retention"):
        assert words in refusal.text
    assert env.used(MEMORY) < LIMIT
    for _ in range(5):  # far more than a small queue's allowance
        assert env.put(*BODIES[:8], name="short").ids
    assert len(consume(env, 80, queue="short")) == 40
    env.request(Purge("q", dead=True))
    env.wait(TALLY_S)
    assert env.put(b"x").ids


@pytest.mark.slow
def test_a_failing_backlog_waits_on_disk_until_they_are_purged():
    env, backlog = Leader(memory_bytes=LIMIT), 6_000
    for _ in range(backlog // 100):
        assert env.put(*[b"x"] * 100).ids
        env.wait(TALLY_S)
    while consume(env, 50, REJECTED, reason_bytes=100):
        assert env.used(MEMORY) < 1.5 * LIMIT
    assert 0 < dead(env) == backlog - env.table.queues["q"].store.length < backlog
    assert env.put(b"other", name="short").ids
    assert consume(env, 1, queue="short") == [b"other"]
    env.request(Purge("q", dead=True))
    env.wait(TALLY_S)
    assert consume(env, 1) == [b"x"]


def test_a_smaller_follower_holds_the_backlog_back_too():
    env = Leader()
    env.put(*[b"x"] * 20)
    consume(env, 10, REJECTED)
    env.hear(MEMORY, KIB, free=-KIB)
    assert consume(env, 1) == []
    env.hear(MEMORY, KIB, free=KIB)
    assert consume(env, 1) == [b"x"]


@pytest.mark.parametrize(("free", "delivered"), [(KIB, [b"x"]), (-KIB, [])])
def test_dead_letters_hold_a_backlog_back_only_once_no_memory_is_left(free, delivered):
    env = Leader()
    env.put(*[b"x"] * 30)
    consume(env, 20, REJECTED)
    env.hear(MEMORY, 64 * KIB, free=free)
    assert consume(env, 1) == delivered


@pytest.mark.parametrize(
    ("version", "kept"), [(rules.KEPT_DEAD_LETTERS, b"cba"), (7, b"cb")], ids=["new", "old"]
)
def test_only_an_old_log_drops_by_count(monkeypatch, version, kept):
    monkeypatch.setattr(dead_letters, "DEAD_MAX", 2)
    partition = Partition()
    partition.moment.cluster_version = version
    partition.declare()
    partition.put(b"a", b"b", b"c")
    for one in reversed(partition.lease(3)):
        partition.settle("reject", one)
    queue = partition.queue()
    assert b"".join(record.row.body for record in queue.store.dead.values()) == kept
    recent = queue.outcomes.dropped.at(partition.moment.real_time_us)
    assert queue.dropped == recent == 3 - len(kept)


def test_a_stored_drop_leaves_the_latest_dead_letters():
    partition = Partition()
    partition.declare()
    partition.put(b"a", b"b", b"c")
    for one in partition.lease(3):
        partition.settle("reject", one)
    assert partition.apply(DropDeadLetters("q", STEP, kept=2)) == Processed(1)
    assert partition.apply(DropDeadLetters("q", STEP, kept=3)) == Processed(0)
