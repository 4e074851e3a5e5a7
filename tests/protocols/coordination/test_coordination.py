"""Semaphores, events, barriers, conditions, elections and fences, on the real replica."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from coterie.protocols.coordination import names, primitives, table, waiters
from coterie.protocols.coordination import plugin as plugins
from coterie.protocols.coordination.messages import (
    AcquirePermit,
    BarrierPassed,
    BarrierState,
    BreakBarrier,
    Campaign,
    CheckFence,
    ClearEvent,
    ConditionState,
    Elected,
    ElectionState,
    EventState,
    FailureNotification,
    FencePassed,
    InspectBarrier,
    InspectCondition,
    InspectElection,
    InspectEvent,
    InspectSemaphore,
    Leave,
    Left,
    Notified,
    NotifyCondition,
    PermitAcquired,
    PermitsReleased,
    ReleasePermits,
    ResetBarrier,
    Resign,
    ResumeWaking,
    SemaphoreState,
    SetEvent,
    WaitBarrier,
    WaitCondition,
    WaitEvent,
    Waiting,
    WakeNotification,
)
from coterie.protocols.coordination.plugin import CoordinationPlugin
from coterie.protocols.coordination.table import CoordinationTable
from coterie.protocols.errors import Code
from coterie.protocols.plugin import CONTROL, Cancel, Failure, Operation
from coterie.protocols.session import machine as session_machine
from coterie.protocols.session.messages import CleanUpSession, EndSession, ExpireSession

from support.control_group import TTL_US, ControlGroup, DirectPort, code, restore


class Harness:
    """A control group with a few sessions, and what their clients were told."""

    def __init__(self) -> None:
        self.group = ControlGroup()
        self.sessions = [self.group.open(client, name=f"c{client}") for client in range(1, 6)]

    @property
    def table(self) -> CoordinationTable:
        machine = self.group.replica.machines["coordination"]
        assert isinstance(machine, CoordinationTable)
        return machine

    def request(self, who: int, operation: Operation) -> Any:
        return self.group.request(self.sessions[who], operation, "coordination")

    def query(self, query: Any) -> Any:
        return self.table.query(self.group.replica.moment, query)

    def cancel(self, who: int) -> None:
        """What it asked for last."""
        session = self.sessions[who]
        self.request(who, Cancel(self.group.sequences[session]))

    def end(self, who: int) -> None:
        session = self.sessions[who]
        self.group.one("session", EndSession(session), client=who + 1)

    def notified(self) -> list[tuple[int, int]]:
        """(wait, token) of those woken since this was last asked; -1 for a failure."""
        found = []
        for client, notification in self.group.replica.take_notifications():
            assert isinstance(notification, WakeNotification | FailureNotification)
            assert self.sessions[client - 1] == notification.session
            failed = isinstance(notification, FailureNotification)
            found.append(
                (
                    notification.wait,
                    -1 if isinstance(notification, FailureNotification) else notification.token,
                )
            )
            wait_state = self.table.wait_state(
                self.group.replica.moment, notification.session, notification.wait
            )
            assert (
                isinstance(wait_state, Failure) if failed else getattr(wait_state, "token", 0) > 0
            )
        return found

    def assert_empty(self) -> None:
        table = self.table
        assert not (
            table.store.primitives
            or table.store.rows
            or table.store.uses
            or table.store.queues
            or table.store.held
        )


@pytest.fixture
def env() -> Harness:
    return Harness()


class TestSemaphores:
    def test_permits_are_passed_on_in_order(self, env: Harness) -> None:
        permits = [env.request(0, AcquirePermit("s", 2)).permit for _ in range(2)]
        waits = [env.request(who, AcquirePermit("s", 2)).wait for who in (1, 2)]
        assert code(env.request(3, AcquirePermit("s", 2, wait=False))) is Code.WOULD_BLOCK
        assert env.query(InspectSemaphore("s")) == SemaphoreState(True, 2, False, 0, 2, 2)
        assert env.request(0, ReleasePermits("s", 2)) == PermitsReleased()
        assert env.notified() == [(waits[0], waits[0])]
        assert env.request(0, Leave(permits[1])) == Left()
        assert env.notified() == [(waits[1], waits[1])]
        for who in (1, 2):
            env.request(who, ReleasePermits("s", 2))
        assert env.query(InspectSemaphore("s")) == SemaphoreState(True, 2, False, 2, 0, 0)

    def test_nobody_barges(self, env: Harness) -> None:
        env.request(0, AcquirePermit("s"))
        wait = env.request(1, AcquirePermit("s")).wait
        env.request(0, ReleasePermits("s"))
        assert isinstance(env.request(0, AcquirePermit("s")), Waiting)
        assert env.notified() == [(wait, wait)]

    def test_a_sessions_permits_and_waits_end_with_it(self, env: Harness) -> None:
        env.request(0, AcquirePermit("s"))
        env.request(1, AcquirePermit("s"))
        wait = env.request(2, AcquirePermit("s")).wait
        env.end(1)
        assert env.notified() == []
        env.end(0)
        assert env.notified() == [(wait, wait)]
        env.end(2)
        env.assert_empty()

    def test_an_unbounded_one_can_be_given_more(self, env: Harness) -> None:
        env.request(0, ReleasePermits("s", 0, count=3))
        for who in (1, 2, 3):
            assert isinstance(env.request(who, AcquirePermit("s", 0)), PermitAcquired)
        assert isinstance(env.request(4, AcquirePermit("s", 0)), Waiting)

    def test_a_bounded_one_takes_back_only_what_was_taken(self, env: Harness) -> None:
        env.request(0, AcquirePermit("s", 2, True))
        assert code(env.request(1, ReleasePermits("s", 2, True))) is Code.NOT_HELD
        assert code(env.request(0, ReleasePermits("s", 2, True, 2))) is Code.NOT_HELD, "none at all"
        assert env.query(InspectSemaphore("s")).held == 1
        assert env.request(0, ReleasePermits("s", 2, True)) == PermitsReleased()

    def test_permits_are_given_back_by_name(self, env: Harness) -> None:
        first, second = (env.request(0, AcquirePermit("s", 2, True)).permit for _ in range(2))
        other = env.request(1, AcquirePermit("s", 2, True)).wait
        assert env.request(0, ReleasePermits("s", 2, True, 1, (second,))) == PermitsReleased()
        assert env.notified() == [(other, other)]
        again = env.request(0, ReleasePermits("s", 2, True, 2, (second, other)))
        assert code(again) is Code.NOT_HELD, "the one is gone, the other another's"
        assert code(env.request(0, ReleasePermits("s", 2, True, 1, ()))) is Code.NOT_HELD
        assert env.request(0, ReleasePermits("s", 2, True, 2, (first, first))).code is Code.NOT_HELD
        assert env.request(0, ReleasePermits("s", 2, True, 1, (first,))) == PermitsReleased()

    def test_a_value_given_later_is_refused(self, env: Harness) -> None:
        env.request(0, AcquirePermit("s", 3))
        for other in (AcquirePermit("s", 5), AcquirePermit("s", 3, True), ReleasePermits("s", 4)):
            for who in (0, 1):
                result = env.request(who, other)
                assert code(result) is Code.SETTINGS_DIFFER
                assert result.detail[0] == "value 3" and len(result.detail) == 2
        assert env.sessions[1] not in env.table.store.uses
        env.end(0)
        assert isinstance(env.request(1, AcquirePermit("s", 5)), PermitAcquired), (
            "gone with its users"
        )

    def test_the_wait_of_a_dead_session_is_never_served(
        self, env: Harness, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        from coterie.protocols.session import machine

        monkeypatch.setattr(machine, "STEP", 1)
        env.request(0, AcquirePermit("s"))
        env.request(1, AcquirePermit("other"))
        env.request(1, AcquirePermit("s"))
        wait = env.request(2, AcquirePermit("s")).wait
        env.end(1)
        env.request(0, ReleasePermits("s"))
        assert env.notified() == []
        assert isinstance(env.request(3, AcquirePermit("s")), Waiting), "nor does anybody barge"
        env.group.one("session", CleanUpSession(env.sessions[1]))
        assert env.notified() == [(wait, wait)]

    @pytest.mark.parametrize("queued", [False, True])
    def test_a_cancelled_take_holds_nothing(self, env: Harness, queued: bool) -> None:
        if queued:
            env.request(0, AcquirePermit("s"))
        env.request(1, AcquirePermit("s"))
        env.cancel(1)
        if queued:
            env.request(0, ReleasePermits("s"))
        assert env.query(InspectSemaphore("s")) == SemaphoreState(True, 1, False, 1, 0, 0)


class TestEvents:
    def test_waiters_are_woken_and_later_waits_pass(self, env: Harness) -> None:
        assert env.request(0, WaitEvent("e", wait=False)) == EventState(False)
        waits = [env.request(who, WaitEvent("e")).wait for who in (1, 2, 1)]
        assert env.query(InspectEvent("e")) == EventState(False, 3)
        assert env.request(0, SetEvent("e")) == EventState(True)
        number = env.group.replica.number
        assert env.notified() == [(wait, number) for wait in waits]
        assert env.request(3, WaitEvent("e")) == EventState(True)
        assert env.request(0, ClearEvent("e")) == EventState(False)
        assert isinstance(env.request(3, WaitEvent("e")), Waiting)
        for who, wait in zip((1, 2, 1), waits, strict=True):
            env.request(who, Leave(wait))
        assert list(env.table.store.rows) == [env.sessions[3]]

    def test_many_are_woken_by_steps_even_if_it_is_cleared(
        self, env: Harness, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr(waiters, "STEP", 2)
        waits = [env.request(1, WaitEvent("e")).wait for _ in range(5)]
        env.request(0, SetEvent("e"))
        env.request(0, ClearEvent("e"))
        later = env.request(2, WaitEvent("e")).wait
        woken = [wait for wait, _ in env.notified()]
        port = DirectPort(env.group, CoordinationPlugin())
        while port.plugin.deadline() is not None:
            port.plugin.on_deadline()
            port.commit()
            woken += [wait for wait, _ in env.notified()]
        assert woken == waits and later not in woken

    def test_a_durable_one_stays_set_until_cleared(self, env, monkeypatch):
        monkeypatch.setattr(primitives, "DURABLE_EVENTS_MAX", 1)
        env.request(0, SetEvent("e", True))
        assert code(env.request(0, SetEvent("f", True))) is Code.NO_ROOM
        assert env.request(0, SetEvent("e", True)).is_set
        env.end(0)
        assert env.query(InspectEvent("e")).is_set
        assert env.request(1, WaitEvent("e")) == EventState(True)
        env.end(1)
        env.request(2, ClearEvent("e"))
        env.end(2)
        assert not env.query(InspectEvent("e")).is_set and env.table.size() == 0

    def test_it_is_unset_when_its_last_user_is_gone(self, env: Harness) -> None:
        env.request(0, SetEvent("e"))
        env.request(1, WaitEvent("e"))
        env.end(0)
        assert env.query(InspectEvent("e")).is_set
        env.end(1)
        assert not env.query(InspectEvent("e")).is_set
        env.assert_empty()


class TestBarriers:
    def test_the_last_to_arrive_lets_all_pass(self, env: Harness) -> None:
        for _ in range(2):
            waits = [env.request(who, WaitBarrier("b", 3)).wait for who in (0, 1)]
            assert env.query(InspectBarrier("b")) == BarrierState(3, 2, False)
            assert env.request(2, WaitBarrier("b", 3)) == BarrierPassed(2)
            assert env.notified() == [(waits[0], 1), (waits[1], 2)], "1 + the index"
            assert env.query(InspectBarrier("b")) == BarrierState(3, 0, False)

    def test_a_barrier_of_one_party_passes_at_once(self, env: Harness) -> None:
        assert env.request(0, WaitBarrier("b", 1)) == BarrierPassed(0)

    def test_broken_until_it_is_reset(self, env: Harness) -> None:
        wait = env.request(0, WaitBarrier("b", 2)).wait
        assert env.request(1, BreakBarrier("b", 2)) == BarrierState(2, 0, True)
        assert env.notified() == [(wait, -1)]
        assert code(env.request(1, WaitBarrier("b", 2))) is Code.BROKEN_BARRIER
        assert env.request(1, ResetBarrier("b", 2)) == BarrierState(2, 0, False)
        assert isinstance(env.request(1, WaitBarrier("b", 2)), Waiting)

    def test_a_timeout_breaks_only_its_own_round(self, env: Harness) -> None:
        late = env.request(0, WaitBarrier("b", 2)).wait
        env.request(1, WaitBarrier("b", 2))
        next_round = env.request(1, WaitBarrier("b", 2)).wait
        assert env.request(0, BreakBarrier("b", 2, late)) == BarrierState(2, 1, False)
        assert env.notified() == [(late, 1)]
        assert env.request(1, BreakBarrier("b", 2, next_round)) == BarrierState(2, 0, True)
        assert env.notified() == [(next_round, -1)]

    def test_a_reset_fails_those_who_wait(self, env: Harness) -> None:
        wait = env.request(0, WaitBarrier("b", 2)).wait
        env.request(1, ResetBarrier("b", 2))
        assert env.notified() == [(wait, -1)]

    def test_leaving_does_not_break_it_but_session_end_does(self, env: Harness) -> None:
        env.request(0, WaitBarrier("b", 3))
        env.cancel(0)
        first = env.request(1, WaitBarrier("b", 3)).wait
        env.request(0, WaitBarrier("b", 3))
        assert env.notified() == []
        env.end(0)
        assert env.notified() == [(first, -1)]
        assert env.query(InspectBarrier("b")).broken

    def test_nobody_passes_with_a_dead_session(
        self, env: Harness, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        """What its session had is let go in steps, and its wait is not among the first."""
        monkeypatch.setattr(session_machine, "STEP", 1)
        env.request(0, AcquirePermit("s"))
        env.request(0, WaitBarrier("b", 3))
        wait = env.request(1, WaitBarrier("b", 3)).wait
        env.end(0)
        assert code(env.request(2, WaitBarrier("b", 3))) is Code.BROKEN_BARRIER
        failed = [notification for _, notification in env.group.replica.take_notifications()]
        assert all(isinstance(notification, FailureNotification) for notification in failed)
        assert wait in [
            notification.wait
            for notification in failed
            if isinstance(notification, FailureNotification)
        ]
        env.group.one("session", CleanUpSession(env.sessions[0]))
        assert env.query(InspectBarrier("b")).broken

    def test_other_parties_are_refused(self, env: Harness) -> None:
        env.request(0, WaitBarrier("b", 2))
        result = env.request(1, WaitBarrier("b", 3))
        assert code(result) is Code.SETTINGS_DIFFER and result.detail == ("2 parties", "3 parties")

    @pytest.mark.parametrize("kind", [WaitBarrier("b", 5), WaitEvent("e"), AcquirePermit("s")])
    def test_a_session_ends_that_waits_several_times(self, env: Harness, kind: Operation) -> None:
        """Found by fuzzing: the first wait to go broke the barrier of the second, and a wait that
        was gone already was taken away again."""
        env.request(1, kind)
        for _ in range(3):
            env.request(0, kind)
        env.end(0)
        env.group.tick()
        env.end(1)
        env.assert_empty()


class TestConditions:
    def test_the_longest_waiting_are_woken(self, env: Harness) -> None:
        waits = [env.request(who, WaitCondition("c")).wait for who in (0, 1, 2, 3)]
        assert env.request(4, NotifyCondition("c", 2)) == Notified(2)
        assert [wait for wait, _ in env.notified()] == waits[:2]
        assert env.request(4, NotifyCondition("c", 0)) == Notified(2)
        assert [wait for wait, _ in env.notified()] == waits[2:]
        assert env.request(4, NotifyCondition("c")) == Notified(0)
        assert env.request(4, NotifyCondition("nobody")) == Notified(0)
        assert env.query(InspectCondition("c")) == ConditionState(0)

    def test_a_notification_is_not_lost_with_a_cancelled_wait(self, env: Harness) -> None:
        env.request(0, WaitCondition("c"))
        other = env.request(1, WaitCondition("c")).wait
        env.request(2, NotifyCondition("c"))
        env.notified()
        env.cancel(0)
        assert [wait for wait, _ in env.notified()] == [other]

    @pytest.mark.parametrize("first", ["notified", "ended"])
    def test_a_notification_is_not_lost_with_a_dead_session(
        self, env: Harness, first: str, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr(session_machine, "STEP", 1)
        env.request(0, SetEvent("e"))
        for _ in range(3):
            env.request(0, WaitCondition("c"))
        others = [env.request(who, WaitCondition("c")).wait for who in (1, 2, 3)]
        if first == "notified":
            assert env.request(4, NotifyCondition("c", 2)) == Notified(2)
            assert len(env.notified()) == 2
        env.end(0)
        if first == "ended":  # what it had is not gone yet
            assert env.request(4, NotifyCondition("c", 2)) == Notified(2)
            assert not env.notified()
        while env.group.sessions.ending:
            env.group.one("session", CleanUpSession(env.sessions[0]))
        assert [wait for wait, _ in env.notified()] == others[:2]

    def test_a_waiter_is_not_notified_twice(
        self, env: Harness, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr(waiters, "STEP", 1)
        for _ in range(4):
            env.request(0, WaitCondition("c"))
        assert env.request(1, NotifyCondition("c", 2)) == Notified(2)
        assert env.request(1, NotifyCondition("c", 1)) == Notified(1)
        for _ in range(3):
            env.group.one("coordination", ResumeWaking(3, "c"))
        assert len(env.notified()) == 3
        assert env.query(InspectCondition("c")) == ConditionState(1)


class TestElections:
    def test_candidates_lead_in_turn_by_rising_tokens(self, env: Harness) -> None:
        first = env.request(0, Campaign("e", b"one"))
        waits = [env.request(who, Campaign("e", b"two")).wait for who in (1, 2)]
        assert isinstance(first, Elected)
        state = env.query(InspectElection("e"))
        assert state == ElectionState("c1", env.sessions[0], b"one", first.token, 2)
        assert code(env.request(1, Resign("e", first.leadership))) is Code.NOT_HELD
        assert env.request(0, Resign("e", first.leadership)) == Left()
        ((wait, token),) = env.notified()
        assert wait == waits[0] and token > first.token
        env.end(1)
        ((wait, later),) = env.notified()
        assert wait == waits[1] and later > token
        assert env.query(InspectElection("e")).client == "c3"
        assert env.request(2, Resign("e", wait)) == Left()
        assert env.query(InspectElection("e")) == ElectionState("", 0, b"", 0, 0)
        assert env.request(3, Campaign("e")).token > later

    def test_a_nonblocking_campaign_fails_while_another_leads(self, env: Harness) -> None:
        env.request(0, Campaign("e"))
        assert code(env.request(1, Campaign("e", wait=False))) is Code.WOULD_BLOCK

    @pytest.mark.parametrize("queued", [False, True])
    def test_a_cancelled_campaign_leads_nothing(self, env: Harness, queued: bool) -> None:
        leader = env.request(0, Campaign("e")) if queued else None
        env.request(1, Campaign("e"))
        env.cancel(1)
        if leader is not None:
            env.request(0, Resign("e", leader.leadership))
        assert env.query(InspectElection("e")).token == 0


def test_fences_never_forget(env: Harness) -> None:
    assert env.request(0, CheckFence("f", 7)) == FencePassed()
    assert env.request(1, CheckFence("f", 7)) == FencePassed(), "an equal one passes"
    assert env.request(1, CheckFence("f", 9)) == FencePassed()
    for who in range(5):
        env.end(who)
    result = env.group.one("coordination", CheckFence("f", 8), client=9)
    assert code(result) is Code.STALE_TOKEN and getattr(result, "detail", ()) == ("9",)


def test_an_expired_session_is_as_one_that_ended(env: Harness) -> None:
    permit = env.request(0, AcquirePermit("s"))
    assert isinstance(permit, PermitAcquired)
    env.group.time_us += TTL_US
    deadline_us = env.group.sessions.sessions[env.sessions[0]].deadline_us
    env.group.one("session", ExpireSession(env.sessions[0], deadline_us))
    env.assert_empty()


def test_one_without_a_session_gets_nothing(env: Harness) -> None:
    for operation in (AcquirePermit("s"), WaitEvent("e"), Campaign("x"), WaitBarrier("b", 2)):
        result = env.group.one("coordination", operation, client=3)
        assert code(result) is Code.MALFORMED


def test_waiters_primitives_and_fences_are_bounded(
    env: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(waiters, "WAITS_PER_PRIMITIVE_MAX", 1)
    monkeypatch.setattr(names, "PRIMITIVES_PER_SESSION_MAX", 2)
    monkeypatch.setattr(names, "PRIMITIVES_MAX", 3)
    monkeypatch.setattr(waiters, "ROWS_PER_SESSION_MAX", 3)
    monkeypatch.setattr(table, "FENCES_MAX", 1)
    env.request(0, AcquirePermit("s"))
    env.request(1, AcquirePermit("s"))
    assert code(env.request(2, AcquirePermit("s"))) is Code.NO_ROOM, "waits of one name"
    env.request(0, SetEvent("e"))
    assert code(env.request(0, SetEvent("f"))) is Code.NO_ROOM, "names of one session"
    env.request(3, AcquirePermit("t", 9))
    assert code(env.request(4, SetEvent("f"))) is Code.NO_ROOM, "names"
    for _ in range(2):
        env.request(3, AcquirePermit("t", 9))
    assert code(env.request(3, AcquirePermit("t", 9))) is Code.NO_ROOM, "rows of one session"
    env.request(0, CheckFence("f", 1))
    assert code(env.request(0, CheckFence("g", 1))) is Code.NO_ROOM
    assert env.request(0, CheckFence("f", 2)) == FencePassed()


@pytest.mark.parametrize("limit", ["PRIMITIVES_PER_SESSION_MAX", "PRIMITIVES_MAX"])
def test_names_that_hold_nothing_make_room_at_a_limit(env, monkeypatch, limit):
    monkeypatch.setattr(names, limit, 6)
    env.request(0, SetEvent("set"))
    env.request(0, AcquirePermit("held"))
    env.request(0, ReleasePermits("raised", 0))
    env.request(0, BreakBarrier("broken", 2))
    env.request(0, WaitEvent("awaited"))
    for job in map(str, range(5)):
        assert env.request(0, SetEvent(f"done{job}", durable=True)).is_set
        assert env.request(0, SetEvent(job)).is_set
        env.request(0, ClearEvent(job))
        env.request(0, AcquirePermit(job, 1, True))
        env.request(0, ReleasePermits(job, 1, True))
        assert env.request(0, WaitBarrier(job, 1)) == BarrierPassed(0)
    assert len(env.table.store.primitives) == 6
    assert all(env.query(InspectEvent(name)).is_set for name in ("set", "done0", "done4"))
    assert env.query(InspectSemaphore("held")).held == 1
    assert env.query(InspectSemaphore("raised")).free == 1
    assert env.query(InspectBarrier("broken")).broken
    assert env.query(InspectEvent("awaited")).waiting == 1


def test_a_recently_cleared_event_stays_in_use_at_the_limit(env, monkeypatch):
    monkeypatch.setattr(names, "PRIMITIVES_PER_SESSION_MAX", 2)
    monkeypatch.setattr(names, "FORGET_STEP", 1)
    for name in ("ready", "a", "ready", "b"):
        env.request(0, ClearEvent(name))
    env.request(1, SetEvent("ready"))
    env.end(1)
    assert env.query(InspectEvent("ready")).is_set


def test_cluster_version_2_forgets_no_name(env, monkeypatch):
    monkeypatch.setattr(names, "PRIMITIVES_PER_SESSION_MAX", 1)
    env.group.replica.moment.cluster_version = 2
    assert code(env.request(0, ReleasePermits("s", 1, True))) is Code.NOT_HELD
    assert code(env.request(0, SetEvent("e"))) is Code.NO_ROOM


def test_names_without_settings_are_used_only_while_somebody_waits_or_leads(
    env: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A program may have a condition or an election for each of its orders, for years."""
    monkeypatch.setattr(names, "PRIMITIVES_PER_SESSION_MAX", 2)
    for order in range(5):
        waits = [env.request(0, WaitCondition(f"c{order}")).wait for _ in range(2)]
        assert env.request(1, NotifyCondition(f"c{order}")) == Notified(1)
        env.request(0, Leave(waits[0]))
        env.cancel(0)
        env.request(0, Leave(waits[1]))
        elected = env.request(0, Campaign(f"e{order}"))
        assert code(env.request(1, Campaign(f"e{order}", wait=False))) is Code.WOULD_BLOCK
        assert env.request(0, Resign(f"e{order}", elected.leadership)) == Left()
    env.assert_empty()


def test_a_snapshot_gives_the_same_and_the_same_bytes(env: Harness) -> None:
    steps: list[Callable[[], Any]] = [
        lambda: env.request(0, AcquirePermit("s", 2)),
        lambda: env.request(1, AcquirePermit("s", 2)),
        lambda: env.request(1, AcquirePermit("s", 2)),
        lambda: env.request(0, ReleasePermits("s", 2)),
        lambda: env.request(2, WaitEvent("e")),
        lambda: env.request(3, SetEvent("e")),
        lambda: env.request(4, WaitBarrier("b", 2)),
        lambda: env.request(3, BreakBarrier("b", 2)),
        lambda: env.request(4, WaitCondition("c")),
        lambda: env.request(0, Campaign("x", b"v")),
        lambda: env.request(1, Campaign("x", b"w")),
        lambda: env.request(1, CheckFence("f", 3)),
        lambda: env.end(0),
        lambda: env.request(2, NotifyCondition("c")),
    ]
    for step in steps:
        step()
        other = CoordinationTable()
        other.attach(env.group.replica)
        chunks = list(env.table.snapshot())
        restore(other, chunks)
        other.check()
        assert list(other.snapshot()) == chunks
        assert (
            other.store.queues == env.table.store.queues
            and other.store.held == env.table.store.held
        )
        env.group.replica.machines["coordination"] = other


def test_a_replica_made_from_a_snapshot_goes_on_with_permits_too(
    env: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(waiters, "STEP", 1)
    monkeypatch.setattr(session_machine, "STEP", 1)
    env.request(0, SetEvent("e"))
    for who in (0, 0, 1, 1, 1):  # one of the first leaves with its session, the other bars the way
        env.request(who, AcquirePermit("s", 0))
    env.end(0)
    env.request(2, ReleasePermits("s", 0, count=3))
    while env.group.sessions.ending:
        env.group.one("session", CleanUpSession(env.sessions[0]))
    other = CoordinationTable()
    other.attach(env.group.replica)
    restore(other, env.table.snapshot())
    assert other.store.pending == env.table.store.pending == {(0, "s"): None}
    assert env.table.semaphores.state("s").waiting == 2
    env.group.replica.machines["coordination"] = other
    env.group.one("coordination", ResumeWaking(0, "s"))
    assert env.table.semaphores.state("s").waiting == 1


class TestThePlugin:
    @pytest.fixture
    def port(self) -> DirectPort:
        return DirectPort(ControlGroup(), CoordinationPlugin())

    @pytest.mark.parametrize(
        ("operation", "expected"),
        [
            (AcquirePermit(""), Code.BAD_NAME),
            (AcquirePermit("s", -1), Code.MALFORMED),
            (ReleasePermits("s", count=0), Code.MALFORMED),
            (ReleasePermits("s", count=1_001), Code.MALFORMED),
            (ReleasePermits("s", count=1, permits=(1, 2)), Code.MALFORMED),
            (WaitBarrier("b", 0), Code.MALFORMED),
            (WaitBarrier("b", 1_001), Code.MALFORMED),
            (CheckFence("f", 0), Code.MALFORMED),
            (NotifyCondition("c", -1), Code.MALFORMED),
            (Campaign("e", b"x" * (plugins.VALUE_BYTES_MAX + 1)), Code.TOO_LARGE),
            (SetEvent("."), Code.BAD_NAME),
        ],
    )
    def test_invalid_operations_are_refused(
        self, port: DirectPort, operation: Operation, expected: Code
    ) -> None:
        port.request([operation], session=port.group.open(7))
        (result,) = port.responded()
        assert code(result) is expected and not port.proposals

    def test_an_observer_gets_a_response_when_the_leader_changes(self, port: DirectPort) -> None:
        session = port.group.open(7)
        state = self.observe(port, after=0)
        assert state is None
        port.request([Campaign("e", b"v")], session=session)
        port.commit()
        port.responses.clear()
        assert port.plugin.deadline() == port.clock
        port.plugin.on_deadline()
        (state,) = port.responded()
        assert state.value == b"v" and state.token > 0
        assert self.observe(port, after=0) == state, "it has changed already"
        assert self.observe(port, after=state.token) is None
        port.clock = port.plugin.deadline()
        port.plugin.on_deadline()
        assert port.responded() == [state] and port.plugin.deadline() is None

    def observe(self, port: DirectPort, after: int) -> ElectionState | None:
        port.request([InspectElection("e", after, 1_000_000)])
        port.confirm_reads()
        port.plugin.on_deadline()
        return port.responded()[0] if port.responses else None

    def test_a_new_leader_goes_on(self, port: DirectPort, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(waiters, "STEP", 1)
        session = port.group.open(7)
        operations = [WaitEvent("e"), WaitEvent("e"), SetEvent("e")]
        port.request(operations, session=session)
        port.commit()
        assert port.plugin.deadline() is not None
        port.plugin.on_deadline()
        assert port.plugin.deadline() is None
        port.plugin.on_leader(CONTROL, "node1", 8)
        assert port.plugin.deadline() is not None
        port.commit()
        assert port.plugin.deadline() is None
