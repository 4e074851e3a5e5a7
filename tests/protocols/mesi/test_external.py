"""Homes with the external backend, against the in-memory store."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest

from coterie.nodes.stores.memory import FULL, MemoryStore
from coterie.protocols.errors import NOT_REMEMBERED, STORE_FAULT, Code
from coterie.protocols.mesi.home.external import CHECKPOINT_S
from coterie.protocols.mesi.messages import (
    LINEARIZABLE,
    Configure,
    Delete,
    Increment,
    KeyList,
    LineRequests,
    ListKeys,
    Read,
    Set,
    Size,
    WriteBack,
)
from coterie.protocols.mesi.state.machine import CacheMachine
from coterie.protocols.mesi.store import (
    NEWER,
    Load,
    Loaded,
    Prune,
    RaiseFence,
    RowToSave,
    Save,
    Wipe,
)
from coterie.protocols.mesi.timing import HOME_LEASE_S, TAKEOVER_S
from coterie.protocols.plugin import Failure, Request, Result

from support.cache_harness import CACHE, GROUP, UNSURE, CacheHarness

LAST = 1 << 62
"""Higher than any home's fence."""


def test_concurrent_misses_share_one_load() -> None:
    harness = CacheHarness(("a", "b", "c", "d"), external=True)
    harness.set(b"1", 1)
    harness.run()
    for number in range(1000):
        harness.read("abcd"[number % 4])
    while harness.wire:
        harness.deliver()
    harness.confirm()
    assert [task.names for task, _ in harness.ports[1].tasks] == [((CACHE, "k"),)]
    harness.run()
    assert [version for _, version, _ in harness.reads] == [harness.version_of(1)] * 1000


def test_a_truncated_load_is_continued(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("coterie.nodes.stores.memory.LOADED_BYTES", 50)  # two values of "v"
    harness = CacheHarness(("a",), external=True)
    keys = [f"k{number}" for number in range(5)]
    for number, key in enumerate(keys):
        harness.set(b"v", number, key=key)
    harness.run()
    for key in keys:
        harness.readers["a"].cacher.read((CACHE, key), ((CACHE, key), "a", 0, False), harness.now)
    harness.turn_of(harness.readers["a"])
    harness.run()
    written = [harness.version_of(number) for number in range(5)]
    assert sorted(version for _, version, _ in harness.reads) == written


def test_a_failed_sample_reaches_no_reader(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("coterie.protocols.mesi.cacher.eviction.SAMPLE_EVERY", 1)
    monkeypatch.setattr("coterie.protocols.mesi.cacher.cacher.FEW_SAMPLES_S", 0)
    harness = CacheHarness(("a",), external=True)
    for _ in range(2):  # the second is a hit
        harness.read("a")
        harness.run()
    one = harness.readers["a"]
    harness.turn_of(one)
    while not harness.ports[1].tasks:
        harness.confirm() if not harness.wire else harness.deliver()
    harness.execute(unsure=True)
    harness.run()
    assert len(harness.reads) == 2 and not one.cacher.flights


def test_a_late_task_of_a_home_that_was_replaced_does_nothing() -> None:
    harness = CacheHarness(("a",), external=True)
    harness.set(b"v", 1)
    harness.run()
    harness.clear(2)
    harness.deliver()
    harness.commit()  # the store is asked to wipe, and does it later
    harness.elect()
    harness.depose(1)
    harness.learn("a")
    assert [type(task) for task in harness.late] == [Wipe]
    harness.tick(TAKEOVER_S)
    harness.run()
    harness.read("a")
    harness.run()
    assert harness.reads == [("a", 0, "E")], "what was committed is carried out by the next home"
    harness.set(b"new", 3)
    harness.run()
    harness.read("a")
    harness.run()
    harness.land()  # the harness compares the lines with the store
    assert harness.read("a") is not None


def obey(self: MemoryStore, group: int, task: Any, execute: Any = MemoryStore.execute) -> Any:
    """A store without a fence does what a home asks that was shut out."""
    if type(task) is not RaiseFence:
        task = msgspec.structs.replace(task, token=1 << 60)
    return execute(self, group, task)


@pytest.mark.parametrize("fenced", [True, False])
def test_a_late_save_does_not_replace_an_expired_value(
    fenced: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The later value leaves nothing in the store to compare with (seed 3554)."""
    if not fenced:
        monkeypatch.setattr(MemoryStore, "execute", obey)
    harness = CacheHarness((), external=True)
    harness.set(b"old", 1)
    harness.deliver()
    harness.commit()
    harness.execute(unsure=True)
    assert [type(task) for task in harness.late] == [Save]
    harness.tick(1.0)
    harness.run()  # it was saved again, and answered
    harness.request(Set(CACHE, "k", b"new", ttl_us=100_000), 2)
    harness.run()
    harness.tick(0.2)
    harness.land()
    assert stored(harness, "k") == [None if fenced else b"old"]


def test_a_checkpoint_drops_saved_writes_from_the_state() -> None:
    harness = CacheHarness((), external=True)
    for number in range(2_000):
        harness.set(b"v", number, key=f"k{number}")
    harness.run()
    assert len(harness.results) == 2_000
    for _ in range(2):
        harness.tick(CHECKPOINT_S)
        harness.run()
    assert not harness.log.machine.unsaved


def test_replay_does_not_restore_expired_values() -> None:
    harness = CacheHarness((), external=True)
    harness.set(b"v", 0, key="other")
    harness.run()
    harness.tick(CHECKPOINT_S)  # the log is told what is saved, and then not for a while
    harness.run()
    harness.request(Set(CACHE, "short", b"v", ttl_us=200_000), 1)
    harness.request(Set(CACHE, "long", b"v", ttl_us=60_000_000), 2)
    harness.run()
    harness.elect()
    harness.depose(1)
    harness.tick(TAKEOVER_S)
    harness.run()
    assert harness.store is not None and len(harness.log.machine.unsaved) == 2
    names = ((CACHE, "short"), (CACHE, "long"))
    loaded = harness.store.execute(GROUP, Load(LAST, names))
    assert isinstance(loaded, Loaded)
    short, long = loaded.rows
    assert short is None and long is not None
    assert 0 < long.ttl_us <= 60_000_000 - TAKEOVER_S * 1e6


def test_replay_does_not_restore_cleared_values() -> None:
    """The value came to its end before the clearing, which so left no trace of it in the store."""
    harness = CacheHarness(("a",), external=True)
    harness.set(b"v", 0, key="other")
    harness.run()
    harness.tick(CHECKPOINT_S)  # the log is told what is saved, and then not for a while
    harness.run()
    harness.request(Set(CACHE, "k", b"short", ttl_us=100_000), 1)
    harness.run()
    harness.tick(0.2)
    harness.clear(2)
    harness.run()
    assert (99, 2) in harness.results
    harness.elect()
    harness.depose(1)
    harness.learn("a")
    harness.tick(TAKEOVER_S)
    harness.run()
    harness.read("a")
    harness.run()
    assert harness.reads == [("a", 0, "E")]


def stored(harness: CacheHarness, *keys: str) -> list[bytes | None]:
    """What the store has."""
    assert harness.store is not None
    loaded = harness.store.execute(GROUP, Load(LAST, tuple((CACHE, key) for key in keys)))
    assert isinstance(loaded, Loaded)
    return [None if row is None else row.value for row in loaded.rows]


def replaced(harness: CacheHarness) -> None:
    """Another home follows."""
    term = harness.term
    harness.elect()
    harness.depose(term)
    harness.tick(TAKEOVER_S)


def test_a_new_home_replays_a_committed_clear_first() -> None:
    harness = CacheHarness((), external=True)
    harness.request(Increment(CACHE, "k", 5), 1)
    harness.run()
    for _ in range(2):
        harness.tick(CHECKPOINT_S)
        harness.run()
    harness.clear(2)
    harness.deliver()
    harness.commit()
    replaced(harness)
    harness.request(Increment(CACHE, "k", 1), 1, client=77)
    harness.run()
    assert harness.results[77, 1].value == 1
    harness.retry(2)
    harness.run()
    assert (99, 2) in harness.results
    assert stored(harness, "k") == [b"1"]


@pytest.mark.parametrize("value", [b"text", None])
def test_a_failure_before_the_log_is_marked_not_remembered(
    value: bytes | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The first copy was done; the home after it cannot read the value, or make anything of it."""
    harness = CacheHarness((), external=True)
    reported: list[Result] = []
    monkeypatch.setattr(
        harness, "responded", lambda client, sequence, result: reported.append(result)
    )
    harness.request(Increment(CACHE, "k", 1), 1)
    harness.deliver()
    harness.execute()
    harness.commit()
    replaced(harness)
    harness.run()
    if value is not None:
        harness.set(value, 1, client=77)
        harness.run()
    reported.clear()
    harness.retry(1)
    harness.deliver()
    harness.execute(unsure=value is None)
    harness.run()
    assert reported and all(
        type(one) is Failure and NOT_REMEMBERED in one.detail for one in reported
    )


def test_a_refused_write_does_not_restore_an_expired_value() -> None:
    harness = CacheHarness((), external=True)
    harness.set(b"v", 0, key="other")
    harness.run()
    harness.tick(CHECKPOINT_S)  # the log is told what is saved, and then not for a while
    harness.run()
    harness.request(Set(CACHE, "k", b"old", ttl_us=100_000), 1)
    harness.run()
    harness.tick(0.2)
    harness.request(Delete(CACHE, "k"), 2)
    harness.run()
    assert not harness.results[99, 2].done
    assert stored(harness, "k") == [None]


def test_a_clear_counts_keys_across_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("coterie.nodes.stores.memory.STEP_KEYS", 3)
    harness = CacheHarness((), external=True)
    for number in range(10):
        harness.set(b"v", number, key=f"k{number}")
    harness.run()
    harness.clear(100)
    harness.run()
    assert harness.results[99, 100].count == 10
    assert stored(harness, "k0", "k9") == [None, None]


def fallen(harness: CacheHarness, rows: dict[Any, Any]) -> None:
    """The server comes back with what it had on disk a moment ago."""
    assert harness.store is not None
    harness.store._rows[GROUP] = rows
    harness.store.run = "another process"
    for _ in range(20):
        harness.tick(0.2)
        harness.run()


def rows_of(harness: CacheHarness) -> dict[Any, Any]:
    assert harness.store is not None
    return dict(harness.store._rows[GROUP])


def test_a_clear_restarts_after_store_data_loss(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("coterie.nodes.stores.memory.STEP_KEYS", 3)
    harness = CacheHarness((), external=True)
    for number in range(10):
        harness.set(b"v", number, key=f"k{number}")
    harness.run()
    for _ in range(2):
        harness.tick(CHECKPOINT_S)
        harness.run()
    before = rows_of(harness)
    harness.clear(100)
    harness.deliver()
    harness.commit()
    harness.execute()  # a step of it
    fallen(harness, before)
    assert (99, 100) in harness.results
    assert stored(harness, "k0", "k9") == [None, None]


def test_a_counter_with_a_ttl_survives_store_data_loss() -> None:
    harness = CacheHarness((), external=True)
    harness.set(b"x", 0, key="other")
    harness.run()
    before = rows_of(harness)
    harness.request(Set(CACHE, "k", b"5", ttl_us=60_000_000), 1)
    harness.run()
    harness.request(Increment(CACHE, "k", 1), 2)
    harness.deliver()
    harness.execute()
    harness.commit()
    fallen(harness, before)
    assert harness.results[99, 2].value == 6
    assert stored(harness, "k") == [b"6"]
    harness.tick(61.0)
    assert stored(harness, "k") == [None]


def test_unsaved_writes_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("coterie.protocols.mesi.home.external.UNSAVED_BYTES_MAX", 10_000)
    harness = CacheHarness((), external=True)
    reported: list[Result] = []
    monkeypatch.setattr(
        harness, "responded", lambda client, sequence, result: reported.append(result)
    )
    for number in range(100):
        harness.set(bytes(1_000), number, key=f"k{number}")
        harness.deliver()
        harness.commit()
    assert 10_000 < harness.log.machine.unsaved_bytes < 12_000
    assert reported and all(type(one) is Failure and one.code is Code.BUSY for one in reported)


def test_waiting_reads_do_not_pile_up_while_the_store_is_down(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    harness = CacheHarness(("7",), external=True)
    harness.elect()
    home, port = harness.home, harness.ports[harness.term]
    reported: list[Result] = []
    monkeypatch.setattr(port, "reply", lambda request, results: reported.extend(results))
    for number in range(300):
        line_requests = LineRequests(number + 1, 100, False, ((CACHE, "k", LINEARIZABLE),))
        request = Request("mesi", 7, 0, GROUP, 0, 0, [number], [Read(CACHE, "k")], "route")
        home.on_line_requests("7", "7", line_requests, (request, 0))
        harness.now += 0.02
        home.flush()
        harness.confirm()
        while port.tasks:
            port.tasks.pop(0)[1].done(UNSURE)
        harness.settle(home)
    assert sum(len(requested.requests) for requested in home._line_requests.values()) < 100
    assert {fill.failure.text for one in reported for fill in one.grants.fills} == {UNSURE.text}


def test_a_full_store_refuses_writes_before_the_commit(monkeypatch):
    harness = CacheHarness((), external=True)
    reported = []
    monkeypatch.setattr(
        harness, "responded", lambda client, sequence, result: reported.append(result)
    )
    harness.store.refusal = FULL
    for number, value in enumerate((b"admitted", b"refused")):
        harness.set(value, number)
        harness.run()
    assert reported[0].done and reported[1].code is Code.FULL
    replaced(harness)
    harness.run()
    assert stored(harness, "k") == [b"admitted"]


def test_a_read_behind_an_unsaved_write_gets_the_cause(monkeypatch):
    harness = CacheHarness(("a",), external=True)
    fault, failures = Failure(Code.NO_STORE, "the disk of Redis is full"), []
    monkeypatch.setattr(harness.store, "execute", lambda group, task: fault)
    monkeypatch.setattr(harness.home, "fill", lambda fetch, failure: failures.append(failure))
    harness.set(b"v", 1)
    harness.run()
    harness.read("a")
    harness.run()
    assert failures == [fault]


def pass_time(harness, seconds):
    for _ in range(round(seconds / 0.1)):
        harness.tick(0.1)
        harness.run()


def record_responses(harness, monkeypatch):
    responses = []
    monkeypatch.setattr(
        harness, "responded", lambda client, number, result: responses.append(result)
    )
    return responses


def record_tasks(harness, monkeypatch):
    tasks, execute = [], harness.store.execute
    monkeypatch.setattr(
        harness.store, "execute", lambda group, task: tasks.append(task) or execute(group, task)
    )
    return tasks


def query(harness, operation):
    harness.home.query(Request("mesi", 99, 0, GROUP, 0, 0, [1], [operation], "route"), 0)
    harness.tick(0)


def notice_a_flush(harness):
    """Flush the store, and let only a probe through."""
    harness.store.flush()
    connection = harness.home.backend.durable._store
    connection.call(Load(connection.token, ()), lambda outcome: None)
    harness.execute()
    assert not harness.home.serving


@pytest.mark.parametrize("write", [Set(CACHE, "w", b"x"), WriteBack(CACHE, "w", b"x", 0, 0, 100)])
def test_a_write_that_ends_during_a_suspension_extends_no_lease(write):
    harness = CacheHarness(("1", "slow"), external=True)
    harness.read("1")
    harness.read("slow", "w")
    harness.run()
    holder = harness.home.directory.holders["1"]
    harness.cut_off = ("slow",)
    harness.write_near("1", write, 1)
    harness.run()
    notice_a_flush(harness)
    harness.cut_off = ()
    harness.now += 0.5
    harness.home.on_deadline()  # resends the invalidation
    harness.settle(harness.home)
    harness.run()
    assert harness.results[1, 1].version and holder.until <= harness.home.serving_at


def test_a_read_round_that_ends_during_a_suspension_extends_no_lease():
    harness = CacheHarness(("a",), external=True)
    harness.read("a")
    harness.run()
    harness.tick(0.35)
    harness.tick(0.35)
    while harness.ports[1].tasks:
        harness.execute()
    harness.deliver()  # the renewal
    assert harness.ports[1].reads
    notice_a_flush(harness)
    harness.now += 0.05
    harness.confirm()
    assert harness.home.directory.holders["a"].until <= harness.home.serving_at


def test_a_count_is_not_taken_from_a_store_that_awaits_replay(monkeypatch):
    harness = CacheHarness((), external=True)
    responses = record_responses(harness, monkeypatch)
    harness.tick(0.4)
    query(harness, Size(CACHE))
    notice_a_flush(harness)
    harness.confirm()
    assert not harness.ports[1].tasks and [one.code for one in responses] == [Code.BUSY]


def test_an_idle_home_records_a_failover_for_the_next_home(monkeypatch):
    harness = CacheHarness((), external=True)
    harness.store.failover_epoch = 0
    replaced(harness)
    harness.run()
    harness.store.run, harness.store.failover_epoch = "the promoted replica", 1
    pass_time(harness, 1.2 + HOME_LEASE_S)
    restored = CacheMachine()
    for chunk in harness.log.machine.snapshot():
        restored.restore(chunk)
    assert restored.failover_epoch == 1
    tasks = record_tasks(harness, monkeypatch)
    replaced(harness)
    harness.run()
    assert [task.failover_epoch for task in tasks if type(task) is RaiseFence] == [1]


@pytest.mark.parametrize("ahead", ["version", "fence", "unrecorded version"])
def test_a_store_that_is_ahead_of_the_log_is_refused_until_it_is_emptied(ahead, monkeypatch):
    harness = CacheHarness((), external=True)
    if ahead == "fence":
        harness.store.execute(GROUP, RaiseFence(LAST))
    else:
        harness.store.execute(GROUP, Save(LAST, (RowToSave(CACHE, "k", 50, b"later"),)))
    if ahead == "unrecorded version":  # as a released node leaves it
        harness.store._highest.clear()
    responses = record_responses(harness, monkeypatch)
    replaced(harness)
    harness.run()
    harness.set(b"new", 1)
    pass_time(harness, 0.5)
    harness.log.moment.number += 100  # other plugins go on
    pass_time(harness, 0.5)
    harness.set(b"new", 2)
    harness.run()
    assert responses and all(one.text == NEWER.text for one in responses)
    harness.store.flush()
    pass_time(harness, 2)
    harness.set(b"newest", 3)
    harness.run()
    assert responses[-1].done and stored(harness, "k") == [b"newest"]


def test_a_repeated_clear_may_meet_later_writes():
    harness = CacheHarness((), external=True)
    harness.clear(1)
    harness.run()
    harness.set(b"v", 2)
    harness.run()
    del harness.results[99, 1]
    harness.retry(1)
    harness.run()
    assert (99, 1) in harness.results and stored(harness, "k") == [b"v"]


@pytest.mark.parametrize("rollback", [False, True])
def test_a_finished_clear_is_replayed_while_it_waits_for_a_holder(rollback):
    """Left for a later recovery, it would delete values that near caches hold by then."""
    harness = CacheHarness(("slow",), external=True)
    harness.set(b"v", 1)
    harness.run()
    harness.read("slow")
    harness.run()
    before, harness.cut_off = rows_of(harness), ("slow",)
    harness.clear(2)
    harness.run()
    assert stored(harness, "k") == [None] and (99, 2) not in harness.results
    if rollback:
        harness.store._rows[GROUP] = before
        harness.store.restart()
    connection = harness.home.backend.durable._store
    connection.call(Load(connection.token, ()), lambda outcome: None)
    harness.execute(unsure=True)
    harness.run()
    harness.cut_off = ()
    harness.now += HOME_LEASE_S
    harness.home.flush()
    harness.run()
    pass_time(harness, 2)
    assert harness.results[99, 2].count == 1 and stored(harness, "k") == [None]
    assert not harness.log.machine.unsaved


def test_a_listing_goes_on_past_steps_with_only_expired_keys(monkeypatch):
    monkeypatch.setattr("coterie.nodes.stores.memory.STEP_KEYS", 2)
    harness = CacheHarness((), external=True)
    for number in range(6):
        harness.request(Set(CACHE, f"k{number}", b"v", ttl_us=1000 * (number < 5)), number)
    harness.run()
    responses = record_responses(harness, monkeypatch)
    harness.now += 0.01
    query(harness, ListKeys(CACHE))
    harness.run()
    assert responses == [KeyList(("k5",), False)]


@pytest.mark.parametrize("new_home", [False, True])
def test_expired_keys_are_pruned_and_then_the_store_is_left_alone(new_home, monkeypatch):
    monkeypatch.setattr("coterie.nodes.stores.memory.STEP_KEYS", 2)
    harness = CacheHarness((), external=True)
    for number in range(6):
        harness.request(Set(CACHE, f"k{number}", b"v", ttl_us=5_000_000 * (number < 5)), number)
    pass_time(harness, 1.5)
    if new_home:
        replaced(harness)
        harness.run()
    tasks = record_tasks(harness, monkeypatch)
    pass_time(harness, 1)
    assert not tasks
    pass_time(harness, 5)
    assert list(rows_of(harness)) == [(CACHE, "k5")]
    assert [type(task) for task in tasks] == [Prune] * 3 and harness.home.deadline() is None


def test_readers_are_told_to_retry_after_a_store_fault(monkeypatch):
    harness = CacheHarness(("7",), external=True)
    responses = record_responses(harness, monkeypatch)
    fault = Failure(Code.NO_STORE, "Redis is loading")
    monkeypatch.setattr(harness.store, "execute", lambda group, task: fault)
    monkeypatch.setattr(harness, "ended", lambda waiter, result: responses.append(result))
    harness.read("7")
    query(harness, Size(CACHE))
    harness.run()
    assert responses == [Failure(Code.BUSY, fault.text, (STORE_FAULT,))] * 2


@pytest.mark.parametrize(("outage_s", "read"), [(1, (0, "E")), (4, (-1, "Redis is loading"))])
def test_a_near_cache_retries_until_its_timeout(outage_s, read, monkeypatch):
    harness = CacheHarness(("7",), external=True)
    harness.readers["7"].cacher._timeout_s = 3
    want, fault = harness.home.on_line_requests, Failure(Code.NO_STORE, "Redis is loading")
    monkeypatch.setattr(
        harness.home,
        "on_line_requests",
        lambda name, _, line_requests: want(name, 7, line_requests),
    )
    with monkeypatch.context() as patch:
        patch.setattr(harness.store, "execute", lambda group, task: fault)
        harness.read("7")
        pass_time(harness, outage_s)
    pass_time(harness, 1)
    assert harness.reads == [("7", *read)]


def test_new_writes_are_refused_while_only_reads_work(monkeypatch):
    harness = CacheHarness((), external=True)
    responses = record_responses(harness, monkeypatch)
    fault, execute = Failure(Code.NO_STORE, "the slot is moving"), harness.store.execute
    monkeypatch.setattr(
        harness.store,
        "execute",
        lambda g, task: fault if type(task) is Save else execute(g, task),
    )
    harness.set(b"v", 1)
    pass_time(harness, 0.5)
    harness.set(b"v", 2, key="other")
    harness.run()
    assert [one.text for one in responses] == [fault.text]


def test_a_read_of_a_hot_key_goes_before_the_writes_that_wait():
    harness = CacheHarness(("a",), external=True)
    for sequence in range(1, 10):
        harness.set(b"%d" % sequence, sequence)
    harness.read("a")
    harness.run()
    [(_, version, _)] = harness.reads
    assert version <= harness.version_of(2)
    harness.read("a")
    harness.run()
    assert harness.reads[-1][1] == harness.version_of(9)


def with_a_write_behind_a_read():
    """Write 1 is complete. Write 2 waits for a load that the store has not executed."""
    harness = CacheHarness(("a",), external=True)
    harness.request(Delete(CACHE, "k"), 1)
    harness.set(b"first", 2)
    harness.first_terms[99, 2] = 1
    harness.read("a")
    run_without_the_store(harness)
    harness.execute()
    run_without_the_store(harness)
    harness.home.flush()
    assert harness.home.writes.behind_reads
    return harness


def run_without_the_store(harness):
    port = harness.ports[1]
    while harness.wire or port.reads or port.proposals:
        (harness.deliver if harness.wire else harness.confirm if port.reads else harness.commit)()


def test_a_clear_follows_a_write_that_waits_for_a_read():
    harness = with_a_write_behind_a_read()
    harness.clear(3)
    harness.run()
    harness.read("a")
    harness.run()
    assert harness.reads[-1][1] == 0


def test_a_volatile_write_follows_one_that_waits_for_a_read():
    harness = with_a_write_behind_a_read()
    harness.log.machine.apply(harness.log.moment, Configure(CACHE, False, 0, 1))
    harness.volatile = True
    for sequence, key in ((3, "reserves versions"), (4, "k")):
        harness.set(b"second", sequence, key=key)
        run_without_the_store(harness)
    harness.run()
    assert harness.results[99, 2].done
    assert harness.home.backend.volatile.peek((CACHE, "k")).value == b"second"
