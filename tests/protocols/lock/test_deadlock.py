"""Deadlock detection on enqueue and by the sweep gives the same outcome on every replica."""

from __future__ import annotations

import itertools
import random
from collections.abc import Callable
from typing import Any

import pytest

from coterie.protocols.errors import Code
from coterie.protocols.lock import resolver
from coterie.protocols.lock import table as lock_table
from coterie.protocols.lock.deadlock import STRIDE, Search
from coterie.protocols.lock.messages import (
    Abort,
    AbortNotification,
    Acquire,
    AcquireAll,
    BeginTransaction,
    BreakDeadlock,
    Commit,
    Converted,
    Ended,
    Granted,
    GrantNotification,
    Queued,
    Release,
    SetDetection,
    Upgrade,
    Withdraw,
)
from coterie.protocols.lock.plugin import DETECTIONS, LockPlugin
from coterie.protocols.lock.sweep import SLICE, Sweep
from coterie.protocols.lock.table import LockTable
from coterie.protocols.plugin import Cancel, Failure

from support.control_group import ControlGroup, DirectPort, code, restore


class Harness:
    """A control group, a session for each owner, and what became of them."""

    def __init__(self, mode: str) -> None:
        self.group = ControlGroup()
        self.plugin = LockPlugin(mode)
        self.port = DirectPort(self.group, self.plugin)
        self.table: LockTable = self.group.locks
        self.plugin.on_deadline()
        self.port.commit()
        assert DETECTIONS[self.table.resolver.detection] == mode
        self.session_of: dict[int, int] = {}
        self.aborted: dict[int, AbortNotification] = {}
        self.granted: dict[int, int] = {}

    def begin(self, first: int = 0) -> int:
        session = self.group.open(len(self.session_of) + 1)
        owner: int = self.group.request(session, BeginTransaction(first)).transaction
        self.session_of[owner] = session
        return owner

    def request(self, owner: int, operation: Any) -> Any:
        result = self.group.request(self.session_of[owner], operation)
        self.listen()
        return result

    def lock(self, owner: int, name: str, *, shared: bool = False) -> Any:
        return self.request(owner, Acquire(name, shared, owner=owner))

    def listen(self) -> None:
        for _, notification in self.group.replica.take_notifications():
            if isinstance(notification, AbortNotification):
                self.aborted[notification.owner] = notification
            elif isinstance(notification, GrantNotification):
                self.granted[notification.wait] = notification.token

    def sweep(self) -> None:
        """5.5 seconds of the leader's life."""
        end = self.port.clock + 5.5
        while True:
            deadline = self.plugin.deadline()
            if deadline is None or deadline > end:
                break
            self.port.clock = max(self.port.clock, deadline)
            self.plugin.on_deadline()
            self.port.commit()
            self.listen()
        self.port.clock = end

    def settle(self) -> None:
        if self.table.resolver.detection == resolver.SWEEP:
            self.sweep()

    def victims(self) -> list[int]:
        found = (
            t for of_session in self.table.index.transactions.values() for t in of_session.values()
        )
        aborted = {transaction.number for transaction in found if transaction.cycle}
        if self.group.replica.moment.cluster_version >= 6:  # other victims leave no record
            aborted |= {v[1] for v in self.table.resolver.victims} - set(self.session_of)
        return sorted(aborted)

    def has(self, owner: int) -> dict[str, bool]:
        """What an owner has, and whether it holds it."""
        found = self.table.index.owners.get(owner)
        claims = found.claims.values() if found is not None else ()
        return {claim.name: claim.token > 0 for claim in claims}


@pytest.fixture(params=["enqueue", "forwards", "sweep", "both"])
def env(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Harness:
    if request.param == "forwards":  # at the enqueue, with no look back
        monkeypatch.setattr(resolver, "BACKWARDS_MAX", 0)
        return Harness("enqueue")
    return Harness(request.param)


def closes(cycle: tuple[str, ...]) -> list[int]:
    """The owners of a told cycle, after a look that it is one."""
    edges = [cycle[place : place + 3] for place in range(0, len(cycle), 3)]
    for (_, holder, _), (waiter, _, _) in zip(edges, edges[1:] + edges[:1], strict=True):
        assert holder == waiter
    return [int(waiter) for waiter, _, _ in edges]


@pytest.mark.slow
@pytest.mark.parametrize("size", [2, 3, 10])
@pytest.mark.parametrize("seed", range(6))
def test_a_cycle_costs_its_youngest_owner(env: Harness, size: int, seed: int) -> None:
    members = [env.begin() for _ in range(size)]
    order = list(range(size))
    random.Random(seed).shuffle(order)
    ring = [members[place] for place in order]
    for place, owner in enumerate(ring):
        env.lock(owner, f"lock{place}")
    steps = list(range(size))
    random.Random(seed + 1).shuffle(steps)
    responses = {}
    for place in steps:
        assert not env.victims(), "before the last step there is no cycle"
        owner = ring[place]
        responses[owner] = env.lock(owner, f"lock{(place + 1) % size}")
    env.settle()
    victim = max(members)
    assert env.victims() == [victim]
    assert not env.has(victim), "its locks are gone at once"
    last = ring[steps[-1]]
    if last == victim and env.table.resolver.detection != resolver.SWEEP:
        reported = responses[victim]
    else:
        reported = env.aborted[victim].failure
        assert env.aborted[victim].waits == (responses[victim].wait,)
    assert code(reported) is Code.DEADLOCK
    assert sorted(closes(reported.detail)) == sorted(members)
    place = ring.index(victim)
    follower = ring[place - 1]
    assert env.has(follower) == {f"lock{(place - 1) % size}": True, f"lock{place}": True}


def entangle(env: Harness, kind: str, place: int, follower: int) -> Callable[[int], Any]:
    """Let `follower` have what another will have to wait for, in one of the ways there are. The
    step by which that other begins to wait."""
    name = f"{kind}{place}"
    if kind == "held":
        env.lock(follower, name)
        return lambda owner: env.lock(owner, name)
    bystander = env.begin()
    env.lock(bystander, name, shared=True)
    if kind == "shared":
        env.lock(follower, name, shared=True)
        return lambda owner: env.lock(owner, name)
    if kind == "earlier":  # it waits for the bystander alone, and the next behind it
        assert isinstance(env.lock(follower, name), Queued)
        return lambda owner: env.lock(owner, name, shared=True)
    env.lock(follower, name, shared=True)

    def upgrade(owner: int) -> Any:
        grant = env.lock(owner, name, shared=True).grant
        env.request(bystander, Abort(bystander))
        return env.request(owner, Upgrade(name, grant))

    return upgrade


@pytest.mark.slow
@pytest.mark.parametrize("size", [2, 3, 10])
@pytest.mark.parametrize("kind", ["held", "shared", "earlier", "upgrade", "mixed"])
def test_a_cycle_is_found_whatever_kinds_of_wait_form_it(
    env: Harness, size: int, kind: str
) -> None:
    """Each waits for the next in one way, or in every way in turn."""
    kinds = ("held", "shared", "earlier", "upgrade")
    ring = [env.begin() for _ in range(size)]
    random.Random(size).shuffle(ring)
    steps = []
    for place in range(size):
        way = kinds[place % 4] if kind == "mixed" else kind
        steps.append(entangle(env, way, place, ring[(place + 1) % size]))
    order = list(range(size))
    random.Random(kind).shuffle(order)
    for place in order[:-1]:
        assert isinstance(steps[place](ring[place]), Queued)
    env.settle()
    assert not env.victims(), "it is not closed yet"
    steps[order[-1]](ring[order[-1]])
    env.settle()
    assert env.victims() == [max(ring)]


def test_a_cycle_through_shared_holders_is_found(env: Harness) -> None:
    one, two, three = (env.begin() for _ in range(3))
    env.lock(one, "a", shared=True)
    env.lock(two, "a", shared=True)
    env.lock(three, "b")
    env.lock(three, "a")
    env.settle()
    assert not env.victims(), "it waits for two that wait for nobody"
    env.lock(two, "b")
    env.settle()
    assert env.victims() == [three]
    assert env.has(two) == {"a": True, "b": True} and env.has(one) == {"a": True}


def test_a_cycle_through_an_earlier_waiter_is_found(env: Harness) -> None:
    """A reader waits for a writer that only waits itself; holders alone would show no cycle."""
    reader, writer, late = (env.begin() for _ in range(3))
    env.lock(reader, "a", shared=True)
    env.lock(late, "b")
    env.lock(writer, "a")
    env.lock(late, "a", shared=True)
    env.settle()
    assert not env.victims()
    env.lock(reader, "b")
    env.settle()
    assert env.victims() == [late]
    assert env.has(reader) == {"a": True, "b": True} and env.has(writer) == {"a": False}


def test_a_cycle_through_a_waiter_that_holds_nothing_is_found(env: Harness) -> None:
    """The youngest is the writer in between: without it the reader may share the lock."""
    reader, late = env.begin(), env.begin()
    writer = env.begin()
    env.lock(reader, "a", shared=True)
    env.lock(late, "b")
    env.lock(writer, "a")
    env.lock(late, "a", shared=True)
    env.lock(reader, "b")
    env.settle()
    assert env.victims() == [writer]
    assert env.has(late) == {"a": True, "b": True} and env.has(reader)["b"] is False


def test_two_upgrades_of_one_lock_deadlock(env: Harness) -> None:
    one, two = env.begin(), env.begin()
    grants = {owner: env.lock(owner, "a", shared=True).grant for owner in (one, two)}
    assert isinstance(env.request(one, Upgrade("a", grants[one])), Queued)
    env.request(two, Upgrade("a", grants[two]))
    env.settle()
    assert env.victims() == [two]
    (claim,) = env.table.index.holders["a"].values()
    assert claim.owner == one and not claim.shared


def test_before_version_6_one_of_two_upgrades_loses_its_grant(env: Harness) -> None:
    group = env.group
    group.replica.moment.cluster_version = 5
    sessions = [group.open(client) for client in (1, 2)]
    grants = [group.request(session, Acquire("a", shared=True)).grant for session in sessions]
    first = group.request(sessions[0], Upgrade("a", grants[0]))
    group.request(sessions[1], Upgrade("a", grants[1]))
    env.listen()
    env.settle()
    assert env.victims() == [grants[1]]
    assert env.granted == {first.wait: env.table.index.holders["a"][grants[0]].token}
    moment = group.replica.moment
    assert group.locks.wait_state(moment, sessions[0], first.wait).token > 0
    assert group.request(sessions[1], Abort(grants[1])) == Ended() and not env.victims()


def test_a_cycle_through_an_upgrade_is_found(env: Harness) -> None:
    one, two = env.begin(), env.begin()
    grant = env.lock(one, "a", shared=True).grant
    env.lock(two, "a", shared=True)
    env.lock(one, "b")
    env.request(one, Upgrade("a", grant))
    env.lock(two, "b")
    env.settle()
    assert env.victims() == [two]
    assert [claim.shared for claim in env.table.index.holders["a"].values()] == [False]


def test_an_upgrade_that_is_granted_at_once_may_close_a_cycle(env: Harness) -> None:
    """Who waits to share the lock beside another one could have shared it till then."""
    one, two, three = (env.begin() for _ in range(3))
    env.lock(one, "a", shared=True)
    env.lock(two, "c")
    env.lock(three, "b")
    env.request(two, AcquireAll(("a", "b"), shared=True, owner=two))
    env.lock(one, "c")
    env.lock(one, "a")
    env.settle()
    assert env.victims() == [two]


def test_a_reader_behind_a_pending_upgrade_waits_for_it(env: Harness) -> None:
    one, other, late = (env.begin() for _ in range(3))
    grant = env.lock(one, "a", shared=True).grant
    env.lock(other, "a", shared=True)
    env.lock(late, "b")
    env.request(one, Upgrade("a", grant))
    assert isinstance(env.lock(late, "a", shared=True), Queued), "nobody joins any more"
    env.lock(other, "b")
    env.settle()
    assert env.victims() == [late]


def test_two_cycles_closed_at_once_share_their_oldest(env: Harness) -> None:
    one, two, three = (env.begin() for _ in range(3))
    env.lock(one, "a")
    for owner in (two, three):
        env.lock(owner, "b", shared=True)
        env.lock(owner, "a")
    env.lock(one, "b")
    env.settle()
    assert env.victims() == [two, three]
    assert env.has(one) == {"a": True, "b": True}


def test_two_cycles_closed_at_once_share_their_youngest(env: Harness) -> None:
    one, two, three = (env.begin() for _ in range(3))
    env.lock(three, "a")
    for owner in (one, two):
        env.lock(owner, "b", shared=True)
        env.lock(owner, "a")
    env.lock(three, "b")
    env.settle()
    assert env.victims() == [three], "one is enough"
    assert env.has(one)["a"] is True and env.has(two)["a"] is False


def test_overlapping_cycles_lose_only_their_youngest_owners(env: Harness) -> None:
    """1 -> 2 -> 3 -> 1 and 2 -> 3 -> 4 -> 2: the youngest of each, and no more."""
    one, two, three, four = (env.begin() for _ in range(4))
    env.lock(one, "a")
    env.lock(two, "b", shared=True)
    env.lock(four, "d", shared=True)
    env.lock(three, "c")
    env.lock(one, "b", shared=True)
    env.lock(four, "b", shared=True)
    env.lock(one, "d", shared=True)
    env.lock(two, "c")
    env.lock(three, "d")
    env.lock(one, "c")
    env.settle()
    victims = env.victims()
    assert three in victims and set(victims) <= {three, four}


@pytest.mark.parametrize("victim_is_last", [True, False])
@pytest.mark.parametrize("kind", ["acquire", "acquire all", "upgrade"])
def test_a_victim_that_is_no_transaction_loses_only_its_wait(env, kind, victim_is_last):
    group = env.group
    one, two = group.open(1), group.open(2)
    a = group.request(one, Acquire("a", shared=True)).grant
    b = group.request(two, Acquire("b")).grant
    wanted = Acquire("a", owner=b) if kind == "acquire" else AcquireAll(("c", "a"), owner=b)
    if kind == "upgrade":
        wanted = Upgrade("a", group.request(two, Acquire("a", shared=True, owner=b)).grant)
    held = dict(env.table.index.claims[two])
    requests = [(two, wanted), (one, Acquire("b", owner=a))][:: -1 if victim_is_last else 1]
    results = {session: group.request(session, operation) for session, operation in requests}
    env.listen()
    env.settle()
    assert env.table.index.claims[two] == held and not env.granted
    assert results[two] in (env.aborted[b].failure, *map(Queued, env.aborted[b].waits))
    assert not env.table.index.transactions
    group.request(two, Release("b", b))
    env.listen()
    assert list(env.granted) == [results[one].wait]


def test_before_version_6_a_nested_victim_loses_its_locks(env: Harness) -> None:
    group = env.group
    group.replica.moment.cluster_version = 5
    one, two = group.open(1), group.open(2)
    a = group.request(one, Acquire("a")).grant
    b = group.request(two, Acquire("b")).grant
    wait = group.request(one, Acquire("b", owner=a)).wait
    group.request(two, Acquire("a", owner=b))
    env.listen()
    env.settle()
    assert env.victims() == [b]
    assert list(env.granted) == [wait] and list(group.locks.index.holders["b"]) == [wait]
    assert code(group.request(two, Acquire("c", owner=b))) is Code.DEADLOCK, (
        "until it says it knows"
    )
    assert group.request(two, Abort(b)) == Ended()
    assert code(group.request(two, Acquire("c", owner=b))) is Code.NOT_HELD, "that nest is over"


def test_a_thread_that_requests_its_own_lock_deadlocks(env: Harness) -> None:
    group = env.group
    one = group.open(1)
    grant = group.request(one, Acquire("a")).grant
    group.request(one, Acquire("a", owner=grant))
    env.settle()
    assert env.victims() == [grant] == list(group.locks.index.holders["a"])
    other = group.request(one, Acquire("b")).grant
    group.request(one, Acquire("b"))
    env.settle()
    assert env.victims() == [grant] and other in group.locks.index.holders["b"], "two owners"


def test_victims_whose_client_never_says_that_it_knows_are_bounded(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(lock_table, "CLAIMS_PER_SESSION_MAX", 5)
    group = ControlGroup()
    group.replica.moment.cluster_version = 5
    session = group.open(1)
    for _ in range(4):
        grant = group.request(session, Acquire("a")).grant
        assert code(group.request(session, Acquire("a", owner=grant))) is Code.DEADLOCK
    assert isinstance(group.request(session, Acquire("a")), Granted)
    for operation in (Acquire("b"), AcquireAll(("b",))):
        assert code(group.request(session, operation)) is Code.NO_ROOM
    group.request(session, Abort(grant))
    assert isinstance(group.request(session, Acquire("b")), Granted)


def test_an_owner_that_requests_again_what_it_waits_for_is_no_victim(env: Harness) -> None:
    """Its first wait was given up; the withdrawal is only late."""
    group = env.group
    one, two = group.open(1), group.open(2)
    group.request(two, Acquire("a"))
    lock_both = group.request(one, Acquire("b")).grant
    waits = [group.request(one, Acquire("a", owner=lock_both)).wait for _ in range(2)]
    env.settle()
    assert not env.victims() and list(group.locks.index.waits["a"]) == waits


def test_an_owner_that_requests_again_waits_for_those_who_came_in_between(env: Harness) -> None:
    """And they wait for its first wait."""
    group = env.group
    one, two, three = (group.open(client) for client in (1, 2, 3))
    group.request(two, Acquire("a"))
    lock_both = group.request(one, Acquire("b")).grant
    group.request(one, Acquire("a", owner=lock_both))
    group.request(two, AcquireAll(("a", "c"), shared=True))
    writer = group.request(three, Acquire("a")).wait
    env.settle()
    assert not env.victims()
    group.request(one, Acquire("a", shared=True, owner=lock_both))
    env.settle()
    assert env.victims() == [writer]


def test_an_owner_that_requested_again_and_is_granted_its_first_wait_is_found_by_the_sweep() -> (
    None
):
    env = Harness("both")
    group = env.group
    one, two = group.open(1), group.open(2)
    held = group.request(two, Acquire("a")).grant
    lock_both = group.request(one, Acquire("b")).grant
    for _ in range(2):
        group.request(one, Acquire("a", owner=lock_both))
    group.request(two, Release("a", held))
    other = group.request(two, Acquire("a")).wait
    assert not env.victims() and other not in group.locks.index.holders["a"]
    env.sweep()
    assert env.victims() == [lock_both] and list(group.locks.index.waits["a"]) == [other]


def test_a_cycle_through_acquire_all_is_found(env: Harness) -> None:
    one, two = env.begin(), env.begin()
    env.lock(one, "a")
    env.lock(two, "b")
    assert isinstance(env.request(one, AcquireAll(("x", "b"), owner=one)), Queued)
    assert "x" not in env.table.index.holders, "all or none"
    env.request(two, AcquireAll(("y", "a"), owner=two))
    env.settle()
    assert env.victims() == [two]
    assert env.has(one) == {"a": True, "x": True, "b": True}


def test_a_cycle_through_a_waiter_behind_acquire_all_is_found(env: Harness) -> None:
    """Who waits only behind one that waits for another lock too."""
    holder, requester, late = (env.begin() for _ in range(3))
    env.lock(holder, "b")
    env.request(requester, AcquireAll(("a", "b"), owner=requester))
    env.lock(late, "c")
    assert isinstance(env.lock(late, "a"), Queued), "the lock is free, but not its turn"
    env.lock(holder, "c")
    env.settle()
    assert env.victims() == [late]


def test_a_cycle_through_an_owner_with_two_waits_and_no_lock_is_found(env: Harness) -> None:
    one, two, other = (env.begin() for _ in range(3))
    env.lock(other, "a")
    env.lock(one, "a")
    env.lock(two, "b")
    env.lock(two, "a")
    env.lock(one, "b")
    env.settle()
    assert env.victims() == [two]


def test_no_victim_for_an_edge_that_is_gone(env: Harness) -> None:
    one, two = env.begin(), env.begin()
    env.lock(one, "a")
    env.lock(two, "b")
    wait = env.lock(one, "b").wait
    env.request(one, Release("b", wait))
    env.lock(two, "a")
    env.settle()
    assert not env.victims()


def test_an_old_proposal_of_the_sweep_harms_nobody() -> None:
    env = Harness("sweep")
    one, two = env.begin(), env.begin()
    env.lock(one, "a")
    env.lock(two, "b")
    wait = env.lock(one, "b").wait
    env.lock(two, "a")
    env.plugin.on_deadline()
    ((command, _),) = env.port.proposals
    (broken,) = command.operations
    assert isinstance(broken, BreakDeadlock) and len(broken.edges) == 2
    env.request(one, Release("b", wait))
    env.port.commit()
    assert not env.victims()
    env.lock(one, "b")
    env.group.one("lock", BreakDeadlock(broken.edges[:1]))
    env.group.one("lock", broken)
    assert not env.victims(), "the wait is another one"
    env.sweep()
    assert env.victims() == [two]
    env.group.one("lock", broken)
    assert env.victims() == [two], "nor a second time"


def test_a_proposed_cycle_applies_only_if_it_is_closed_and_every_edge_exists() -> None:
    env = Harness("sweep")
    one, two, three = (env.begin() for _ in range(3))
    a = env.lock(one, "a").grant
    b = env.lock(two, "b").grant
    shared = env.lock(three, "s", shared=True).grant
    one_b = env.lock(one, "b").wait
    two_s = env.lock(two, "s", shared=True).grant
    three_a = env.lock(three, "a").wait
    for edges in (
        (),
        (("b", one_b, b),),  # an open path
        (("b", one_b, b), ("a", three_a, a)),  # two edges that do not meet
        (("s", two_s, shared), ("a", three_a, a), ("b", one_b, b)),  # one that holds, not waits
        (("b", b, one_b), ("b", one_b, b)),  # a holder waits for nobody
        (("a", three_a, three_a),),
        (("x", 1, 2),),
    ):
        env.group.one("lock", BreakDeadlock(edges))
        assert not env.victims(), edges
    two_a = env.lock(two, "a").wait
    closed = (("b", one_b, b), ("a", two_a, a))
    early = (("b", one_b, b), ("a", two_a, three_a), ("a", three_a, a))
    reader = env.begin()
    late = env.lock(reader, "a").wait
    env.group.one("lock", BreakDeadlock((("a", three_a, late), ("a", late, three_a))))
    assert not env.victims(), "nobody waits for who came later"
    assert early != closed
    env.group.one("lock", BreakDeadlock(closed))
    assert env.victims() == [two]


def test_a_session_cannot_act_as_another_sessions_owner(env: Harness) -> None:
    one, other = env.begin(), env.begin()
    grant = env.group.request(env.session_of[one], Acquire("a")).grant
    env.group.request(env.session_of[one], Acquire("b", owner=grant))
    for owner in (one, grant):
        for operation in (Acquire("c", owner=owner), AcquireAll(("c",), owner=owner)):
            assert code(env.request(other, operation)) is Code.NOT_HELD
        assert env.request(other, Abort(owner)) == Ended()
    assert code(env.request(other, Commit(one))) is Code.NOT_HELD
    assert sorted(env.table.index.holders) == ["a", "b"] and one in env.table.index.owners


def test_a_proposal_that_is_refused_is_made_again() -> None:
    env = Harness("sweep")
    one, two = env.begin(), env.begin()
    env.lock(one, "a")
    env.lock(two, "b")
    env.lock(one, "b")
    env.lock(two, "a")
    env.plugin.on_deadline()
    env.port.fail(Failure(Code.BUSY))
    began = env.port.clock
    env.port.clock = env.plugin.deadline() or 0.0
    assert env.port.clock <= began + 0.2
    env.plugin.on_deadline()
    env.port.commit()
    assert env.victims() == [two]


def test_only_a_leader_sweeps_and_not_when_disabled() -> None:
    for mode, leading in (("enqueue", True), ("sweep", False)):
        env = Harness(mode)
        one, two = env.begin(), env.begin()
        env.lock(one, "a")
        env.lock(two, "a")
        env.port.leading = leading
        assert env.plugin.deadline() is None
        env.plugin.on_deadline()
        assert env.plugin.status()["sweeps"] == 0


def test_the_victim_learns_it_whatever_is_lost(env: Harness) -> None:
    one, two = env.begin(), env.begin()
    env.lock(one, "a")
    env.lock(two, "b")
    wait = env.lock(two, "a").wait
    env.lock(one, "b")
    env.settle()
    session, moment = env.session_of[two], env.group.replica.moment
    found = env.table.wait_state(moment, session, wait)
    assert code(found) is Code.DEADLOCK and closes(found.detail) == [two, one]
    assert env.table.wait_state(moment, env.session_of[one], wait) is None
    for operation in (
        Acquire("c", owner=two),
        AcquireAll(("d",), owner=two),
        Commit(two),
    ):
        assert code(env.request(two, operation)) is Code.DEADLOCK
    assert not env.victims(), "to commit is to end it"
    assert env.table.wait_state(moment, session, wait) is None
    assert code(env.request(two, Commit(two))) is Code.NOT_HELD


@pytest.mark.parametrize("by_number", [False, True])
def test_a_victim_that_gave_up_waiting_learns_it_all_the_same(
    env: Harness, by_number: bool
) -> None:
    """It would go on with locks it no longer has, if only a notification told it."""
    one, two = env.begin(), env.begin()
    env.lock(one, "a")
    env.lock(two, "b")
    wait = env.lock(two, "a").wait
    session = env.session_of[two]
    sequence = env.group.sequences[session]
    env.lock(one, "b")
    env.settle()
    for _ in range(2):
        response = env.request(two, Withdraw(wait) if by_number else Cancel(sequence))
        failure = response if by_number else response.failure
        assert code(failure) is Code.DEADLOCK and closes(failure.detail) == [two, one]


def test_a_victim_at_once_that_gave_up_asking_learns_it(env: Harness) -> None:
    if env.table.resolver.detection == resolver.SWEEP:
        return
    one, two = env.begin(), env.begin()
    env.lock(one, "a")
    env.lock(two, "b")
    env.lock(one, "b")
    assert code(env.lock(two, "a")) is Code.DEADLOCK
    sequence = env.group.sequences[env.session_of[two]]
    assert code(env.request(two, Cancel(sequence)).failure) is Code.DEADLOCK


def test_a_victim_repeats_with_its_first_id_and_ages(env: Harness) -> None:
    one, two = env.begin(), env.begin()
    session = env.session_of[two]
    env.request(two, Abort(two))
    again = env.group.request(session, BeginTransaction(two)).transaction
    assert again == two
    other = env.group.request(session, BeginTransaction(two)).transaction
    assert other > two, "it is in use"
    young = env.begin()
    env.lock(two, "a")
    env.lock(young, "b")
    env.lock(two, "b")
    env.lock(young, "a")
    env.settle()
    assert env.victims() == [young] and one


def test_a_transaction_never_gets_the_id_of_another_sessions_grant(env: Harness) -> None:
    holder, reader, other = (env.begin() for _ in range(3))
    session = env.session_of[holder]
    grant = env.group.request(session, Acquire("a", shared=True)).grant
    read = env.group.request(env.session_of[reader], Acquire("a", shared=True)).grant
    begun = env.group.request(env.session_of[other], BeginTransaction(grant)).transaction
    assert begun > read
    env.group.request(session, Upgrade("a", grant))  # by this the grant becomes an owner
    env.group.request(session, Release("a", grant))
    assert env.group.request(env.session_of[other], Commit(begun)) == Ended()


def test_the_same_victims_on_every_replica(env: Harness) -> None:
    test_two_cycles_closed_at_once_share_their_oldest(env)
    other = ControlGroup()
    for entry in env.group.log:
        other.feed(entry)
    assert list(other.locks.snapshot()) == list(env.table.snapshot())
    assert other.locks.resolver.victims == env.table.resolver.victims


def test_a_replica_made_from_a_snapshot_finds_the_same(env: Harness) -> None:
    members = [env.begin() for _ in range(4)]
    one, two, three, four = members
    grant = env.lock(one, "s", shared=True).grant
    env.lock(two, "s", shared=True)
    for owner, name in zip(members, "abcd", strict=True):
        env.lock(owner, name)
    env.request(four, AcquireAll(("e", "c"), owner=four))
    env.lock(three, "s")
    env.request(one, Upgrade("s", grant))
    table = LockTable()
    table.attach(env.group.replica)
    restore(table, env.table.snapshot())
    table.check()
    steps = [
        Acquire("e", owner=two),
        Acquire("d", owner=two),
        Acquire("a", owner=two),
    ]
    for operation in steps:
        moment = env.group.replica.moment
        moment.number += 1
        moment.session, moment.client = env.session_of[two], 2
        number = moment.number
        results = []
        for one_table in (env.table, table):
            moment.number = number
            results.append(one_table.apply(moment, operation))
        assert results[0] == results[1]
        assert list(table.snapshot()) == list(env.table.snapshot())


def test_a_replica_made_from_a_snapshot_gives_up_a_search_at_the_same_point(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Waits without anything beside them may be in one's index and not in the other's."""
    monkeypatch.setattr(resolver, "BACKWARDS_MAX", 20)
    monkeypatch.setattr(resolver, "FORWARDS_MAX", 10)
    for waits in range(4, 14):
        group = ControlGroup()
        one, many, another = (group.open(client) for client in (1, 2, 3))
        second = group.request(another, BeginTransaction()).transaction
        first = group.request(one, BeginTransaction()).transaction
        group.request(one, Acquire("h", owner=first))
        for _ in range(waits):
            group.request(many, Acquire("x", shared=True))
        group.request(another, Acquire("x", shared=True, owner=second))
        for _ in range(waits):
            group.request(many, AcquireAll(("h",)))
        group.request(another, Acquire("h", owner=second))
        twin = LockTable()
        twin.attach(group.replica)
        restore(twin, group.locks.snapshot())
        moment = group.replica.moment
        moment.number += 1
        moment.session, moment.client = one, 1
        operation = Acquire("x", owner=first)
        number = moment.number
        results = []
        for table in (group.locks, twin):
            moment.number = number
            results.append(table.apply(moment, operation))
        assert results[0] == results[1], waits
        assert list(twin.snapshot()) == list(group.locks.snapshot())


def test_a_victim_is_reported_in_the_log_and_in_the_status(env: Harness) -> None:
    one, two = env.begin(), env.begin()
    env.lock(one, "a")
    env.lock(two, "b")
    env.lock(one, "b")
    env.lock(two, "a")
    env.settle()
    env.plugin.flush()
    (note,) = env.port.notes
    assert f"{two} waits for {one} by 'a'" in note
    status = env.plugin.status()
    assert status["deadlocks"] == 1 and status["victims"][0]["owner"] == two
    env.plugin.flush()
    assert len(env.port.notes) == 1


def test_the_mode_is_the_tables_and_follows_the_leader() -> None:
    env = Harness("sweep")
    env.group.one("lock", SetDetection(resolver.BOTH))
    assert env.plugin.deadline() == env.port.clock
    env.plugin.on_deadline()
    assert [c.operations for c, _ in env.port.proposals] == [[SetDetection(resolver.SWEEP)]]
    env.port.commit()
    assert env.table.resolver.detection == resolver.SWEEP and env.plugin.deadline() is None
    other = LockTable()
    other.attach(env.group.replica)
    restore(other, env.table.snapshot())
    assert other.resolver.detection == resolver.SWEEP


def test_a_search_that_is_cut_short_leaves_it_to_the_sweep(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(resolver, "BACKWARDS_MAX", 1)
    monkeypatch.setattr(resolver, "FORWARDS_MAX", 3)
    env = Harness("both")
    one, two = env.begin(), env.begin()
    env.lock(one, "a")
    env.lock(two, "b")
    env.lock(one, "b")
    env.lock(two, "a")
    assert not env.victims()
    env.sweep()
    assert env.victims() == [two]


def test_one_command_breaks_few_deadlocks_and_the_sweep_the_rest() -> None:
    """One asks for what twenty hold together, all of whom wait for it."""
    env = Harness("both")
    first, *others = (env.begin() for _ in range(21))
    env.lock(first, "a")
    for owner in others:
        env.lock(owner, "b", shared=True)
        env.lock(owner, "a")
    env.lock(first, "b")
    assert len(env.victims()) == resolver.VICTIMS_MAX
    env.sweep()
    assert env.victims() == others
    assert env.has(first) == {"a": True, "b": True}


def test_an_ended_session_is_in_no_cycle(env: Harness) -> None:
    """What it has goes by itself, though not at once."""
    one, two = env.begin(), env.begin()
    env.lock(one, "a")
    env.lock(two, "b")
    env.lock(two, "a")
    sessions = env.group.sessions
    ended = sessions.sessions.pop(env.session_of[two])
    env.table.apply(_moment(env, one), Acquire("b", owner=one))
    search = Search(env.table.index, env.table.alive, env.table.index.owners)
    assert search.advance(1_000) is None and search.finished
    assert not env.victims()
    sessions.sessions[ended.number] = ended


def _moment(env: Harness, owner: int) -> Any:
    moment = env.group.replica.moment
    moment.number += 1
    moment.session = env.session_of[owner]
    return moment


def test_a_sweep_of_a_large_graph_goes_in_slices() -> None:
    """5,000 owners in a chain that ends in a cycle: every slice is short, and it is found."""
    group = ControlGroup()
    table, moment = group.locks, group.replica.moment
    moment.session, moment.client = group.open(1), 1
    table.resolver.detection = resolver.SWEEP

    def do(operation: Any) -> Any:
        moment.number += 1
        return table.apply(moment, operation)

    chain = [do(BeginTransaction()).transaction for _ in range(5_000)]
    for place, owner in enumerate(chain):
        do(Acquire(f"n{place}", owner=owner))
    for place, owner in enumerate(chain[:-1]):
        do(Acquire(f"n{place + 1}", owner=owner))
    do(Acquire("n4990", owner=chain[-1]))
    sweep, found, slices = Sweep(), [], 0
    while not sweep.count:
        found += sweep.advance(table.index, table.alive, 1.0)
        slices += 1
    assert slices > 3 and len(found) == 1 and len(found[0].edges) == 10
    search = Search(table.index, table.alive, table.index.owners)
    search.advance(SLICE)
    assert search.visited == SLICE


@pytest.mark.parametrize("polls", range(1, 10))
def test_a_sweep_goes_on_when_what_it_looks_at_goes_between_two_slices(polls: int) -> None:
    env = Harness("sweep")
    one, two, three = (env.begin() for _ in range(3))
    env.lock(one, "a")
    env.lock(three, "b")
    env.lock(one, "b")
    env.lock(two, "a", shared=True)
    search = Search(env.table.index, env.table.alive, [two, one])
    search.advance(polls)
    env.request(two, Abort(two))
    assert search.advance(100) is None and search.finished


def test_a_search_step_over_many_shared_holders_is_bounded() -> None:
    """2,000 share it and wait for nothing; the search looks at each of them."""
    env = Harness("both")
    requester = env.begin()
    table, moment = env.table, _moment(env, requester)
    for _ in range(2_000):
        moment.number += 1
        table.apply(moment, Acquire("crowded", shared=True))
    moment.number += 1
    table.apply(moment, Acquire("crowded", owner=requester))
    search = Search(table.index, table.alive, [requester])
    assert search.advance(100) is None
    assert not search.finished and 100 <= search.visited <= 100 + STRIDE
    assert search.advance(10_000) is None
    assert search.finished and search.visited >= 2_000


def test_a_transaction_upgrades_by_acquiring_again(env: Harness) -> None:
    """A transaction that asks again has the lock already; it upgrades by asking for more."""
    one = env.begin()
    first = env.lock(one, "a", shared=True)
    assert isinstance(first, Granted)
    again = env.lock(one, "a", shared=True)
    assert again == Converted(first.grant, first.token, True)
    more = env.lock(one, "a")
    assert isinstance(more, Converted) and (more.grant, more.shared) == (first.grant, False)
    assert more.token > first.token and more.upgrade == more.token
    assert len(env.table.index.holders["a"]) == 1


def test_ten_random_owners_always_come_to_an_end(env: Harness) -> None:
    """Random requests; in the end everybody has committed and nothing is left."""
    for seed in range(5):
        source = random.Random(seed)
        members = [env.begin() for _ in range(10)]
        for owner, _ in itertools.product(members, range(4)):
            if owner not in env.victims() and all(env.has(owner).values()):
                env.lock(owner, source.choice("abcdef"), shared=source.random() < 0.4)
        env.settle()
        for _ in members:
            ready = [o for o in members if all(env.has(o).values()) and o in env.table.index.owners]
            assert ready, "somebody can always go on"
            for owner in ready:
                env.request(owner, Commit(owner))
            members = [owner for owner in members if owner in env.table.index.owners]
            if not members:
                break
        assert (
            not env.table.index.holders and not env.table.index.waits and not env.table.index.owners
        )


def test_a_sweep_that_finds_a_deadlock_is_repeated_soon() -> None:
    def sweep():
        env.plugin.on_deadline()
        env.port.commit()
        return env.plugin.deadline() - env.port.clock

    env = Harness("sweep")
    one, two, three = env.begin(), env.begin(), env.begin()
    for owner, name in ((one, "a"), (two, "b"), (three, "c"), (one, "b"), (two, "a"), (three, "a")):
        env.lock(owner, name)
    assert sweep() == pytest.approx(0.5) and env.victims() == [two]
    env.lock(one, "c")
    env.lock(env.begin(), "a")
    env.port.clock += 0.5
    assert sweep() == pytest.approx(0.5) and env.victims() == [two, three]
    env.port.clock += 0.5
    assert sweep() == pytest.approx(5)


# Enclosing owners


NESTED_WAITS: dict[str, Callable[[Harness, int, str], Any]] = {
    "block": lambda env, outer, name: Acquire(name, enclosing=(outer,)),
    "transaction": lambda env, outer, name: Acquire(
        name, owner=env.request(outer, BeginTransaction()).transaction, enclosing=(outer,)
    ),
    "all": lambda env, outer, name: AcquireAll(("free", name), enclosing=(outer,)),
    "upgrade": lambda env, outer, name: Upgrade(
        name, env.request(outer, Acquire(name, shared=True)).grant, enclosing=(outer,)
    ),
}


def hold_shared(env: Harness, name: str, in_transaction: bool) -> int:
    """Return a new owner that holds the lock."""
    owner = env.begin()
    if in_transaction:
        env.lock(owner, name, shared=True)
        return owner
    grant: int = env.request(owner, Acquire(name, shared=True)).grant
    env.session_of[grant] = env.session_of[owner]
    return grant


@pytest.mark.parametrize("in_transaction", [False, True])
@pytest.mark.parametrize("kind", NESTED_WAITS)
def test_a_cycle_passes_through_an_enclosing_owner(
    env: Harness, kind: str, in_transaction: bool
) -> None:
    first, second = (hold_shared(env, name, in_transaction) for name in "ab")
    assert type(env.request(first, Acquire("b", enclosing=(first,)))) is Queued
    env.request(second, NESTED_WAITS[kind](env, second, "a"))
    env.settle()
    index = env.table.index
    assert env.table.resolver.deadlocks == 1
    assert (list(index.waits), index.upgrading, list(index.nested)) == (["b"], {}, [first])
    assert (env.has(first), env.has(second)) == ({"a": True}, {"b": True})


def test_a_wait_for_the_lock_of_its_enclosing_owner_fails(env: Harness) -> None:
    outer = hold_shared(env, "a", in_transaction=True)
    env.request(outer, Acquire("a", enclosing=(outer,)))
    env.settle()
    assert not env.table.index.waits and env.has(outer) == {"a": True}


def test_an_enclosing_owner_waits_only_until_the_grant(env: Harness) -> None:
    first, second = (hold_shared(env, name, in_transaction=True) for name in "ab")
    other = hold_shared(env, "c", in_transaction=True)
    env.request(first, Acquire("c", enclosing=(first, second)))
    assert list(env.table.index.nested) == [first], "the second is of another session"
    env.request(other, Commit(other))
    assert not env.table.index.nestings and not env.table.index.nested


def test_a_snapshot_keeps_the_enclosing_owners(env: Harness) -> None:
    first, second = (hold_shared(env, name, in_transaction=False) for name in "ab")
    env.request(first, Acquire("b", enclosing=(first,)))
    chunks = list(env.table.snapshot())
    env.group.reset_locks()
    restore(env.table, chunks)
    env.request(second, Acquire("a", enclosing=(second,)))
    env.settle()
    assert env.table.resolver.deadlocks == 1


def test_too_many_enclosing_owners_are_refused() -> None:
    port, many = DirectPort(ControlGroup(), LockPlugin()), tuple(range(1, 10))
    operations = [
        Acquire("a", enclosing=many),
        AcquireAll(("a",), enclosing=many),
        Upgrade("a", 1, enclosing=many),
    ]
    port.request(operations, session=port.group.open(7))
    assert list(map(code, port.responded())) == [Code.MALFORMED] * 3
