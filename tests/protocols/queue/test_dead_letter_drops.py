"""Dead letters stay while there is room, and none is dropped without a report."""

import pytest

from coterie.protocols.errors import Code
from coterie.protocols.migration import rules
from coterie.protocols.plugin import Failure
from coterie.protocols.queue import dead_letters
from coterie.protocols.queue.dead_letters import DropSettings
from coterie.protocols.queue.messages import (
    REJECTED,
    DropDeadLetters,
    GetStats,
    Processed,
    ReportShortage,
    Settle,
    Settlement,
    Shortage,
)
from coterie.protocols.queue.plugin import MEMORY_BYTES
from coterie.protocols.queue.quotas import DISK, DROPPING, MEMORY
from coterie.protocols.queue.state import queue as queue_module
from coterie.protocols.queue.state.records import STEP

from support.backlog_leader import Leader
from support.queue_leader import come
from support.queue_partition import Partition

KEPT = 3


@pytest.fixture
def env(monkeypatch):
    monkeypatch.setattr(dead_letters, "DROPS", 1)
    env = Leader(MEMORY_BYTES)
    env.plugin.quotas.resident_bytes = MEMORY_BYTES
    env.plugin.dropper.settings = DropSettings(kept=KEPT)
    kill(env, 10)
    return env


def kill(env, count, name="q"):
    """The messages die in the reverse order of their ids."""
    env.put(*[b"%d" % number for number in range(count)], name=name)
    come(env, queue=name, credit=count, waiting=count)
    come(env, queue=name, credit=0, waiting=0)
    leased = reversed(env.table.queues[name].store.leased.values())
    env.request(Settle(name, tuple(Settlement(one.id, one.token, REJECTED) for one in leased)))
    env.wait(0.1)


def dead(env, name="q"):
    return [int(record.row.body) for record in env.table.queues[name].store.dead.values()]


def use_share(env, share, setting=MEMORY):
    quotas = env.plugin.quotas
    limit = int(quotas.used()[setting] / share)
    setattr(quotas, "memory_bytes" if setting == MEMORY else "disk_bytes", limit)
    env.wait(0.1)


@pytest.mark.parametrize(
    ("version", "kept"), [(rules.KEPT_DEAD_LETTERS, b"cba"), (7, b"cb")], ids=["new", "old"]
)
def test_only_an_older_cluster_drops_by_count_and_reports_it(monkeypatch, version, kept):
    monkeypatch.setattr(queue_module, "DEAD_MAX", 2)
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


def test_the_warning_alone_drops_nothing(env):
    use_share(env, 0.8)
    env.wait(100)
    assert len(dead(env)) == 10


@pytest.mark.parametrize("setting", [MEMORY, DISK])
def test_those_that_died_first_go_at_once(env, setting):
    use_share(env, 100, setting)
    assert dead(env) == [2, 1, 0]
    (stats,) = env.request(GetStats("q", exact=True))[0].queues
    assert stats.dropped == stats.recently_dropped == 7


def test_a_put_is_not_refused_while_dead_letters_can_give_way(env):
    quotas = env.plugin.quotas
    large = bytes(quotas.used()[MEMORY] // 4)
    quotas.memory_bytes = quotas.used()[MEMORY]
    assert env.put(large, delay_us=1) == DROPPING
    env.wait(0.1)
    assert type(env.put(large, delay_us=1)) is not Failure


def test_a_put_gets_full_once_only_the_kept_dead_letters_are_left(env):
    use_share(env, 100)
    assert env.put(b"mail").code == Code.FULL


def test_a_put_is_told_to_retry_if_a_follower_can_drop(env):
    short = Shortage(MEMORY, 100, free=-100, queue="q", bytes=1, can_drop=True)
    env.plugin.on_message("node2", ReportShortage((1,), (short,)))
    assert env.put(b"mail") == DROPPING


def test_drops_end_with_the_pressure_and_resume(env):
    kill(env, 10, "short")
    use_share(env, 0.86)
    left = len(dead(env))
    assert KEPT < left < 10 and len(dead(env, "short")) == 10
    use_share(env, 0.86)
    env.wait(0.1)
    assert len(dead(env)) < left


def test_a_followers_shortage_counts(env):
    report = ReportShortage((1,), (Shortage(MEMORY, 1 << 20, free=0, queue="q", bytes=1),))
    env.plugin.on_message("node2", report)
    env.wait(1)
    assert dead(env) == [2, 1, 0]


def test_drops_keep_up_with_deaths(env):
    dropper, now = env.plugin.dropper, env.port.clock + 1
    env.plugin.quotas.memory_bytes = 1
    dropper.watch([1])
    assert dropper.due(1, env.table, now) == [DropDeadLetters("q", 1, KEPT)]
    dropper.settings = DropSettings(kept=0)  # As if three more had died.
    assert sum(one.count for one in dropper.due(1, env.table, now)) > 3


def test_a_late_entry_leaves_the_latest_dead_letters():
    partition = Partition()
    partition.declare()
    partition.put(b"a", b"b", b"c")
    for one in partition.lease(3):
        partition.settle("reject", one)
    assert partition.apply(DropDeadLetters("q", STEP, kept=2)) == Processed(1)
    assert partition.apply(DropDeadLetters("q", STEP, kept=3)) == Processed(0)
