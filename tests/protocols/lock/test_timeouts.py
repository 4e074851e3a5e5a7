"""A grant with a timeout ends by release or by that timeout, and not with its session."""

from __future__ import annotations

import pytest

from coterie.protocols.errors import Code
from coterie.protocols.lock.messages import (
    TIMEOUT_MAX_US,
    Acquire,
    Downgrade,
    ExpireLock,
    ForceRelease,
    Inspect,
    LockTimeoutSet,
    Release,
    Released,
    ReleaseTimed,
    SetLockTimeout,
)
from coterie.protocols.lock.plugin import LockPlugin
from coterie.protocols.session.messages import EndSession

from support.control_group import ControlGroup, DirectPort, code, restore

SECOND = 1_000_000


class Timed(ControlGroup):
    """`first` holds the lock "a" for two seconds, and `second` waits for it."""

    def __init__(self) -> None:
        super().__init__()
        self.first, self.second = self.open(1), self.open(2)
        self.token = self.request(self.first, Acquire("a")).token
        assert self.set_timeout(self.first, 2 * SECOND) == LockTimeoutSet()
        self.wait = self.request(self.second, Acquire("a")).wait

    def set_timeout(self, session: int, timeout_us: int) -> object:
        return self.request(session, SetLockTimeout("a", self.token, timeout_us))

    def end_first(self) -> None:
        self.one("session", EndSession(self.first, lost=True), client=1)

    def holder(self) -> int:
        (state,) = self.locks.query(self.replica.moment, Inspect("a")).locks
        return state.holders[0][2]

    def pass_time(self, time_us: int) -> None:
        port = DirectPort(self, LockPlugin())
        self.time_us += time_us
        port.plugin.on_deadline()
        port.commit()


@pytest.fixture(params=["in its session", "after its session", "from a snapshot"])
def group(request: pytest.FixtureRequest) -> Timed:
    group = Timed()
    if request.param != "in its session":
        group.end_first()
    if request.param == "from a snapshot":
        chunks = list(group.locks.snapshot())
        group.reset_locks()
        restore(group.locks, chunks)
    return group


def test_it_ends_at_its_timeout(group: Timed) -> None:
    group.pass_time(2 * SECOND - 1)
    assert group.holder() == group.token and group.locks.deadlines_pending()
    group.pass_time(1)
    assert group.holder() == group.wait and not group.locks.deadlines_pending()


def test_the_leader_wakes_up_for_it(group: Timed) -> None:
    port = DirectPort(group, LockPlugin("enqueue"))
    port.plugin.on_deadline()
    port.commit()
    assert port.plugin.deadline() == port.clock + 2


@pytest.mark.parametrize("is_forced", [False, True])
def test_any_release_ends_it_with_its_timeout(group: Timed, is_forced: bool) -> None:
    release = ForceRelease("a") if is_forced else ReleaseTimed("a", group.token)
    group.request(group.open(3), release)
    assert group.holder() == group.wait
    assert code(group.request(group.second, ReleaseTimed("a", group.token))) is Code.NOT_HELD
    group.pass_time(3 * SECOND)
    assert group.holder() == group.wait and group.token not in group.locks.index.claims


def test_an_extension_outranks_an_expiry_that_was_proposed(group: Timed) -> None:
    group.time_us += 2 * SECOND
    proposed = ExpireLock("a", group.time_us)
    assert group.set_timeout(group.open(3), SECOND) == LockTimeoutSet()
    group.one("lock", proposed)
    assert group.holder() == group.token


def test_a_plain_release_removes_the_timeout() -> None:
    group = Timed()
    assert group.request(group.first, Release("a", group.token)) == Released()
    group.pass_time(3 * SECOND)
    assert group.holder() == group.wait


def test_a_downgrade_removes_the_timeout() -> None:
    group = Timed()
    group.request(group.first, Downgrade("a", group.token))
    assert code(group.set_timeout(group.first, SECOND)) is Code.NOT_HELD
    group.end_first()
    assert group.holder() == group.wait


def test_no_other_session_touches_a_grant_without_a_timeout() -> None:
    group = Timed()
    token = group.request(group.first, Acquire("b")).token
    for operation in (SetLockTimeout("b", token, SECOND), ReleaseTimed("b", token)):
        assert code(group.request(group.second, operation)) is Code.NOT_HELD
    assert group.request(group.first, ReleaseTimed("b", token)) == Released()


@pytest.mark.parametrize("timeout_us", [-1, TIMEOUT_MAX_US + 1])
def test_a_timeout_out_of_range_is_refused(timeout_us: int) -> None:
    group = Timed()
    port = DirectPort(group, LockPlugin())
    port.request([SetLockTimeout("a", group.token, timeout_us)], client=1, session=group.first)
    assert code(port.responded()[0]) is Code.MALFORMED
