"""The last failure of a message, and dead letters by cause."""

from __future__ import annotations

import random
import tracemalloc

import pytest

from coterie.protocols.common.scopes import scoped
from coterie.protocols.queue.admission import CHECKS
from coterie.protocols.queue.messages import (
    DROP_OLDEST,
    LAST_POSITION,
    NACK,
    REJECTED,
    STALE,
    CauseCounts,
    CountCauses,
    Counted,
    Declare,
    DeleteQueue,
    Discard,
    FailureRow,
    Peek,
    Purge,
    QueueSettings,
    Redrive,
    ResolveByCause,
    Settle,
    Settlement,
    SettleNamed,
    SettleOwn,
)
from coterie.protocols.queue.state import causes

from support.queue_leader import Harness, come, put
from support.queue_partition import SECOND, VERBS, Partition


@pytest.fixture
def partition():
    partition = Partition()
    partition.declare(max_deliveries=2)
    partition.put(b"job")
    yield partition
    partition.table.check()


def fail(partition, held, reason, verb=NACK, delay_us=0, worker="w", own=False):
    row = Settlement(held.id, held.token, verb, delay_us, reason)
    return partition.apply(SettleNamed("q", (row,), worker, own)).outcomes[0]


def failures(partition, **which):
    query = Peek("q", 100, **(which or {"retrying": True}))
    found = partition.peek(query)
    assert partition.twin().peek(query) == found
    return [row.failure for row in found.messages]


def test_a_failure_is_visible_in_every_state(partition):
    fail(partition, *partition.lease(), "KeyError: a: b", delay_us=SECOND)
    partition.apply(partition.sealing())
    assert failures(partition) == [FailureRow("KeyError", "a: b", "w", 0, "delayed")]
    partition.pass_time(2)
    ready = [FailureRow("KeyError", "a: b", "w", 2 * SECOND, "ready")]
    assert failures(partition) == failures(partition, dead=False) == ready
    (held,) = partition.lease()
    partition.apply(Purge("q"))
    assert failures(partition)[0].state == "leased"
    fail(partition, held, "OSError: full", worker="v")
    assert failures(partition) == []
    assert failures(partition, dead=True) == [FailureRow("OSError", "full", "v", 0, "dead")]
    (letter,) = partition.peek(Peek("q", dead=True)).messages
    assert letter.reason == "delivered 2 times; refused: OSError: full"
    partition.apply(Redrive("q"))
    assert failures(partition, dead=False) == [None]


def test_expiries_and_late_nacks(partition):
    partition.lease(begun=False)
    partition.pass_time(31)
    assert failures(partition) == []
    (held,) = partition.lease()
    partition.pass_time(31)
    assert failures(partition)[0].type == "lease expired"
    fail(partition, held, "Late: x")
    assert fail(partition, held, "Stale: x") == STALE
    assert failures(partition)[0].type == "Late"


def test_another_user_cannot_set_a_cause(partition):
    assert fail(partition, *partition.lease(client=scoped(5, 7)), "E: x", own=True) == STALE
    assert failures(partition) == []


@pytest.mark.parametrize("reason", ["😀" * 9_999, "E: " + "é" * 9_999], ids=["untyped", "typed"])
def test_a_cause_is_bounded(partition, reason):
    fail(partition, *partition.lease(), reason, worker="w" * 999)
    (last,) = failures(partition)
    assert 490 < len(last.text.encode()) <= 500
    assert len(last.type) <= len(last.worker) == 120


def test_an_older_cluster_keeps_no_causes(partition):
    partition.moment.cluster_version = 5
    partition.settle("nack", *partition.lease(), reason="KeyError: x")
    assert b"KeyError" not in b"".join(partition.table.snapshot())
    partition.lease()
    partition.pass_time(31)
    assert partition.query(CountCauses("q")) == CauseCounts((), 1)


def test_the_leader_logs_the_names_of_workers():
    leader = Harness()
    leader.plugin.identify = lambda client: (f"mailer-{client}", "address")
    leader.elect()
    leader.request(Declare("q", QueueSettings()), put(b"a", b"b"))
    come(leader, credit=2, waiting=2)
    store = leader.table.queues["q"].store
    first, _ = store.leased.values()
    rows = (Settlement(first.id, first.token, NACK),)
    assert leader.request(SettleOwn("q", rows), client=scoped(5, 7))[0].outcomes == (STALE,)
    leader.request(Settle("q", rows))
    leader.pass_time(31)
    leader.rest()
    names = [cause.worker for cause in store.causes.live.values()]
    assert names == ["mailer-7"] * 2
    assert any(b"mailer" in entry.payload for entry in leader.group.log)


def test_counting_and_discarding(partition):
    partition.put(*[b""] * 40)
    live, *held = partition.lease(41)
    for n, one in enumerate(held):
        fail(partition, one, f"odd {n}" if n < 30 else f"too big: {n}", REJECTED)
    found = partition.query(CountCauses("q"))
    assert (found.counts[0], len(found.counts), found.other) == (("rejected: too big", 10), 20, 11)
    assert partition.apply(Discard("q", ())).count == 0
    assert partition.apply(Discard("q", (held[-1].id, held[-1].id, live.id, 0))).count == 1
    assert partition.query(CountCauses("q")).counts[0] == ("rejected: too big", 9)
    assert partition.queue().store.count == 40


def bury(partition, reasons):
    """Reject a message for each reason, and return the ids."""
    ids = []
    for start in range(0, len(reasons), 500):
        some = reasons[start : start + 500]
        partition.put(*[b""] * len(some))
        for held, reason in zip(partition.lease(len(some)), some, strict=True):
            fail(partition, held, reason, REJECTED)
            ids.append(held.id)
    return ids


@pytest.mark.slow
@pytest.mark.parametrize("discard", [False, True])
def test_a_selection_by_cause_works_in_steps_and_ends_with_its_last_letter(partition, discard):
    partition.lease()
    ids = bury(partition, ["a"] * 1_200 + ["b: " + "long" * 99, "a"] * 5 + ["a"] * 900)
    partition.apply(partition.sealing())
    twin = partition.twin()
    for above, expected in [
        (0, Counted(0, True, last=ids[999])),
        (ids[999], Counted(5, last=ids[1_999])),
    ]:
        step = ResolveByCause("q", ("rejected: b",), discard=discard, above=above)
        assert partition.apply(step) == twin.apply(step) == expected
    assert partition.query(CountCauses("q")) == CauseCounts((("rejected: a", 2_105),), 0)
    assert partition.queue().store.ready == (0 if discard else 5)
    assert b"".join(partition.table.snapshot()) == b"".join(twin.table.snapshot())


def test_only_an_inverted_selection_takes_a_letter_without_a_cause(partition):
    partition.moment.cluster_version = 5
    partition.settle("reject", *partition.lease())
    partition.moment.cluster_version = 9
    bury(partition, ["a", "b"])
    assert partition.apply(ResolveByCause("q", ("", "rejected"))).count == 0
    assert partition.apply(ResolveByCause("q", ("rejected: a",), inverted=True)).count == 2
    assert partition.query(CountCauses("q")) == CauseCounts((("rejected: a", 1),), 0)


def test_a_page_reads_no_dead_letter_before_its_cursor(partition, monkeypatch):
    partition.lease()
    ids = bury(partition, ["a"] * 2_000)
    dead = partition.queue().store.dead
    read = []
    get = type(dead).get
    with monkeypatch.context() as patch:
        patch.setattr(type(dead), "get", lambda self, key: read.append(key) or get(self, key))
        page = partition.peek(Peek("q", 3, dead=True, after=ids[1_500]))
    assert [row.id for row in page.messages] == ids[1_501:1_504]
    assert min(read) == ids[1_501] and len(read) < 30


def test_the_newest_dead_letter_is_the_last_to_die_and_not_the_last_put(partition):
    (first_put,) = partition.lease()
    ids = bury(partition, ["a"] * 2_000)
    fail(partition, first_put, "late", REJECTED)
    listed, position = [], LAST_POSITION
    while position:
        page = partition.peek(Peek("q", 300, dead=True, newest=position))
        listed += [row.id for row in page.messages]
        position = page.next_delayed
    assert listed == [first_put.id, *reversed(ids)]


def test_cursors_and_selections_are_checked():
    for request in (Peek("q", dead=True, after=1), ResolveByCause("q", ("a",))):
        assert CHECKS[type(request)](request) is None
    bad = Peek("q", after=-1), ResolveByCause("q", ("a" * 256,)), ResolveByCause("q", (), above=-1)
    assert all(CHECKS[type(request)](request) for request in (*bad, Peek("q", newest=-1)))


@pytest.mark.slow
def test_the_estimate_covers_the_memory_of_causes(partition):
    partition.put(*[b""] * 999)
    partition.moment.cluster_version = 5
    held, twin, sizes = partition.lease(1_000), partition.twin(), []
    twin.moment.cluster_version = 6
    for each in (partition, twin):
        tracemalloc.start()
        for one in held:
            fail(each, one, f"bad order {one.id}", REJECTED, worker="host-1234")
        sizes.append(tracemalloc.get_traced_memory()[0])
        tracemalloc.stop()
    assert sizes[1] - sizes[0] <= twin.table.footprint() - partition.table.footprint()


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(5))
def test_no_cause_outlives_its_message(seed):
    pick, partition = random.Random(seed).choice, Partition()
    partition.declare(max_deliveries=3, max_length=2, on_full=DROP_OLDEST)
    partition.put(b"")
    held = partition.lease()

    def settle():
        verb, reason = pick([*VERBS, *["nack"] * 5]), pick(["", "A: x", "B"])
        partition.settle(verb, pick(held[-3:]), argument_us=pick([0, SECOND]), reason=reason)

    steps = [
        *[settle, settle, lambda: held.extend(partition.lease(2))] * 3,
        *[lambda: partition.put(b"x", ttl_us=pick([0, 9 * SECOND]))] * 3,
        lambda: partition.pass_time(pick([2, 31])),
        lambda: partition.apply(pick([Purge("q"), Purge("q", True), Redrive("q")])),
        lambda: partition.apply(pick([Discard("q", (pick(held).id,)), partition.sealing()])),
    ]
    for _ in range(400):
        pick(steps)()
        before = list(partition.table.snapshot())
        partition.table.free_all()
        partition.table.check()
        assert list(partition.twin().table.snapshot()) == before
    partition.apply(DeleteQueue("q"))
    partition.table.free_all()
    assert partition.table.footprint() == 0


def test_only_the_latest_live_causes_are_kept(partition, monkeypatch):
    monkeypatch.setattr(causes, "LIVE_MAX", 2)
    partition.put(b"", b"", b"")
    dead, *held = partition.lease(4)
    fail(partition, dead, "bad", REJECTED)
    for one, kind in zip(held, "ABC", strict=True):
        fail(partition, one, kind)
    assert [last.type for last in failures(partition)] == ["C", "B"]
    assert failures(partition, dead=True)[0].text == "bad"


def test_a_purge_keeps_the_order_of_failures(partition):
    partition.put(b"")
    for one, kind in zip(reversed(partition.lease(2)), "AB", strict=True):
        fail(partition, one, kind)
    partition.lease(2)
    partition.apply(Purge("q"))
    assert [last.type for last in failures(partition)] == ["B", "A"]
