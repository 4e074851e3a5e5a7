"""The lock table: by hand where it matters, and against a naive model in any order of events."""

from __future__ import annotations

import dataclasses
import tracemalloc
from collections.abc import Iterable
from typing import Any

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from coterie.protocols.errors import Code
from coterie.protocols.lock import granting, inspection, snapshot, table
from coterie.protocols.lock.messages import (
    Acquire,
    AcquireAll,
    BeginTransaction,
    Commit,
    Converted,
    Ended,
    ForceRelease,
    Granted,
    GrantedAll,
    GrantNotification,
    Graph,
    Inspect,
    ListLocks,
    Queued,
    Release,
    Released,
    ResumeGranting,
    Upgrade,
)
from coterie.protocols.lock.table import LockTable
from coterie.protocols.plugin import Cancel, Cancelled, Command, Failure, Operation
from coterie.protocols.registry import Registry, builtin
from coterie.protocols.replica.replica import Replica
from coterie.protocols.replica.restoring import restore
from coterie.protocols.session import machine
from coterie.protocols.session.messages import (
    CleanUpSession,
    EndSession,
    ExpireSession,
    RenewSession,
)

from support.control_group import TTL_US, ControlGroup, code


@pytest.fixture
def group() -> ControlGroup:
    return ControlGroup()


def notifications(group: ControlGroup) -> list[tuple[int, int, int]]:
    """(client, wait, token) of the notifications since this was last asked."""
    reported = []
    for client, notification in group.replica.take_notifications():
        assert isinstance(notification, GrantNotification)
        reported.append((client, notification.wait, notification.token))
    return reported


def expire(group: ControlGroup, session: int) -> None:
    group.time_us += TTL_US
    deadline_us = group.sessions.sessions[session].deadline_us
    group.one("session", ExpireSession(session, deadline_us))


def assert_nothing_left(group: ControlGroup) -> None:
    locks: LockTable = group.locks
    assert not locks.index.holders and not locks.index.waits and not locks.deferrals.until
    assert not any(locks.index.claims.values())


def test_exclusive_waits_in_order_and_tokens_rise(group: ControlGroup) -> None:
    sessions = [group.open(client) for client in (1, 2, 3)]
    first = group.request(sessions[0], Acquire("a"))
    second, third = (group.request(session, Acquire("a")) for session in sessions[1:])
    assert isinstance(second, Queued) and isinstance(third, Queued)
    assert group.request(sessions[0], Release("a", first.grant)) == Released()
    ((client, wait, token),) = notifications(group)
    assert (client, wait) == (2, second.wait) and token > first.token
    group.request(sessions[1], Release("a", second.wait))
    ((client, wait, later),) = notifications(group)
    assert (client, wait) == (3, third.wait) and later > token
    group.request(sessions[2], Release("a", third.wait))
    assert_nothing_left(group)
    again = group.request(sessions[0], Acquire("a"))
    assert again.token > later, "also after the lock was free and forgotten"


def test_a_run_of_shared_grants_has_one_token(group: ControlGroup) -> None:
    sessions = [group.open(client) for client in (1, 2, 3)]
    one = group.request(sessions[0], Acquire("a", shared=True))
    two = group.request(sessions[1], Acquire("a", shared=True))
    assert two.token == one.token != two.grant
    group.request(sessions[0], Release("a", one.grant))
    three = group.request(sessions[2], Acquire("a", shared=True))
    assert three.token == one.token, "the run had no gap"
    group.request(sessions[1], Release("a", two.grant))
    group.request(sessions[2], Release("a", three.grant))
    new = group.request(sessions[0], Acquire("a", shared=True))
    assert new.token == new.grant > one.token


def test_an_upgrade_has_a_token_of_its_own(group: ControlGroup) -> None:
    """Others may have shared the one before, and may write by it still."""
    session = group.open(1)
    shared = group.request(session, Acquire("a", shared=True))
    upgraded = group.request(session, Upgrade("a", shared.grant))
    assert isinstance(upgraded, Converted) and upgraded.token > shared.token
    again = group.request(session, Upgrade("a", shared.grant))
    assert again.token == upgraded.token, "the table knows what was told"


def test_an_upgrade_reported_to_two_callers_stays_when_one_gives_up(group: ControlGroup) -> None:
    session, other = group.open(1), group.open(2)
    transaction = group.request(session, BeginTransaction()).transaction
    group.request(session, Acquire("x", shared=True, owner=transaction))
    upgraded = group.request(session, Acquire("x", owner=transaction))
    sequence = group.sequences[session]
    assert group.request(session, Acquire("x", owner=transaction)).token == upgraded.token
    group.request(session, Cancel(sequence))
    assert type(group.request(other, Acquire("x", shared=True))) is Queued


@pytest.mark.parametrize("forced", ["a", "b", "c"])
def test_cancelling_acquire_all_releases_the_rest_after_a_forced_release(
    group: ControlGroup, forced: str
) -> None:
    session, other = group.open(1), group.open(2)
    held = group.request(other, Acquire("a"))
    transaction = group.request(session, BeginTransaction()).transaction
    waiting = group.request(session, AcquireAll(("a", "b", "c"), owner=transaction))
    sequence = group.sequences[session]
    group.request(other, Release("a", held.grant))
    group.request(other, ForceRelease(forced))
    wait_states = group.locks.wait_state(group.replica.moment, session, waiting.wait)
    assert type(wait_states) is GrantedAll and len(wait_states.tokens) == 2, (
        "its client sees that one is missing"
    )
    group.request(session, Cancel(sequence))
    assert not group.locks.index.holders


def test_the_status_of_a_watched_grant_ignores_the_others_of_its_batch(group: ControlGroup) -> None:
    """The first of several has the number by which all of them were asked for."""
    session, other = group.open(1), group.open(2)
    transaction = group.request(session, BeginTransaction()).transaction
    granted = group.request(session, AcquireAll(("a", "b"), owner=transaction))
    moment = group.replica.moment
    assert group.locks.wait_state(moment, session, -granted.grant) is not None
    group.request(other, ForceRelease("a"))
    assert group.locks.wait_state(moment, session, -granted.grant) is None
    assert group.locks.wait_state(moment, session, -granted.grant - 1) is not None


def test_a_forced_release_with_a_token_spares_the_next_holder(group: ControlGroup) -> None:
    first, second, admin = group.open(1), group.open(2), group.open(3)
    seen = group.request(first, Acquire("x"))
    group.request(first, Release("x", seen.grant))
    current = group.request(second, Acquire("x"))
    assert not group.request(admin, ForceRelease("x", token=seen.token)).holders
    assert "x" in group.locks.index.holders
    assert len(group.request(admin, ForceRelease("x", token=current.token)).holders) == 1
    assert not group.locks.index.holders


def test_a_transaction_learns_what_was_taken_from_it(group: ControlGroup) -> None:
    session, other = group.open(1), group.open(2)
    transaction = group.request(session, BeginTransaction()).transaction
    for name in "xy":
        group.request(session, Acquire(name, owner=transaction))
    group.request(other, ForceRelease("x"))
    twin = LockTable()
    twin.attach(group.replica)
    for chunk in group.locks.snapshot():
        twin.restore(chunk)
    twin.restored()
    assert list(twin.snapshot()) == list(group.locks.snapshot())
    assert group.request(session, Commit(transaction)) == Ended("x")
    assert not group.locks.index.holders


def test_nobody_barges_and_no_writer_starves(group: ControlGroup) -> None:
    sessions = [group.open(client) for client in (1, 2, 3, 4)]
    reader = group.request(sessions[0], Acquire("a", shared=True))
    writer = group.request(sessions[1], Acquire("a"))
    late = group.request(sessions[2], Acquire("a", shared=True))
    assert isinstance(late, Queued), "a reader waits behind the writer"
    assert (
        code(group.request(sessions[3], Acquire("a", shared=True, wait=False))) is Code.WOULD_BLOCK
    )
    group.request(sessions[0], Release("a", reader.grant))
    assert [wait for _, wait, _ in notifications(group)] == [writer.wait]
    group.request(sessions[1], Release("a", writer.wait))
    assert [wait for _, wait, _ in notifications(group)] == [late.wait]


def test_a_cancelled_writer_lets_the_readers_in(group: ControlGroup) -> None:
    sessions = [group.open(client) for client in (1, 2, 3)]
    reader = group.request(sessions[0], Acquire("a", shared=True))
    group.request(sessions[1], Acquire("a"))
    late = group.request(sessions[2], Acquire("a", shared=True))
    group.request(sessions[1], Cancel(group.sequences[sessions[1]]))
    assert notifications(group) == [(3, late.wait, reader.token)], "it joins the run"


def test_a_try_leaves_no_trace(group: ControlGroup) -> None:
    one, two = group.open(1), group.open(2)
    grant = group.request(one, Acquire("a")).grant
    assert code(group.request(two, Acquire("a", wait=False))) is Code.WOULD_BLOCK
    assert not group.locks.index.waits and not group.locks.index.claims[two]
    group.request(one, Release("a", grant))
    assert_nothing_left(group)


def test_only_the_holder_releases_and_only_once(group: ControlGroup) -> None:
    one, two = group.open(1), group.open(2)
    grant = group.request(one, Acquire("a")).grant
    wait = group.request(two, Acquire("a")).wait
    for session, name, number in ((two, "a", grant), (one, "a", wait), (one, "b", grant)):
        assert code(group.request(session, Release(name, number))) is Code.NOT_HELD
    assert group.request(one, Release("a", grant)) == Released()
    assert code(group.request(one, Release("a", grant))) is Code.NOT_HELD
    assert list(group.locks.index.holders["a"]) == [wait]


def test_releasing_a_wait_withdraws_it(group: ControlGroup) -> None:
    """Of a wait given up so late that its sequence is forgotten only the number is known."""
    one, two, three = (group.open(client) for client in (1, 2, 3))
    grant = group.request(one, Acquire("a")).grant
    wait = group.request(two, Acquire("a")).wait
    other = group.request(three, Acquire("a")).wait
    assert group.request(two, Release("a", wait)) == Released()
    assert code(group.request(two, Release("a", wait))) is Code.NOT_HELD
    group.request(one, Release("a", grant))
    assert [reported for _, reported, _ in notifications(group)] == [other]


def test_a_lock_needs_a_session(group: ControlGroup) -> None:
    assert code(group.one("lock", Acquire("a"), client=7)) is Code.MALFORMED
    assert_nothing_left(group)


def test_the_wait_of_a_dead_session_is_never_granted(
    group: ControlGroup, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(machine, "EXPIRY_STEP", 1)
    one, two, three = (group.open(client) for client in (1, 2, 3))
    grant = group.request(one, Acquire("a")).grant
    group.request(two, Acquire("other"))
    group.request(two, Acquire("a"))
    wait = group.request(three, Acquire("a")).wait
    group.time_us += TTL_US // 2
    for session, client in ((one, 1), (three, 3)):
        group.one("session", RenewSession(), client=client, session=session)
    group.time_us += TTL_US // 2
    group.one("session", ExpireSession(two, group.sessions.sessions[two].deadline_us))
    assert group.sessions.ending == {two: True}, "its wait is still to be let go"
    group.request(one, Release("a", grant))
    assert notifications(group) == [] and "a" not in group.locks.index.holders
    assert code(group.request(one, Acquire("a", wait=False))) is Code.WOULD_BLOCK
    group.one("session", CleanUpSession(two))
    assert [reported for _, reported, _ in notifications(group)] == [wait], (
        "its end lets the queue move"
    )


def test_a_session_that_holds_and_waits_for_the_same_lock_ends(group: ControlGroup) -> None:
    one, two = group.open(1), group.open(2)
    first = group.request(one, Acquire("a"))
    group.request(one, Acquire("a"))
    wait = group.request(two, Acquire("a")).wait
    group.one("session", EndSession(one), client=1)
    ((client, reported, token),) = notifications(group)
    assert (client, reported) == (2, wait) and token > first.token
    assert group.locks.index.holders["a"][wait].token == token


def test_one_end_lets_several_locks_go_with_an_epoch_each(group: ControlGroup) -> None:
    one, two = group.open(1), group.open(2)
    for name in "abc":
        group.request(one, Acquire(name))
    waits = [group.request(two, Acquire(name)).wait for name in "abc"]
    group.one("session", EndSession(one), client=1)
    reported = notifications(group)
    assert [wait for _, wait, _ in reported] == waits
    assert len({token for *_, token in reported}) == 1, "one operation number, one era per lock"


def test_the_status_of_a_wait_follows_its_grant_and_release(group: ControlGroup) -> None:
    one, two = group.open(1), group.open(2)
    first = group.request(one, Acquire("a"))
    wait = group.request(two, Acquire("a")).wait
    moment = group.replica.moment
    assert group.locks.wait_state(moment, two, wait) == Queued(wait)
    assert group.locks.wait_state(moment, one, wait) is None, "of its own session only"
    group.request(one, Release("a", first.grant))
    assert group.locks.wait_state(moment, two, wait) == Granted(wait, moment.number)
    group.request(two, Release("a", wait))
    assert group.locks.wait_state(moment, two, wait) is None


class TestLockDelay:
    def test_after_an_expiry_nobody_gets_the_lock_for_a_while(self, group: ControlGroup) -> None:
        one = group.open(1)
        group.request(one, Acquire("a", lock_delay_us=5_000_000))
        group.request(one, Acquire("b"))
        two = group.open(2, ttl_us=60_000_000)
        wait = group.request(two, Acquire("a")).wait
        expire(group, one)
        assert notifications(group) == [] and "a" not in group.locks.index.holders
        assert isinstance(group.request(two, Acquire("b")), Granted), "no delay was asked for"
        deadline_us = group.time_us + 5_000_000
        assert group.locks.deferrals.until == {"a": deadline_us}
        assert group.replica.deadlines_pending()
        group.one("lock", ResumeGranting("a", deadline_us))
        assert notifications(group) == [], "too early"
        group.time_us = deadline_us
        group.one("lock", ResumeGranting("a", deadline_us - 1))
        assert notifications(group) == [], "of another deadline"
        group.one("lock", ResumeGranting("a", deadline_us))
        assert [reported for _, reported, _ in notifications(group)] == [wait]

    def test_the_longest_delay_of_those_that_shared_it_counts(self, group: ControlGroup) -> None:
        one, two = group.open(1), group.open(2)
        group.request(one, Acquire("a", shared=True, lock_delay_us=9_000_000))
        group.request(two, Acquire("a", shared=True, lock_delay_us=1_000_000))
        expire(group, one)
        deadline_us = group.time_us + 9_000_000
        group.one("session", ExpireSession(two, group.sessions.sessions[two].deadline_us))
        assert group.locks.deferrals.until == {"a": deadline_us}
        assert not group.replica.windows and group.replica.deadlines_pending()

    def test_is_kept_by_a_snapshot(self, group: ControlGroup) -> None:
        one = group.open(1)
        group.request(one, Acquire("a", lock_delay_us=5_000_000))
        expire(group, one)
        other = restored(group)
        assert other.deferrals.until == group.locks.deferrals.until
        assert other.deferrals.due(group.time_us + 5_000_000, 9) == [
            ResumeGranting("a", group.time_us + 5_000_000)
        ]

    def test_a_clean_end_grants_at_once(self, group: ControlGroup) -> None:
        one, two = group.open(1), group.open(2)
        group.request(one, Acquire("a", lock_delay_us=5_000_000))
        wait = group.request(two, Acquire("a")).wait
        group.one("session", EndSession(one), client=1)
        assert [reported for _, reported, _ in notifications(group)] == [wait]
        group.request(two, Release("a", wait))
        assert_nothing_left(group)

    @pytest.mark.parametrize("superseded", [False, True])
    def test_the_end_of_a_session_that_its_client_lost_is_no_clean_one(
        self, group: ControlGroup, superseded: bool
    ) -> None:
        """It says so, or opens a newer one, before the cluster saw the deadline pass."""
        one, two = group.open(1), group.open(2)
        group.request(one, Acquire("a", lock_delay_us=5_000_000))
        group.request(two, Acquire("a"))
        if superseded:
            group.open(1, attempt=2)
        else:
            group.one("session", EndSession(one, lost=True), client=1)
        assert notifications(group) == []
        assert group.locks.deferrals.until == {"a": group.time_us + 5_000_000}

    def test_an_acquire_meanwhile_waits(self, group: ControlGroup) -> None:
        one = group.open(1)
        group.request(one, Acquire("a", lock_delay_us=5_000_000))
        expire(group, one)
        two = group.open(2)
        assert code(group.request(two, Acquire("a", wait=False))) is Code.WOULD_BLOCK
        assert isinstance(group.request(two, Acquire("a")), Queued)

    def test_the_delay_of_a_wait_that_expired_is_none(self, group: ControlGroup) -> None:
        one = group.open(1, ttl_us=60_000_000)
        two = group.open(2)
        grant = group.request(one, Acquire("a")).grant
        group.request(two, Acquire("a", lock_delay_us=5_000_000))
        expire(group, two)
        group.request(one, Release("a", grant))
        assert_nothing_left(group)


def test_a_thousand_readers_are_let_in_by_steps(
    group: ControlGroup, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(table, "STEP", 3)
    monkeypatch.setattr(granting, "STEP", 3)
    one, two = group.open(1), group.open(2)
    grant = group.request(one, Acquire("a")).grant
    waits = [group.request(two, Acquire("a", shared=True)).wait for _ in range(7)]
    writer = group.request(one, Acquire("a")).wait
    group.request(one, Release("a", grant))
    reported = notifications(group)
    for _ in range(2):
        ((name, deadline_us),) = group.locks.deferrals.until.items()
        (opening,) = group.locks.deferrals.due(group.time_us, 9)
        assert opening == ResumeGranting(name, deadline_us)
        group.one("lock", opening)
        reported += notifications(group)
    assert [wait for _, wait, _ in reported] == waits
    assert len({token for *_, token in reported}) == 1
    assert not group.locks.deferrals.until and list(group.locks.index.waits["a"]) == [writer]


def test_waiters_holders_locks_and_claims_are_bounded(
    group: ControlGroup, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(table, "WAITS_PER_LOCK_MAX", 2)
    monkeypatch.setattr(table, "HOLDERS_PER_LOCK_MAX", 2)
    monkeypatch.setattr(table, "LOCKS_MAX", 2)
    one = group.open(1)
    group.request(one, Acquire("a"))
    assert [type(group.request(one, Acquire("a"))) for _ in range(3)] == [Queued, Queued, Failure]
    group.request(one, Acquire("s", shared=True))
    group.request(one, Acquire("s", shared=True))
    assert code(group.request(one, Acquire("s", shared=True))) is Code.NO_ROOM
    assert code(group.request(one, Acquire("third"))) is Code.NO_ROOM
    monkeypatch.setattr(table, "CLAIMS_PER_SESSION_MAX", 6)
    assert isinstance(group.request(one, Acquire("s")), Queued)
    assert code(group.request(one, Acquire("s"))) is Code.NO_ROOM


def restored(group: ControlGroup) -> LockTable:
    """Another table made from a snapshot."""
    other = from_chunks(group, group.locks.snapshot())
    other.check()
    return other


def from_chunks(group: ControlGroup, chunks: Iterable[bytes]) -> LockTable:
    other = LockTable()
    other.attach(group.replica)
    for chunk in chunks:
        other.restore(chunk)
    other.restored()
    return other


def test_a_snapshot_keeps_the_order_of_waits_of_many_sessions(
    group: ControlGroup, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(snapshot, "ROWS_MAX", 2)
    sessions = [group.open(client) for client in (1, 2, 3)]
    for session in (0, 2, 1, 0, 1, 2, 0, 0, 0):
        group.request(sessions[session], Acquire("a", shared=session == 1))
    idle = group.open(4)
    grant = group.request(idle, Acquire("b")).grant
    group.request(idle, Release("b", grant))
    locks: LockTable = group.locks
    other = restored(group)
    assert list(other.index.waits["a"].items()) == list(locks.index.waits["a"].items())
    assert other.index.holders == locks.index.holders and list(other.index.claims) == list(
        locks.index.claims
    )
    assert list(other.snapshot()) == list(locks.snapshot())


def test_a_snapshot_is_of_the_moment_it_was_taken(group: ControlGroup) -> None:
    session = group.open(1)
    group.request(session, Acquire("a"))
    chunks = group.locks.snapshot()
    group.request(session, Acquire("b"))
    group.request(session, Acquire("a"))
    other = from_chunks(group, chunks)
    assert list(other.index.holders) == ["a"] and not other.index.waits


def test_a_snapshot_that_is_given_up_costs_nothing_later(group: ControlGroup) -> None:
    session = group.open(1)
    for name in "abc":
        group.request(session, Acquire(name))
    for steps in (0, 1):
        given_up = group.locks.snapshot()
        for _ in range(steps):
            next(given_up)
        del given_up
    for _ in group.locks.snapshot():
        pass
    before = group.locks.index.claims[session]
    group.request(session, Acquire("d"))
    assert group.locks.index.claims[session] is before, "nobody shares it, so it was not copied"


def query(group: ControlGroup, what: Any) -> Any:
    return group.locks.query(group.replica.moment, what)


def test_inspect_lists_holders_and_waiters(group: ControlGroup) -> None:
    one, two = group.open(1, name="host:1"), group.open(2, name="host:2")
    assert query(group, Inspect("a")).locks == ()
    first = group.request(one, Acquire("a"))
    wait = group.request(two, Acquire("a", shared=True)).wait
    (state,) = query(group, Inspect("a")).locks
    assert (state.name, state.shared, state.token, state.omitted) == ("a", False, first.token, 0)
    assert state.holders == (("host:1", one, first.grant, False),)
    assert state.waiters == (("host:2", two, wait, True),)


def test_lists_come_in_pages_by_name(group: ControlGroup, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(inspection, "LOCKS_MAX", 3)
    session = group.open(1)
    for number in (3, 1, 7, 5, 2, 6, 4):
        group.request(session, Acquire(f"a{number}"))
    group.request(session, Acquire("b"))
    found: list[str] = []
    more, pages = True, 0
    while more:
        page = query(group, ListLocks("a", found[-1] if found else ""))
        found += [state.name for state in page.locks]
        more, pages = page.more, pages + 1
    assert found == [f"a{number}" for number in range(1, 8)] and pages == 3
    monkeypatch.setattr(inspection, "RESPONSE_BYTES_MAX", 1)
    page = query(group, ListLocks())
    assert len(page.locks) == 1 and page.more


def test_a_crowded_lock_is_reported_in_part(
    group: ControlGroup, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(inspection, "CLAIMS_MAX", 2)
    session = group.open(1)
    for _ in range(5):
        group.request(session, Acquire("a"))
    (state,) = query(group, Inspect("a")).locks
    assert (len(state.holders), len(state.waiters), state.omitted) == (1, 2, 2)


def test_the_graph_has_holders_and_the_nearest_wait_before(
    group: ControlGroup, monkeypatch: pytest.MonkeyPatch
) -> None:
    session = group.open(1)
    r1 = group.request(session, Acquire("a", shared=True)).grant
    r2 = group.request(session, Acquire("a", shared=True)).grant
    w1 = group.request(session, Acquire("a")).wait
    r3 = group.request(session, Acquire("a", shared=True)).wait
    r4 = group.request(session, Acquire("a", shared=True)).wait
    w2 = group.request(session, Acquire("a")).wait
    expected = [(w1, r1), (w1, r2), (r3, w1), (r4, w1), (w2, r1), (w2, r2), (w2, r4)]
    assert query(group, Graph()).edges == tuple((one, other, "a") for one, other in expected)
    monkeypatch.setattr(inspection, "EDGES_MAX", 2)
    assert len(query(group, Graph()).edges) == 2


@pytest.mark.slow
def test_ten_thousand_grants_and_waits_fit_in_30_mib(group: ControlGroup) -> None:
    sessions = [group.open(client) for client in range(1, 101)]
    table = group.locks
    moment = group.replica.moment
    tracemalloc.start()
    try:
        for count in range(20_000):
            moment.number += 1
            moment.session = sessions[count % 100]
            result = table.apply(moment, Acquire(f"orders/{count % 10_000}"))
            assert isinstance(result, Granted if count < 10_000 else Queued)
        used, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert used <= 30 * 2**20, used


@dataclasses.dataclass
class Request:
    """A claim of the model; `token` 0 while it waits."""

    number: int
    session: int
    name: str
    shared: bool
    delay_us: int
    token: int = 0


class Model:
    """A naive model: one list in order of arrival, everything found by looking through it."""

    def __init__(self) -> None:
        self.requests: list[Request] = []
        self.alive: dict[int, int] = {}
        self.deferred: dict[str, int] = {}
        self.notified: list[tuple[int, int, int]] = []

    def of(self, name: str) -> list[Request]:
        return [request for request in self.requests if request.name == name]

    def acquire(self, request: Request, wait: bool) -> Any:
        others = self.of(request.name)
        holders = [other for other in others if other.token]
        blocked = len(holders) < len(others) or request.name in self.deferred
        if holders and not (request.shared and holders[0].shared):
            blocked = True
        if blocked and not wait:
            return Code.WOULD_BLOCK
        self.requests.append(request)
        if blocked:
            return Queued(request.number)
        request.token = holders[0].token if holders else request.number
        return Granted(request.number, request.token)

    def remove(self, request: Request, number: int) -> None:
        self.requests.remove(request)
        self.settle(request.name, number)

    def settle(self, name: str, number: int) -> None:
        while name not in self.deferred:
            waiting = [other for other in self.of(name) if not other.token]
            holders = [other for other in self.of(name) if other.token]
            if not waiting or waiting[0].session not in self.alive:
                return
            if holders and not (waiting[0].shared and all(other.shared for other in holders)):
                return
            waiting[0].token = holders[0].token if holders else number
            self.notified.append(
                (self.alive[waiting[0].session], waiting[0].number, waiting[0].token)
            )

    def let_go(self, session: int, limit: int, number: int, expired: bool, time_us: int) -> int:
        doomed = [request for request in self.requests if request.session == session][:limit]
        for request in doomed:
            if expired and request.token and request.delay_us:
                deadline_us = time_us + request.delay_us
                name = request.name
                self.deferred[name] = max(deadline_us, self.deferred.get(name, 0))
            self.remove(request, number)
        return len(doomed)


NAMES = st.sampled_from(["a", "b", "c"])
CLIENTS = st.integers(1, 4)
BOOLEANS = st.booleans()
STEP = 2


class LockTableMatchesTheModel(RuleBasedStateMachine):
    def __init__(self) -> None:
        super().__init__()
        self.patch = pytest.MonkeyPatch()
        self.patch.setattr(machine, "STEP", STEP)
        self.patch.setattr(machine, "EXPIRY_STEP", STEP)
        self.group = ControlGroup()
        self.model = Model()
        self.sessions: dict[int, int] = {}
        self.ending: dict[int, bool] = {}
        self.attempts = 0
        self.responses: dict[tuple[int, int], tuple[Operation, Any]] = {}
        self.highest: dict[str, int] = {}
        self.exclusive: dict[str, int] = {}

    def teardown(self) -> None:
        self.patch.undo()

    @rule(client=CLIENTS)
    def open(self, client: int) -> None:
        self.attempts += 1
        older = self.sessions.get(client)
        session = self.group.open(client, attempt=self.attempts)
        if older is not None:
            self.ended(older, expired=True)  # its client opens another because it lost it
        self.sessions[client] = session
        self.model.alive[session] = client

    @precondition(lambda self: self.sessions)
    @rule(
        data=st.data(), name=NAMES, shared=st.booleans(), wait=st.booleans(), delayed=st.booleans()
    )
    def acquire(self, data: Any, name: str, shared: bool, wait: bool, delayed: bool) -> None:
        session = self.any_session(data)
        delay_us = 1_000_000 if delayed else 0
        operation = Acquire(name, shared, wait, lock_delay_us=delay_us)
        result = self.request(session, operation)
        number = self.group.replica.number
        request = Request(number, session, name, shared, delay_us)
        expected = self.model.acquire(request, wait)
        assert (result.code if isinstance(result, Failure) else result) == expected

    @precondition(lambda self: self.model.requests)
    @rule(data=st.data())
    def release(self, data: Any) -> None:
        session = self.any_session(data)
        request = data.draw(st.sampled_from(self.model.requests))
        held = request.session == session
        result = self.request(session, Release(request.name, request.number))
        assert result == Released() if held else code(result) is Code.NOT_HELD
        if held:
            self.model.remove(request, self.group.replica.number)

    @precondition(lambda self: self.sessions)
    @rule(data=st.data(), ahead=st.integers(0, 2))
    def cancel(self, data: Any, ahead: int) -> None:
        """Of something asked before, or (ahead) of what may come later."""
        session = self.any_session(data)
        last = self.group.sequences.get(session, 0)
        sequence = data.draw(st.integers(1, last)) if last and not ahead else last + 1 + ahead
        assert self.request(session, Cancel(sequence)) == Cancelled()
        _, result = self.responses.get((session, sequence), (None, None))
        number = getattr(result, "grant", getattr(result, "wait", None))
        for request in list(self.model.requests):
            if request.number == number:
                self.model.remove(request, self.group.replica.number)
        tombstone = Failure(Code.CANCELLED, "the operation was cancelled")
        self.responses[session, sequence] = (Acquire("a"), tombstone)
        # What comes later does not take the number of a tombstone by chance.
        self.group.sequences[session] = max(self.group.sequences[session], sequence)

    @precondition(lambda self: self.responses)
    @rule(data=st.data())
    def copy(self, data: Any) -> None:
        session, sequence = data.draw(st.sampled_from(sorted(self.responses)))
        operation, response = self.responses[session, sequence]
        client = self.model.alive.get(session, 1)
        before = self.group.replica.number
        result = self.group.one(
            "lock", operation, client=client, session=session, sequence=sequence
        )
        if session in self.model.alive:
            assert result == response
        else:
            assert code(result) is Code.SESSION_EXPIRED
        assert self.group.replica.number == before

    @precondition(lambda self: self.sessions)
    @rule(data=st.data(), lost=st.booleans())
    def end(self, data: Any, lost: bool) -> None:
        session = self.any_session(data)
        client = self.model.alive[session]
        self.group.one("session", EndSession(session, lost), client=client)
        self.ended(session, expired=lost)

    @precondition(lambda self: self.sessions)
    @rule(data=st.data())
    def expire(self, data: Any) -> None:
        session = self.any_session(data)
        expire(self.group, session)
        self.ended(session, expired=True)

    @precondition(lambda self: self.ending)
    @rule()
    def empty(self) -> None:
        session = next(iter(self.ending))
        self.group.one("session", CleanUpSession(session))
        self.let_go(session)

    @precondition(lambda self: self.model.deferred)
    @rule(data=st.data(), early=st.booleans())
    def open_lock(self, data: Any, early: bool) -> None:
        name = data.draw(st.sampled_from(sorted(self.model.deferred)))
        deadline_us = self.model.deferred[name]
        if not early:
            self.group.time_us = max(self.group.time_us, deadline_us)
        self.group.one("lock", ResumeGranting(name, deadline_us))
        if deadline_us <= self.group.time_us:
            del self.model.deferred[name]
            self.model.settle(name, self.group.replica.number)

    @rule()
    def restore(self) -> None:
        """Go on from a snapshot of both machines."""
        replica = self.group.replica
        stream = list(replica.snapshot(1, 0, b""))
        fresh = Replica(0, Registry(builtin()).machines(0), self.group.codec)
        restore(fresh, stream)
        assert list(fresh.snapshot(1, 0, b"")) == stream
        self.group.replica = fresh

    @invariant()
    def the_same_claims(self) -> None:
        locks: LockTable = self.group.locks
        found = {
            claim.number: (claim.session, claim.name, claim.shared, claim.token)
            for claims in locks.index.claims.values()
            for claim in claims.values()
        }
        assert found == {
            request.number: (request.session, request.name, request.shared, request.token)
            for request in self.model.requests
        }
        assert locks.deferrals.until == self.model.deferred
        assert self.group.sessions.ending == self.ending
        assert notifications(self.group) == self.model.notified
        self.model.notified = []

    @invariant()
    def tokens_rise(self) -> None:
        for request in self.model.requests:
            if request.token:
                name, token = request.name, request.token
                if token != self.highest.get(name):
                    assert token > self.highest.get(name, 0)
                    self.highest[name] = token
                    self.exclusive[name] = 0 if request.shared else request.number
                assert self.exclusive[name] == (0 if request.shared else request.number)

    def any_session(self, data: Any) -> int:
        if not self.sessions:
            self.open(1)
        return int(data.draw(st.sampled_from(sorted(self.sessions.values()))))

    def request(self, session: int, operation: Operation) -> Any:
        result = self.group.request(session, operation)
        if not isinstance(operation, Cancel):
            self.responses[session, self.group.sequences[session]] = (operation, result)
        return result

    def ended(self, session: int, *, expired: bool) -> None:
        del self.sessions[self.model.alive.pop(session)]
        self.ending[session] = expired
        self.let_go(session)

    def let_go(self, session: int) -> None:
        number = self.group.replica.number
        expired = self.ending[session]
        if self.model.let_go(session, STEP, number, expired, self.group.time_us) < STEP:
            del self.ending[session]


TestAgainstTheModel = LockTableMatchesTheModel.TestCase
TestAgainstTheModel.settings = settings(max_examples=60, stateful_step_count=40, deadline=None)


def test_several_commands_in_one_entry_go_in_order(group: ControlGroup) -> None:
    one, two = group.open(1), group.open(2)
    first = Command("lock", 1, one, 0, 0, [1], [Acquire("a")])
    second = Command("lock", 2, two, 0, 0, [1], [Acquire("a")])
    ((granted,), (queued,)) = group.apply(first, second)
    assert isinstance(granted, Granted) and isinstance(queued, Queued)
