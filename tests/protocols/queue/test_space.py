"""Allowances, the reclaiming of dead bytes, and how much of a backlog is read."""

import random
import string

import pytest

from coterie.protocols.errors import Code
from coterie.protocols.limits.admission import TALLY_S
from coterie.protocols.limits.catalog import allowance_of
from coterie.protocols.plugin import Failure
from coterie.protocols.queue.backlog.spilling import SpillSettings
from coterie.protocols.queue.delivery.deliveries import RETRY_S
from coterie.protocols.queue.messages import (
    ACK,
    REJECTED,
    ROOM,
    DeleteQueue,
    Put,
    Row,
    Settle,
    Settlement,
    WatchCondition,
)

from support.backlog_leader import BODIES, DISK, KIB, MEMORY, Leader
from support.queue_leader import come, put
from support.queue_partition import SECOND

pytestmark = pytest.mark.slow

LATER = {"delay_us": 900 * SECOND}


def consume(env, count, verb=ACK, queue="q", reason_bytes=0):
    """Settle up to `count` messages, and return their bodies. Reasons are random and have no
    colon, so that their labels take memory."""
    come(env, queue=queue, credit=count, waiting=count)
    env.finish_reads()
    got = [one for _, frame in env.notifications() for one in frame.deliveries]
    come(env, queue=queue, credit=0, waiting=0)
    if got:
        draw = random.Random(got[0].id).randbytes
        rows = (Settlement(one.id, one.token, verb, 0, draw(reason_bytes).hex()) for one in got)
        env.request(Settle(queue, tuple(rows)))
        env.rest()
    return [one.body for one in got]


def fill_short_queues(env, count, names="s{}".format, **row):
    for number in range(count):
        env.declare(names(number))
        env.wait(TALLY_S)
        for _ in range(3):
            env.put(BODIES[0], name=names(number), **row)
    env.wait(TALLY_S)


def test_dedup_ids_do_not_use_up_an_allowance():
    env = Leader(memory_bytes=128 * KIB)
    env.fill(**LATER)
    for number in range(100):
        assert env.put(b"order", name="short", dedup_id=str(number)).ids
        assert consume(env, 1, queue="short") == [b"order"]
        env.wait(TALLY_S)
    assert env.used(MEMORY) > 128 * KIB


def test_other_workers_do_not_use_up_an_allowance():
    env = Leader(memory_bytes=128 * KIB)
    env.put(*[b"x"] * 2_000)
    env.plugin.quotas.memory.limit *= 100  # or the queue would hold its backlog back
    for _ in range(2):
        consume(env, 1_000, REJECTED, reason_bytes=200)
    env.plugin.quotas.memory.limit = 128 * KIB
    assert env.used(MEMORY) > 4 * 128 * KIB
    assert env.put(*BODIES[:2], name="short").ids


@pytest.mark.parametrize(("setting", "row"), [(DISK, {}), (MEMORY, LATER)])
def test_the_small_queues_of_one_prefix_leave_the_reserve_to_others(setting, row):
    env = Leader(memory_bytes=128 * KIB)
    env.plugin.quotas.disk.limit = 128 * KIB if setting == DISK else 1 << 30
    env.fill(**row)
    fill_short_queues(env, 100, **row)
    assert env.used(setting) <= 128 * KIB
    assert env.put(b"hello", name="short").ids


def test_a_follower_with_a_full_disk_stops_no_small_queue():
    env = Leader()
    fill_short_queues(env, 10, names="abcdefghij".__getitem__)
    env.hear(DISK, 128 * KIB, free=-64 * KIB)
    assert env.put(BODIES[0], name="short").ids


def test_a_large_queue_beyond_the_limit_stops_no_small_queue():
    env = Leader()
    env.put(*BODIES * 8)
    env.plugin.quotas.disk.limit = 128 * KIB
    assert env.put(b"x").code is Code.FULL
    assert env.put(BODIES[0], name="short").ids


def test_the_small_queues_of_all_prefixes_take_at_most_the_reserve():
    env = Leader()
    env.plugin.quotas.disk.limit = 128 * KIB
    env.fill()
    fill_short_queues(env, 26, names=string.ascii_uppercase.__getitem__)
    assert 124 * KIB < env.used(DISK) <= 132 * KIB


def test_puts_in_flight_count_towards_an_allowance():
    env = Leader()
    env.plugin.quotas.disk.limit = 128 * KIB
    env.fill()
    for _ in range(8):
        env.send(put(BODIES[0], name="short"))
    env.rest()
    assert 0 < env.table.queues["short"].store.bytes <= allowance_of(128 * KIB)


@pytest.mark.parametrize("row", [LATER, {"group": "g"}, {"headers": (("", ""),) * 9, **LATER}])
def test_a_waiting_producer_is_told_of_room_only_if_its_put_fits(row):
    env = Leader(memory_bytes=32 * KIB)
    while not isinstance(env.put(*[b"x"] * 4, **row), Failure):
        pass
    outcomes = set()
    for limit in range(32, 64):
        env.plugin.quotas.memory.limit = limit * KIB
        for _ in range(4):
            (status,) = env.request(WatchCondition("q", ROOM, 4, 4))
            outcomes.add((status.met, not isinstance(env.put(*[b"x"] * 4, **row), Failure)))
    assert outcomes == {(True, True), (False, False)}


@pytest.mark.parametrize("setting", [DISK, MEMORY])
def test_full_says_when_dead_letters_hold_the_space(setting):
    env = Leader(memory_bytes=32 * KIB if setting == MEMORY else 1 << 20)
    env.plugin.quotas.disk.limit = 256 * KIB
    assert "dead" not in env.fill().text
    env.plugin.quotas.disk.limit = 128 * KIB if setting == DISK else 1 << 30
    consume(env, 200, REJECTED, reason_bytes=200)
    env.wait(TALLY_S)
    text = env.put(b"x").text
    assert setting in text and "200 dead letters" in text and "purge --dead" in text


@pytest.mark.parametrize("short", ["", "leader", "follower"])
def test_dead_bytes_are_reclaimed_in_a_shortage(short):
    env = Leader()
    env.request(put(*BODIES[:34]), put(*BODIES[34:], name="short"))
    env.rest()
    files = env.table.shared.files
    assert len(files.uses) == 1
    env.request(DeleteQueue("short"))
    if short == "leader":
        env.plugin.quotas.disk.limit = 44 * KIB
    for _ in range(4):
        if short == "follower":
            env.hear(DISK, 44 * KIB, free=KIB)
        env.wait(2.1)
    assert files.ledger.bytes // 1_000 == (34 if short else 40)
    assert consume(env, 40) == BODIES[:34]


def with_small_cache():
    env = Leader()
    env.plugin.cache_bytes = 16 * KIB
    env.plugin.spill_settings = SpillSettings(block_bytes=4_000, quiet_s=1e9)
    env.plugin.attach_body_files(env, env, lambda: None)
    env.elect()
    return env


@pytest.mark.parametrize("pause_s", [0, 2.1])
@pytest.mark.parametrize(
    "options",
    [
        lambda n: {},
        lambda n: {"group": str(n // 20)},
        lambda n: {"priority": n % 20},
        lambda n: {"priority": n % 20, "ttl_us": 9_000 * SECOND},
    ],
)
def test_a_backlog_is_read_at_most_twice(options, pause_s):
    env = with_small_cache()
    bodies = [b"%04d" % number * 50 for number in range(400)]
    env.request(Put("q", tuple(Row(body, **options(n)) for n, body in enumerate(bodies))))
    env.rest()
    stored = env.table.shared.files.ledger.bytes
    received = []
    while batch := consume(env, 20):
        received += batch
        env.wait(pause_s)
        env.wait(pause_s)
    assert sorted(received) == bodies
    assert stored <= env.bytes_read <= 2 * stored


def test_a_row_that_was_damaged_after_its_block_was_read_is_not_delivered():
    env = with_small_cache()
    env.put(*BODIES)
    assert consume(env, 1) == BODIES[:1]
    env.wait(3)
    env.wait(3)
    env.damaged = {0}
    come(env)
    env.finish_reads()
    assert env.received() == []
    env.damaged = set()
    env.wait(2 * RETRY_S)
    assert env.received() == BODIES[1:2]


def test_delayed_messages_leave_other_queues_a_plain_backlog_whose_index_is_small():
    env = Leader(memory_bytes=128 * KIB)
    env.fill(**LATER)
    assert env.put(b"x").code is Code.FULL
    accepted = 0
    while not isinstance(env.put(*BODIES[:8], name="short"), Failure):
        accepted += 8_000
        env.wait(TALLY_S)
        assert env.used(MEMORY) < 128 * KIB
    assert accepted > 5 * allowance_of(128 * KIB)
    wait = WatchCondition("short", ROOM, 8, 8_000)
    assert not env.request(wait)[0].met
    consume(env, 60, queue="short")
    env.wait(TALLY_S)
    assert env.request(wait)[0].met
