"""Lock watches, forced release and lock limits."""

from __future__ import annotations

from typing import Any

import pytest

from coterie.protocols.common import long_polls
from coterie.protocols.errors import Code
from coterie.protocols.lock import granting, inspection, table
from coterie.protocols.lock.messages import (
    Acquire,
    AcquireAll,
    BeginTransaction,
    Downgrade,
    ForceRelease,
    Granted,
    GrantedAll,
    Graph,
    ListLocks,
    LockEvents,
    Queued,
    Release,
    ResumeGranting,
    RevokeNotification,
    Upgrade,
    Watch,
)
from coterie.protocols.lock.plugin import WATCH_PAUSE_S, LockPlugin
from coterie.protocols.plugin import CONTROL
from coterie.protocols.session.messages import EndSession, ExpireSession

from support.control_group import TTL_US, ControlGroup, DirectPort, code, restore


@pytest.fixture
def port() -> DirectPort:
    return DirectPort(ControlGroup(), LockPlugin())


def query(group: ControlGroup, what: Any) -> Any:
    return group.locks.query(group.replica.moment, what)


def kinds(found: LockEvents) -> list[tuple[str, str, int]]:
    return [(kind, name, number) for kind, name, _, _, number, _ in found.events]


def test_every_change_is_reported_once_and_in_order(port: DirectPort) -> None:
    group = port.group
    one, two = group.open(1, name="host:1"), group.open(2)
    start = query(group, ListLocks()).revision
    first = group.request(one, Acquire("a", shared=True))
    wait = group.request(two, Acquire("a")).wait
    group.request(one, Upgrade("a", first.grant))
    group.request(one, Downgrade("a", first.grant))
    group.request(one, Release("a", first.grant))
    group.one("session", EndSession(two), client=2)
    group.time_us += TTL_US
    group.request(one, Acquire("b"))
    group.one("session", ExpireSession(one, group.sessions.sessions[one].deadline_us))
    found = query(group, Watch("a", start))
    assert found.complete and kinds(found) == [
        ("granted", "a", first.grant),
        ("waiting", "a", wait),
        ("upgraded", "a", first.grant),
        ("downgraded", "a", first.grant),
        ("released", "a", first.grant),
        ("granted", "a", wait),
        ("released", "a", wait),
    ]
    others = query(group, Watch("b", start))
    assert [kind for kind, *_ in others.events] == ["granted", "expired"]
    assert query(group, Watch("", others.revision)).events == ()
    assert query(group, ListLocks()).revision == others.revision


def test_events_come_in_pages_and_a_gap_is_reported(
    port: DirectPort, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(inspection, "EVENTS_MAX", 3)
    group = port.group
    session = group.open(1)
    grants = [group.request(session, Acquire(f"a{number}")).grant for number in range(8)]
    found, after = [], 0
    while True:
        page = query(group, Watch("", after))
        assert page.complete and len(page.events) <= 3
        if not page.events:
            break
        found += [number for *_, number, _ in page.events]
        after = page.revision
    assert found == grants
    chunks = list(group.locks.snapshot())
    group.reset_locks()
    restore(group.locks, chunks)
    assert query(group, Watch("", after)).complete, "nothing was missed"
    behind = query(group, Watch("", after - 1))
    assert not behind.complete and behind.revision == after
    assert not query(group, Watch("", after + 1)).complete, "of a revision that never was"


def test_a_watcher_gets_a_response_when_there_is_something(port: DirectPort) -> None:
    group, plugin = port.group, port.plugin
    session = group.open(1)
    port.request([Watch("a", group.locks.events.revision, 1_000_000)])
    port.confirm_reads()
    plugin.on_deadline()
    assert not port.responses and plugin.deadline() == port.clock + 1
    group.request(session, Acquire("b"))
    port.clock = plugin.deadline()
    plugin.on_deadline()
    assert not port.responses, "not of its prefix"
    assert plugin.deadline() > port.clock, "it does not look again and again"
    grant = group.request(session, Acquire("a")).grant
    port.clock = plugin.deadline()
    assert port.clock <= 100.0 + 3 * WATCH_PAUSE_S
    plugin.on_deadline()
    ((_, (found,)),) = port.responses
    assert kinds(found) == [("granted", "a", grant)]
    port.responses.clear()
    port.request([Watch("a", found.revision, 1_000_000)])
    port.confirm_reads()
    began = port.clock
    while not port.responses:
        port.clock = plugin.deadline()
        plugin.on_deadline()
    assert port.clock == began + 1
    assert port.responded() == [LockEvents((), found.revision, True)]
    assert plugin.deadline() is None


def test_a_turn_answers_only_a_few_watchers(port: DirectPort) -> None:
    def run_turns() -> list[int]:
        counts = []
        while port.plugin.deadline() == port.clock:
            port.plugin.on_deadline()
            counts.append(len(port.responses))
            port.responses.clear()
        return counts

    def watch() -> None:
        for _ in range(100):
            port.request([Watch("", 0, 1_000_000)])
        port.confirm_reads()

    session = port.group.open(1)
    watch()
    assert not any(run_turns())
    port.group.request(session, Acquire("a"))
    woken = run_turns()
    watch()  # these are behind when they arrive
    for counts in (woken, run_turns()):
        assert sum(counts) == 100 and max(counts) == 2


def test_too_many_watchers_are_served_at_once(
    port: DirectPort, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(long_polls, "POLLS_MAX", 1)
    for _ in range(2):
        port.request([Watch("", 0, 1_000_000)])
    port.confirm_reads()
    assert len(port.responses) == 1


def test_a_lock_is_taken_by_force_and_that_is_written_down(port: DirectPort) -> None:
    group = port.group
    one, two, three = (group.open(client, name=f"c{client}") for client in (1, 2, 3))
    grant = group.request(one, Acquire("a")).grant
    wait = group.request(two, Acquire("a")).wait
    taken = group.request(three, ForceRelease("a"))
    assert taken.holders == (("c1", one, grant),)
    reported = [
        notification for client, notification in group.replica.take_notifications() if client == 1
    ]
    assert reported == [RevokeNotification(one, grant, "a")]
    assert list(group.locks.index.holders["a"]) == [wait]
    assert code(group.request(one, Release("a", grant))) is Code.NOT_HELD
    assert group.request(three, ForceRelease("free")).holders == ()
    port.plugin.flush()
    (note,) = port.notes
    assert "'a'" in note and "'c1'" in note and "'c3'" in note
    (event,) = [e for e in query(group, Watch("", 0)).events if e[0] == "forced"]
    assert event[1:5] == ("a", "c1", one, grant)


def test_only_the_leader_writes_it_down(port: DirectPort) -> None:
    group = port.group
    session = group.open(1)
    group.request(session, Acquire("a"))
    group.request(session, ForceRelease("a"))
    port.leading = False
    port.plugin.flush()
    assert not port.notes and not group.locks.notes


def test_the_graph_lists_its_owners(port: DirectPort) -> None:
    group = port.group
    one, two = group.open(1, name="c1"), group.open(2, name="c2")
    owner = group.request(one, BeginTransaction()).transaction
    grant = group.request(one, Acquire("a", shared=True, owner=owner)).grant
    other = group.request(two, Acquire("a", shared=True)).grant
    group.request(one, Upgrade("a", grant))
    late = group.request(two, Acquire("a", shared=True)).wait
    found = query(group, Graph())
    assert found.edges == ((owner, other, "a"), (late, owner, "a"))
    assert found.owners == (
        (owner, "c1", one, True),
        (other, "c2", two, False),
        (late, "c2", two, False),
    )


class TestLimits:
    def test_locks_per_transaction_are_bounded(self, port: DirectPort) -> None:
        group = port.group
        session = group.open(1)
        owner = group.request(session, BeginTransaction()).transaction
        names = tuple(f"n{number}" for number in range(999))
        assert isinstance(group.request(session, AcquireAll(names, owner=owner)), GrantedAll)
        assert isinstance(group.request(session, Acquire("a", owner=owner)), Granted)
        result = group.request(session, Acquire("b", owner=owner))
        assert code(result) is Code.NO_ROOM and "1000" in result.text
        assert code(group.request(session, AcquireAll(("b",), owner=owner))) is Code.NO_ROOM
        assert isinstance(group.request(session, Acquire("b")), Granted), "of that transaction only"

    def test_claims_per_session_are_bounded(
        self, port: DirectPort, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr(table, "CLAIMS_PER_SESSION_MAX", 3)
        group = port.group
        session = group.open(1)
        group.request(session, Acquire("a"))
        assert code(group.request(session, AcquireAll(("b", "c", "d")))) is Code.NO_ROOM
        for _ in range(2):
            group.request(session, BeginTransaction())
        assert code(group.request(session, BeginTransaction())) is Code.NO_ROOM

    def test_waiters_per_lock_are_bounded(
        self, port: DirectPort, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr(table, "WAITS_PER_LOCK_MAX", 1)
        group = port.group
        session = group.open(1)
        group.request(session, Acquire("a"))
        assert isinstance(group.request(session, AcquireAll(("a", "b"))), Queued)
        assert code(group.request(session, AcquireAll(("b", "c")))) is Code.NO_ROOM
        assert code(group.request(session, Acquire("a"))) is Code.NO_ROOM

    def test_grants_per_command_are_bounded(
        self, port: DirectPort, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        """One command grants so many waits, over all locks; the leader goes on with the rest."""
        for module in (table, granting):
            monkeypatch.setattr(module, "STEP", 3)
        group = port.group
        one, two = group.open(1), group.open(2)
        owner = group.request(one, BeginTransaction()).transaction
        group.request(one, AcquireAll(("a", "b", "c"), owner=owner))
        for _ in range(2):
            for name in "ab":
                group.request(two, Acquire(name, shared=True))
        group.one("session", EndSession(one), client=1)
        assert sum(map(len, group.locks.index.holders.values())) == 3
        self.open_all(port)
        assert not group.locks.index.waits

    def test_acquire_all_counts_towards_the_grants_per_command(
        self, port: DirectPort, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        for module in (table, granting):
            monkeypatch.setattr(module, "STEP", 3)
        group = port.group
        one, two = group.open(1), group.open(2)
        group.request(one, AcquireAll(("a", "c")))
        for _ in range(2):
            group.request(two, Acquire("a", shared=True))
        group.request(two, AcquireAll(("c", "d", "e")))
        group.one("session", EndSession(one), client=1)
        assert list(group.locks.index.holders) == ["a"]
        self.open_all(port)
        assert not group.locks.index.waits

    def open_all(self, port: DirectPort) -> None:
        for _ in range(8):
            port.plugin.on_deadline()
            for command, _ in port.proposals:
                assert all(type(operation) is ResumeGranting for operation in command.operations)
            port.commit()
        assert not port.group.locks.deferrals.until


@pytest.mark.parametrize(
    ("operation", "expected"),
    [
        (AcquireAll(()), Code.MALFORMED),
        (AcquireAll(("a", "a")), Code.MALFORMED),
        (AcquireAll(tuple(map(str, range(1_001)))), Code.MALFORMED),
        (AcquireAll(("a", "")), Code.BAD_NAME),
        (AcquireAll(("a",), lock_delay_us=-1), Code.MALFORMED),
        (Upgrade("", 1), Code.BAD_NAME),
        (Downgrade(".", 1), Code.BAD_NAME),
        (ForceRelease(".."), Code.BAD_NAME),
    ],
)
def test_invalid_operations_are_refused(port: DirectPort, operation: Any, expected: Code) -> None:
    port.request([operation], session=port.group.open(7), group=CONTROL)
    (result,) = port.responded()
    assert code(result) is expected and not port.proposals
